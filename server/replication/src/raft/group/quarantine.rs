//! Ends a replica's [quarantine](crate::partition::quarantine).
//!
//! The state of a replica that has not panicked always wins, since it may have acknowledged the command. The leader
//! appends a verdict only if it finds none, and a majority of the voters is quarantined.

use super::Group;
use crate::partition::entry::Mutations;
use crate::raft::codec::Reader;
use crate::raft::network::{Address, Kind, STATUS_OK};
use crate::raft::types::SubBatchResponder;
use bytes::{BufMut, BytesMut};
use futures::future::join_all;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::ReplicaId;
use larder_base::planted::{Bug, planted};
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a follower waits for a verdict before it looks for a replica to resync from.
const FOLLOWER_PATIENCE_NS: u64 = 1_000_000_000;
/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(20);
/// How long another replica may take to answer, and how many milliseconds of that it waits for the entry in question.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
const CATCH_UP_MS: u32 = 250;
/// How often a resync checks that its source still exists.
const SOURCE_CHECK_PERIOD: Duration = Duration::from_secs(2);

/// A replica's answer to whether it could serve a resync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    Sound = 0,
    Quarantined = 1,
    /// Its items have diverged from the log for another reason, and it waits for a resync.
    Diverged = 2,
}

/// The result of asking the other replicas.
#[derive(Debug, PartialEq, Eq)]
enum Finding {
    Source(ReplicaId),
    /// No replica is sound, and a majority of the voters is not.
    SuspectMajority,
    /// All replicas have answered, and none is sound. Holds the first of the other quarantined ones.
    AllSuspect(Option<ReplicaId>),
    Inconclusive,
}

/// What a quarantined replica concludes from the answers of the others, each with whether it votes.
fn judge(answers: &[(ReplicaId, bool, Standing)], others: usize, voters: usize) -> Finding {
    let sound = answers.iter().filter(|(.., standing)| *standing == Standing::Sound);
    match sound.max_by_key(|(_, votes, _)| *votes) {
        Some((source, ..)) if !planted(Bug::VerdictIgnoresSoundReplicas) => Finding::Source(*source),
        _ if answers.len() == others => {
            let quarantined = answers.iter().filter(|(.., standing)| *standing == Standing::Quarantined);
            Finding::AllSuspect(quarantined.map(|(replica, ..)| *replica).min())
        }
        _ if 2 * (1 + answers.iter().filter(|(_, votes, _)| *votes).count()) > voters => Finding::SuspectMajority,
        _ => Finding::Inconclusive,
    }
}

impl<RT: AsyncRuntime> Group<RT> {
    /// Runs until the replica stops.
    pub(super) async fn end_quarantines(self: Arc<Self>) {
        let signal = Arc::clone(&self.partition.quarantine);
        loop {
            let mut changed = pin!(signal.changed.notified());
            changed.as_mut().enable();
            if self.stopped.load(Ordering::SeqCst) {
                return self.partition.locked().await.abandon_withheld_replies();
            }
            match signal.is_raised.load(Ordering::Acquire) {
                true if self.try_to_end_quarantine().await => {}
                true => _ = RT::timeout(PAUSE, changed).await,
                false => changed.await,
            }
        }
    }

    /// Returns true if there is no quarantine.
    async fn try_to_end_quarantine(&self) -> bool {
        let (mark, since_ns, index, level) = {
            let mut state = self.partition.locked().await;
            let Some(mark) = state.panic_mark() else {
                state.abandon_withheld_replies();
                self.partition.quarantine.is_raised.store(false, Ordering::Release);
                return true;
            };
            (mark, state.quarantine.since_ns, state.applied.map_or(0, |id| id.index), state.level)
        };
        let is_due = self.leads() || (self.host.env.boot_ns)().saturating_sub(since_ns) >= FOLLOWER_PATIENCE_NS;
        if is_due && !self.is_receiving() {
            match self.survey(index).await {
                // The state machine has begun a resync of its own.
                Finding::Source(_) if self.resync.is_waiting() => RT::sleep(SOURCE_CHECK_PERIOD).await,
                Finding::Source(source) => self.resync_from(source).await,
                // No verdict can pass the entry at which this replica waits. So one replica trusts its own state.
                Finding::AllSuspect(first) if self.resync.is_waiting() => {
                    if first.is_none_or(|first| self.me < first) {
                        self.trust_own_state(mark).await;
                    }
                }
                // A replica that has not answered may run version 0.3, and would ignore the verdict.
                Finding::SuspectMajority if level < FeatureLevel::REPLICA_CHECK => {}
                Finding::SuspectMajority | Finding::AllSuspect(_) => self.append_verdict(mark).await,
                Finding::Inconclusive => {}
            }
        }
        false
    }

    /// Whether a snapshot is arriving. A survey would restart one that comes from a node of version 0.3.
    fn is_receiving(&self) -> bool {
        let age = |at_ns| Duration::from_nanos((self.host.env.boot_ns)().saturating_sub(at_ns));
        self.receiver.lock().last_part_ns().is_some_and(|at_ns| age(at_ns) < SOURCE_CHECK_PERIOD)
    }

