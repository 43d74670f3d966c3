//! What a leader knows of the memory of its partition's other replicas.
//!
//! A follower that is short of CPU reports little free memory for a long time: it has evictions to apply, or values to
//! compress. More evictions would not help it, so writers wait for it instead.

use larder_base::ids::NodeNo;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// How long a replica's report is valid: ten heartbeats. An unresponsive replica thus blocks no writes.
const REPORT_VALID_NS: u64 = 1_000_000_000;
/// How long the log counts as a backlog after that was last seen.
const BACKLOG_VALID_NS: u64 = 300_000_000;
/// More evictions that a replica has not applied are added to the last.
const EVICTIONS_MAX: usize = 64;

/// The memory of a peer replica's node, as reported with its last acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReportedMemory {
    /// Free bytes; `u64::MAX` without a limit.
    pub free: u64,
    /// Bytes needed by the largest entry that waits for memory there.
    pub demand: usize,
    /// The index of the replica's last applied entry; `u64::MAX` if it does not say.
    pub applied: u64,
    /// Whether compression is about to free memory there.
    pub is_compressing: bool,
    /// Whether that node is full, and has nothing to evict.
    pub is_exhausted: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct PeerReport {
    pub node: NodeNo,
    pub memory: ReportedMemory,
    /// The boot time of its arrival.
    pub at_ns: u64,
    /// The bytes of evictions that the replica had not applied yet.
    pub evicted_bytes: usize,
}

/// The log index and the bytes of each eviction that a replica has not applied.
type Evictions = VecDeque<(u64, usize)>;

#[derive(Default)]
pub(crate) struct PeerMemory {
    reports: Mutex<Vec<(PeerReport, Evictions)>>,
    /// Whether there are any, which saves taking the lock.
    has_reports: AtomicBool,
    /// The size past which the log is a backlog, and the boot time until which that holds.
    backlog_from: AtomicUsize,
    backlog_until_ns: AtomicU64,
}

impl PeerMemory {
    pub(crate) fn note_report(&self, node: NodeNo, memory: ReportedMemory, now_ns: u64) {
        let mut all = self.reports.lock();
        match all.iter_mut().find(|(report, _)| report.node == node) {
            Some((report, evictions)) => {
                (report.memory, report.at_ns) = (memory, now_ns);
                while let Some((_, bytes)) = evictions.pop_front_if(|(index, _)| *index <= memory.applied) {
                    report.evicted_bytes -= bytes;
                }
            }
            // A node without a limit need not be remembered.
            None if memory.free == u64::MAX => {}
            None => {
                all.push((PeerReport { node, memory, at_ns: now_ns, evicted_bytes: 0 }, VecDeque::new()));
                self.has_reports.store(true, Ordering::Release);
            }
        }
    }

    /// Records that the entries up to `index` have evicted `bytes` more.
    pub(in crate::partition) fn note_eviction(&self, index: u64, bytes: usize) {
        for (report, evictions) in self.reports.lock().iter_mut().filter(|(it, _)| it.memory.applied < index) {
            let last = if evictions.len() < EVICTIONS_MAX { None } else { evictions.pop_back() };
            evictions.push_back((index, bytes + last.map_or(0, |(_, bytes)| bytes)));
            report.evicted_bytes += bytes;
        }
    }

    /// Forgets the evictions of an earlier leadership, whose indexes may be those of another log.
    pub(crate) fn forget_evictions(&self) {
        for (report, evictions) in self.reports.lock().iter_mut() {
            report.evicted_bytes = 0;
            evictions.clear();
        }
    }

    /// Records that the log exceeds `bytes_max` because followers lag.
    pub(crate) fn note_backlog(&self, bytes_max: usize, now_ns: u64) {
        self.backlog_from.store(bytes_max, Ordering::Relaxed);
        self.backlog_until_ns.store(now_ns + BACKLOG_VALID_NS, Ordering::Relaxed);
    }

    pub(super) fn backlog_bytes(&self, log_bytes: usize, now_ns: u64) -> usize {
        let is_valid = now_ns < self.backlog_until_ns.load(Ordering::Relaxed);
        if is_valid { log_bytes.saturating_sub(self.backlog_from.load(Ordering::Relaxed)) } else { 0 }
    }

    /// The least free memory of the nodes that have a limit and reported recently; `None` if there are none.
    pub(crate) fn free_bytes(&self, now_ns: u64) -> Option<u64> {
        let mut least = u64::MAX;
        self.each(now_ns, |report| least = least.min(report.memory.free));
        (least < u64::MAX).then_some(least)
    }

    /// Visits the recent reports of nodes that have a limit.
    pub(super) fn each(&self, now_ns: u64, visit: impl FnMut(PeerReport)) {
        if self.has_reports.load(Ordering::Acquire) {
            let is_valid = |it: &PeerReport| now_ns.saturating_sub(it.at_ns) < REPORT_VALID_NS;
            let all = self.reports.lock();
            all.iter()
                .map(|(report, _)| *report)
                .filter(|it| is_valid(it) && it.memory.free < u64::MAX)
                .for_each(visit);
        }
    }
}
