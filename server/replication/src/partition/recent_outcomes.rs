//! The latest outcome of each connection that has sent a [shared](RequestId::is_shared) request id. Every replica
//! records them, so that any later leader can answer the origin node. This is not replicated state.
//!
//! A connection waits for one sub-batch per partition, so its next request replaces the outcome of the previous one.
//! Outcomes are evicted a half at a time: when the newer half is full, the older one is dropped. A half grows for as
//! long as its outcomes may still be asked for, so that a replica has those of all connections at once.

use super::sub_batch::Replies;
use bytes::Bytes;
use larder_base::ids::{ClientId, NodeNo};
use larder_engine::internal::request_id::RequestId;
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

/// The memory of each half: as a rule, and until it is `YOUNG_NS` old.
const HALF_BYTES: usize = 512 * 1024;
const HALF_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Longer than outcome recovery takes, and than the period in which blocked commands are recorded again.
const YOUNG_NS: u64 = 8_000_000_000;
/// The replies to a sub-batch are not recorded if they take more.
const REPLIES_BYTES_MAX: usize = 256 * 1024;
/// The memory of an outcome with short replies, including its share of the table's free slots.
const OUTCOME_BYTES: usize = 2 * size_of::<(ClientId, Outcome)>();

/// Encoded replies, and the offset at which each ends.
pub(crate) type ReplySlices<'a> = (&'a [u8], &'a [u32]);

/// What a replica knows about a shared request.
#[derive(Debug)]
pub enum RecordedOutcome {
    /// It was applied, with these replies. For a blocked command they are those of its last attempt, or none.
    Applied(Replies),
    /// It is in no entry that the replica has applied in this many nanoseconds; 0 if nothing is known.
    AbsentFor(u64),
}

struct Outcome {
    number: u64,
    /// Whether `bytes` and `ends` hold the replies.
    has_replies: bool,
    bytes: SmallVec<u8, 16>,
    ends: SmallVec<u32, 2>,
}

impl Outcome {
    fn memory_bytes(&self) -> usize {
        OUTCOME_BYTES + self.bytes.len() + size_of_val(&self.ends[..])
    }
}

pub(crate) struct RecentOutcomes {
    newer: FxHashMap<ClientId, Outcome>,
    newer_bytes: usize,
    /// The boot time at which `newer` was empty.
    newer_since_ns: u64,
    older: FxHashMap<ClientId, Outcome>,
    /// The highest request number of each node whose outcome was evicted.
    evicted: FxHashMap<NodeNo, u64>,
    /// The boot time since which the replica has recorded every entry.
    complete_since_ns: u64,
    boot_ns: fn() -> u64,
}

impl RecentOutcomes {
    pub fn new(boot_ns: fn() -> u64) -> Self {
        let (newer, older, evicted) = Default::default();
        let now_ns = boot_ns();
        Self { newer, newer_bytes: 0, newer_since_ns: now_ns, older, evicted, complete_since_ns: now_ns, boot_ns }
    }

    /// Forgets everything, because the items have changed other than by applying an entry.
    pub fn clear(&mut self) {
        *self = Self::new(self.boot_ns);
    }

    /// Records that a request was applied. `replies` is `None` if this replica does not know them.
    pub fn record(&mut self, request_id: RequestId, replies: Option<ReplySlices<'_>>) {
        let replies = replies.filter(|(bytes, ends)| bytes.len() + size_of_val(*ends) <= REPLIES_BYTES_MAX);
        let (bytes, ends) = replies.unwrap_or_default();
        let (bytes, ends) = (SmallVec::from(bytes), SmallVec::from(ends));
        let outcome = Outcome { number: request_id.number, has_replies: replies.is_some(), bytes, ends };
        match self.newer.get_mut(&request_id.client) {
            Some(latest) if latest.number > outcome.number => return,
            Some(latest) => {
                self.newer_bytes = self.newer_bytes + outcome.memory_bytes() - latest.memory_bytes();
                *latest = outcome;
            }
            None => {
                self.newer_bytes += outcome.memory_bytes();
                self.newer.insert(request_id.client, outcome);
            }
        }
        let is_old = || (self.boot_ns)() > self.newer_since_ns + YOUNG_NS;
        if self.newer_bytes > HALF_BYTES && (self.newer_bytes > HALF_BYTES_MAX || is_old()) {
            self.evict_older();
        }
    }

    #[cold]
    fn evict_older(&mut self) {
        for (client, outcome) in std::mem::replace(&mut self.older, std::mem::take(&mut self.newer)) {
            let highest = self.evicted.entry(client.node()).or_default();
            *highest = outcome.number.max(*highest);
        }
        (self.newer_bytes, self.newer_since_ns) = (0, (self.boot_ns)());
    }

