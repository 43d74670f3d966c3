//! Sub-batches whose entry was truncated from this replica's log by another leader.
//!
//! A third replica may still have the entry, become leader and commit it. That is ruled out once this replica applies
//! an entry of a later term, because terms never decrease along a log. The sub-batches are then refused and so routed
//! to the current leader; their clients notice nothing.

use super::entry::{Entry, Payload};
use super::sub_batch::{Refusal, ReplySlots, SubBatchOutcome};
use std::sync::Arc;

/// An entry that was truncated from this replica's log.
pub(crate) struct TruncatedEntry {
    pub seed: u64,
    /// The term in which it was appended.
    pub term: u64,
    pub waiting: Arc<ReplySlots>,
}

impl TruncatedEntry {
    /// Answers the sub-batches if `entry`, which is about to be applied, decides their outcome. Returns whether it did.
    pub fn is_decided_by(&self, entry: &Entry) -> bool {
        let term = entry.log_id.leader_id.term;
        let returns =
            matches!(&entry.payload, Payload::Normal(mutations) if (term, mutations.seed) == (self.term, self.seed));
        match returns {
            // The entry was committed after all, but its replies are not collected.
            true => self.waiting.give_up(),
            false if term > self.term => {
                self.waiting.answer_all(|| SubBatchOutcome::Refused(Refusal::NotLeader(None)));
            }
            false => return false,
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::Role;
    use crate::partition::entry::{LeaderId, LogId, Mutations};
    use crate::partition::testing::partition;
    use larder_base::feature_level::FeatureLevel;
    use tokio::sync::oneshot;

    fn entry(term: u64, seed: Option<u64>) -> Entry {
        let log_id = LogId { leader_id: LeaderId { term, node_id: term }, index: term };
        let mutations = |seed| Mutations {
            tick: 0,
            seed,
            expects: None,
            limits: None,
            level: FeatureLevel::NEWEST,
            batches: Vec::new(),
        };
        let payload = seed.map_or(Payload::Blank, |seed| Payload::Normal(Arc::new(mutations(seed))));
        Entry { log_id, payload }
    }

    #[test]
    fn the_next_term_decides_about_discarded_sub_batches() {
        for (entries, expected) in [
            (vec![entry(1, None), entry(1, Some(5))], None),
            (vec![entry(1, None), entry(2, None)], Some("Refused(NotLeader(None))")),
            (vec![entry(1, Some(7)), entry(2, None)], Some("Uncertain")),
            (vec![entry(2, Some(7))], Some("Refused(NotLeader(None))")),
        ] {
            let at = partition(Role::Follower(None));
            let (done, mut outcome) = oneshot::channel();
            let discarded = TruncatedEntry { seed: 7, term: 1, waiting: Arc::new(ReplySlots::of(vec![done], None)) };
            at.lock().tracked_requests.discard(discarded);
            for entry in &entries {
                at.lock().reconcile_speculation(entry);
            }
            let outcome = outcome.try_recv().ok().map(|outcome| format!("{outcome:?}"));
            assert_eq!(outcome.as_deref(), expected);
        }
        // A replica that installs a snapshot does not know which entries it contains.
        let at = partition(Role::Follower(None));
        let (done, mut outcome) = oneshot::channel();
        at.lock().tracked_requests.discard(TruncatedEntry {
            seed: 7,
            term: 1,
            waiting: Arc::new(ReplySlots::of(vec![done], None)),
        });
        at.lock().tracked_requests.lose_track();
        assert!(matches!(outcome.try_recv(), Ok(SubBatchOutcome::Uncertain)));
    }
}
