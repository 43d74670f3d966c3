//! The leader's side of follower reads: grants read leases, and holds commits back for their holders.

use super::Group;
use crate::partition::entry::LeaderId;
use crate::raft::codec::{Malformed, Reader};
use crate::raft::lease_holders::LeaseHolders;
use crate::raft::read_messages::{LeaseAction, ReadRequest, ReadResponse};
use bytes::{BufMut, BytesMut};
use larder_base::clock::{Tick, ticks_in};
use larder_base::ids::ReplicaId;
use larder_base::planted::{Bug, planted};
use openraft::AsyncRuntime;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Notify;

/// The accesses that are applied under one hold of the partition's lock.
const ACCESSES_PER_HOLD: usize = 1024;
/// Once less than this fraction of memory is free at any replica, the same fraction of the LRU order, by age, is read
/// at the leader. An access report could come too late to save such an item.
const COLD_DIVISOR: u64 = 8;
/// Outdated voters only delay a commit by a few milliseconds.
const VOTERS_AGE_NS_MAX: u64 = 250_000_000;
const POLL_PERIOD: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Grants {
    holders: Mutex<LeaseHolders>,
    /// Notified when a follower has answered.
    changed: Notify,
    /// The leader that has last transferred its leadership, and the holders of its leases.
    transferred: Mutex<Option<(LeaderId, Vec<ReplicaId>)>>,
    /// Nothing is granted while a membership change holds a clone.
    pause: Arc<()>,
}

impl<RT: AsyncRuntime> Group<RT> {
    /// Must be called before this replica sends entries or a heartbeat as `leader`.
    pub(in crate::raft) fn lead_as(&self, leader: LeaderId) {
        let mut holders = self.grants.holders.lock();
        if holders.leader >= Some(leader) {
            return;
        }
        let now_ns = (self.host.env.boot_ns)();
        // A leader grants leases only after it has committed an entry, so none since this one has granted any.
        let predecessor = self.log.leader_before(leader);
        let mut suspects = match self.grants.transferred.lock().take() {
            _ if planted(Bug::NewLeaderIgnoresReadLeases) => Vec::new(),
            Some((from, known)) if Some(from) == predecessor => known,
            _ if predecessor.is_some() && holders.leader == predecessor => holders.holders(now_ns),
            _ => self.voters().0.into_iter().collect(),
        };
        // A replica gives up its lease when it begins to lead.
        suspects.retain(|id| *id != self.me && predecessor.is_none_or(|other| other.node_id != id.pack()));
        *holders = LeaseHolders::new(leader, suspects, now_ns + self.host.timing.election_ms.1 * 1_000_000);
        self.partition.run_or_defer(move |state| _ = state.read_lease.observe_leader(leader));
    }

    /// Records that a follower has answered `leader`, and has the entries up to `acked`. Returns whether it
    /// [is spare](LeaseHolders::judge_spare).
    pub(in crate::raft) fn record_answer(&self, leader: LeaderId, from: ReplicaId, acked: u64) -> bool {
        let (mut holders, now_ns) = (self.grants.holders.lock(), (self.host.env.boot_ns)());
        if holders.leader != Some(leader) {
            return false;
        }
        holders.record_answer(from, acked, self.host.follower_reads.latency_ns_max(), now_ns);
        self.grants.changed.notify_waiters();
        if now_ns >= holders.voters.1 + VOTERS_AGE_NS_MAX {
            let (voters, is_changing) = self.voters();
            holders.slow = voters.iter().copied().filter(|voter| self.host.avoided.is_slow(voter.node)).collect();
            holders.voters = (if is_changing { BTreeSet::new() } else { voters }, now_ns);
        }
        holders.judge_spare(from, acked, now_ns)
    }

    /// Notes that a client waits for all followers.
    pub(super) fn want_all_followers(&self) {
        self.grants.holders.lock().want_all((self.host.env.boot_ns)());
    }

    /// Waits until no holder of a read lease lacks an entry. Returns false if `leader` was superseded.
    pub(in crate::raft) async fn until_holders_have(&self, leader: LeaderId, index: u64) -> bool {
        let boot_ns = self.host.env.boot_ns;
        loop {
            let (changed, now_ns) = (self.grants.changed.notified(), boot_ns());
            let blocker = match self.grants.holders.lock() {
                holders if holders.leader != Some(leader) => return false,
                holders => holders.blocker(index, now_ns).filter(|_| !planted(Bug::CommitIgnoresReadLeases)),
            };
            let Some((holder, until_ns)) = blocker else { return true };
            let _ = RT::timeout(Duration::from_nanos(until_ns - now_ns), changed).await;
            if self.grants.holders.lock().suspend(holder, boot_ns()) {
                let (partition, node) = (self.partition.id().0, holder.node.0);
                tracing::info!(partition, node, "writes have waited for the read lease of a follower to expire");
            }
        }
    }