    pub fn find(&self, request_id: RequestId) -> RecordedOutcome {
        let RequestId { client, number } = request_id;
        // Of two with the same number, this yields the newer.
        let both = self.older.get(&client).into_iter().chain(self.newer.get(&client));
        match both.max_by_key(|outcome| outcome.number).filter(|latest| latest.number >= number) {
            Some(latest) if latest.number == number && latest.has_replies => {
                let (bytes, ends) = (Bytes::copy_from_slice(&latest.bytes), SmallVec::from(&latest.ends[..]));
                RecordedOutcome::Applied(Replies { bytes, ends, ..Replies::default() })
            }
            None if self.evicted.get(&client.node()).is_none_or(|highest| *highest < number) => {
                RecordedOutcome::AbsentFor((self.boot_ns)().saturating_sub(self.complete_since_ns))
            }
            _ => RecordedOutcome::AbsentFor(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::cell::Cell;

    thread_local!(static NOW: Cell<u64> = const { Cell::new(0) });

    /// A clock that advances by one with each reading.
    fn boot_ns() -> u64 {
        NOW.replace(NOW.get() + 1)
    }

    fn request_id(node: u32, client: u64, number: u64) -> RequestId {
        RequestId { client: ClientId::new(NodeNo(node), client), number }.shared()
    }

    fn record(outcomes: &mut RecentOutcomes, request_id: RequestId, reply: &[u8]) {
        outcomes.record(request_id, Some((reply, &[reply.len() as u32])));
    }

    fn found(outcomes: &RecentOutcomes, request_id: RequestId) -> String {
        match outcomes.find(request_id) {
            RecordedOutcome::Applied(replies) => String::from_utf8_lossy(replies.get(0)).into_owned(),
            RecordedOutcome::AbsentFor(0) => "unknown".to_owned(),
            RecordedOutcome::AbsentFor(_) => "absent".to_owned(),
        }
    }

    #[test]
    fn only_the_latest_request_of_a_connection_is_known() {
        let mut outcomes = RecentOutcomes::new(boot_ns);
        for (number, reply) in [(5, "five"), (7, "null"), (7, "served"), (6, "late")] {
            record(&mut outcomes, request_id(1, 1, number), reply.as_bytes());
        }
        let all = [5, 6, 7, 8].map(|number| found(&outcomes, request_id(1, 1, number)));
        assert_eq!(all, ["unknown", "unknown", "served", "absent"]);
        assert_eq!(found(&outcomes, request_id(1, 2, 4)), "absent");
        record(&mut outcomes, request_id(1, 1, 8), &vec![0; REPLIES_BYTES_MAX]);
        outcomes.record(request_id(1, 2, 9), None);
        assert_eq!([request_id(1, 1, 8), request_id(1, 2, 9)].map(|id| found(&outcomes, id)), ["unknown"; 2]);
    }

    #[test]
    fn eviction_makes_only_earlier_requests_of_the_same_node_unknown() {
        let mut outcomes = RecentOutcomes::new(boot_ns);
        let last = (3 * HALF_BYTES_MAX / OUTCOME_BYTES) as u64;
        (1..=last).for_each(|number| record(&mut outcomes, request_id(1, number, number), b"ok"));
        let all = [request_id(1, 1, 1), request_id(1, last, last), request_id(1, 1, last + 1), request_id(2, 1, 1)];
        assert_eq!(all.map(|id| found(&outcomes, id)), ["unknown", "ok", "absent", "absent"]);
    }

    #[test]
    fn the_outcomes_of_all_clients_stay_until_they_are_old() {
        let mut outcomes = RecentOutcomes::new(boot_ns);
        for (node, expected) in [(1, "job"), (2, "job"), (3, "unknown")] {
            (1..=10_000).for_each(|number| record(&mut outcomes, request_id(node, number, number), b"job"));
            assert_eq!(found(&outcomes, request_id(1, 1, 1)), expected, "after those of node {node}");
            NOW.set(NOW.get() + YOUNG_NS);
        }
    }

    #[test]
    fn absence_is_known_only_since_the_last_gap() {
        let mut outcomes = RecentOutcomes::new(boot_ns);
        record(&mut outcomes, request_id(1, 1, 1), b"ok");
        (0..9).for_each(|_| _ = boot_ns());
        assert!(matches!(outcomes.find(request_id(1, 1, 2)), RecordedOutcome::AbsentFor(10)));
        outcomes.clear();
        assert!(matches!(outcomes.find(request_id(1, 1, 1)), RecordedOutcome::AbsentFor(1)));
    }

    proptest! {
        /// In any order of arrival, and with any evictions.
        #[test]
        fn an_applied_request_is_never_absent_and_never_has_other_replies(
            requests in prop::collection::vec((1..3u32, 1..9u64, 1..30u64, 1..REPLIES_BYTES_MAX + 9999), 1..40),
        ) {
            let mut outcomes = RecentOutcomes::new(|| NOW.replace(NOW.get() + 2 * YOUNG_NS));
            let mut applied = FxHashMap::default();
            for (node, client, number, length) in requests {
                record(&mut outcomes, request_id(node, client, number), &vec![0; length]);
                applied.insert(request_id(node, client, number), length);
                let bytes: usize = outcomes.newer.values().chain(outcomes.older.values()).map(Outcome::memory_bytes).sum();
                prop_assert!(bytes <= 2 * HALF_BYTES + REPLIES_BYTES_MAX + OUTCOME_BYTES);
            }
            for (request_id, length) in applied {
                match outcomes.find(request_id) {
                    RecordedOutcome::Applied(replies) => prop_assert_eq!(replies.get(0).len(), length),
                    RecordedOutcome::AbsentFor(ns) => prop_assert_eq!(ns, 0),
                }
            }
        }
    }
}