    /// Asks the other replicas for their standing, once they have applied the entry with this index. A leader does not
    /// wait for those that have not answered it lately.
    async fn survey(&self, index: u64) -> Finding {
        let (voters, leads) = (self.voters().0, self.leads());
        let ask = async |to: ReplicaId| {
            let mut body = BytesMut::with_capacity(64);
            let address = Address { partition: self.partition.id(), generation: self.generation, from: self.me, to };
            address.write(&mut body, Kind::Items);
            body.put_u64_le(index);
            // Only a question. A node of version 0.3 ignores this: if it is sound, it says OK and sends its items.
            body.put_u8(1);
            let mut answer = Reader(self.host.rpc.call(to.node, body.freeze(), ANSWER_TIMEOUT).await.ok()?);
            answer.u8().ok().filter(|status| *status == STATUS_OK)?;
            let standing = match answer.u8() {
                Err(_) | Ok(0) => Standing::Sound,
                Ok(1) => Standing::Quarantined,
                Ok(_) => Standing::Diverged,
            };
            Some((to, voters.contains(&to), standing))
        };
        let others = self.others();
        let asked = others.iter().copied().filter(|other| !leads || self.acknowledged(*other));
        let answers: Vec<_> = join_all(asked.map(ask)).await.into_iter().flatten().collect();
        judge(&answers, others.len(), voters.len())
    }

    /// Answers a [survey](Self::survey). `None` if this replica has not applied the entry in time.
    pub(super) async fn standing_at(&self, index: u64) -> Option<Standing> {
        for _ in 0..CATCH_UP_MS {
            {
                let state = self.partition.locked().await;
                match (state.applied.is_some_and(|id| id.index >= index), state.panic_mark()) {
                    _ if state.has_lost_track() => return Some(Standing::Diverged),
                    (true, Some(_)) => return Some(Standing::Quarantined),
                    (true, None) if state.keyspace.panic_mark() == 0 => return Some(Standing::Sound),
                    _ => {}
                }
            }
            RT::sleep(Duration::from_millis(1)).await;
        }
        None
    }

    /// Appends the verdict for `mark` if this replica leads, and waits for it.
    async fn append_verdict(&self, mark: u64) {
        let leader = self.raft.server_metrics().borrow_watched().vote.leader_id;
        let verdict = {
            let state = self.partition.locked().await;
            // An entry that is not applied yet may be a verdict, and a second one would undo it.
            if !self.leads() || state.panic_mark() != Some(mark) || self.log.ends().1 != state.applied {
                return;
            }
            Arc::new(Mutations::verdict(mark, state.level))
        };
        let (done, finished) = oneshot::channel::<()>();
        let responder = SubBatchResponder::new(Vec::new(), Box::new(move || drop(done)));
        let _ = self.raft.write(verdict).with_leader(leader).responder(responder).await;
        let _ = RT::timeout(SOURCE_CHECK_PERIOD, finished).await;
    }

    /// Ends the quarantine without the log, so that the others can resync from this replica.
    async fn trust_own_state(&self, mark: u64) {
        let mut state = self.partition.locked().await;
        if state.panic_mark() == Some(mark) && self.resync.cancel() {
            tracing::warn!(partition = self.partition.id().0, "all replicas are quarantined; this one is the source");
            state.add_panic_mark(mark.wrapping_neg());
        }
    }

    /// Replaces the items by those of a sound replica. Gives up, and stays quarantined, if none is left.
    async fn resync_from(&self, source: ReplicaId) {
        if self.leads() && self.voters().0.contains(&source) {
            let _ = self.transfer(source).await;
        }
        let _applying = self.resync.applying.lock().await;
        let index = {
            let mut state = self.partition.locked().await;
            if state.panic_mark().is_none() || self.stopped.load(Ordering::SeqCst) {
                return;
            }
            state.abandon_withheld_replies();
            state.applied.map_or(0, |id| id.index)
        };
        let has_no_source = async {
            loop {
                RT::sleep(SOURCE_CHECK_PERIOD).await;
                if !self.is_receiving() && !matches!(self.survey(index).await, Finding::Source(_)) {
                    break;
                }
            }
        };
        self.resync.run(&self.partition, index, has_no_source).await;
    }
}

#[cfg(test)]
mod tests {
    use super::Standing::{Diverged, Quarantined, Sound};
    use super::*;

    #[test]
    fn a_verdict_needs_a_suspect_majority_and_no_sound_replica() {
        let [one, two] = [1, 2].map(ReplicaId::unpack);
        for (answers, others, voters, finding) in [
            (&[(two, true, Quarantined), (one, true, Diverged)][..], 2, 3, Finding::AllSuspect(Some(two))),
            (&[(one, true, Quarantined)], 2, 3, Finding::SuspectMajority),
            (&[(one, true, Quarantined)], 3, 4, Finding::Inconclusive),
            (&[(one, false, Quarantined)], 3, 3, Finding::Inconclusive),
            (&[], 2, 3, Finding::Inconclusive),
            (&[], 0, 1, Finding::AllSuspect(None)),
            (&[(one, true, Quarantined), (two, false, Sound)], 3, 3, Finding::Source(two)),
            (&[(one, true, Sound), (two, false, Sound)], 3, 3, Finding::Source(one)),
        ] {
            assert_eq!(judge(answers, others, voters), finding, "{answers:?} of {voters}");
        }
    }
}