    /// Stops granting leases until the result is dropped, and waits until only the replicas that stay hold any.
    pub(super) async fn retire_holders(&self, staying: &BTreeSet<ReplicaId>) -> Arc<()> {
        let pause = Arc::clone(&self.grants.pause);
        while self.holders().iter().any(|id| !staying.contains(id)) && !planted(Bug::RemovedVoterKeepsReadLease) {
            RT::sleep(POLL_PERIOD).await;
        }
        pause
    }

    fn holders(&self) -> Vec<ReplicaId> {
        self.grants.holders.lock().holders((self.host.env.boot_ns)())
    }

    /// Appends the holders to a transfer of leadership, so that the successor need not wait for a dead node.
    pub(in crate::raft) fn write_holders(&self, leader: LeaderId, out: &mut BytesMut) {
        self.lead_as(leader);
        let holders = self.holders();
        out.put_u32_le(holders.len() as u32);
        holders.iter().for_each(|id| out.put_u64_le(id.pack()));
    }

    /// Reads what [`Group::write_holders`] has written.
    pub(super) fn read_holders(&self, from: LeaderId, body: &mut Reader) {
        let holders = body.count(8).and_then(|count| (0..count).map(|_| body.u64().map(ReplicaId::unpack)).collect());
        *self.grants.transferred.lock() = holders.ok().map(|holders| (from, holders));
    }

    /// Answers a follower. `Err(None)` unless this replica holds the leader's lease.
    pub(super) async fn serve_read_request(
        &self,
        from: ReplicaId,
        body: &mut Reader,
    ) -> Result<ReadResponse, Option<Malformed>> {
        let mut request = ReadRequest::read(body)?;
        while let Some(accesses) = request.accesses.split_to(ACCESSES_PER_HOLD) {
            self.partition.run_or_defer(move |state| state.keyspace.apply_accesses(accesses.decode()));
            if !request.accesses.is_empty() {
                tokio::task::yield_now().await;
            }
        }
        let tick = (self.host.env.tick)();
        let cold_before = self.cold_before(tick).unwrap_or(0);
        let tap_threshold = self.partition.enter().and_then(|mut state| {
            state.keyspace.count_lookups(request.unlogged);
            // Without a limit of its own, this node cannot tell when eviction is near.
            let may_defer = self.host.budget.limit_bytes() > 0;
            may_defer.then(|| state.keyspace.tap_threshold())
        });

        let mut holders = self.grants.holders.lock();
        if request.action == LeaseAction::Release {
            holders.release(from, request.session);
            self.grants.changed.notify_waiters();
        }
        let leader = *self.raft.as_leader().map_err(|_| None)?.leader_id();
        let (now_ns, until_ns) = ((self.host.env.boot_ns)(), self.partition.lease_until_ns());
        let applied = self.partition.last_applied().filter(|id| id.leader_id == leader).ok_or(None)?;
        if holders.leader != Some(leader) || until_ns <= now_ns || self.sampler.is_barred(leader.term) {
            return Err(None);
        }
        holders.want(from, now_ns);
        let is_paused = Arc::strong_count(&self.grants.pause) > 1;
        let (voters, is_changing) = self.voters();
        let may_grant = request.action == LeaseAction::Renew && !is_paused && !is_changing && voters.contains(&from);
        let last_index = self.log.ends().1.ok_or(None)?.index;
        let since = may_grant.then(|| holders.grant(from, request.session, last_index, now_ns, until_ns)).flatten();
        Ok(ReadResponse {
            leader,
            read_index: applied.index.max(self.partition.announced_index.load(Ordering::Acquire)),
            lease_ns: since.map_or(0, |_| until_ns - now_ns),
            since_index: since.unwrap_or(0),
            tick,
            cold_before,
            tap_threshold,
        })
    }

    pub(super) fn cold_before(&self, now: Tick) -> Option<Tick> {
        let budget = &self.host.budget;
        let (room, _) = budget.least_room(&self.partition, (self.host.env.boot_ns)())?;
        let is_full = !room.fits(budget.limit_bytes() / COLD_DIVISOR as usize);
        let oldest = ticks_in(is_full.then(|| self.partition.unused(now))??);
        Some(now.saturating_sub(oldest) + oldest / COLD_DIVISOR)
    }
}
