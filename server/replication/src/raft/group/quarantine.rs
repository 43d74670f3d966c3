//! Ends a replica's [quarantine](crate::partition::quarantine).
//!
//! The state of a replica that has not panicked always wins, since it may have acknowledged the command. The leader
//! appends a verdict only if it finds none, and a majority of the voters has panicked alike or needs a resync anyway,
//! or all voters have answered.

use super::Group;
use crate::partition::entry::Mutations;
use crate::raft::codec::Reader;
use crate::raft::network::{Address, Kind, STATUS_OK};
use crate::raft::types::SubBatchResponder;
use bytes::{BufMut, BytesMut};
use futures::future::join_all;
use larder_base::ids::ReplicaId;
use larder_base::planted::{Bug, planted};
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use std::cmp::Reverse;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long a follower waits for a verdict before it looks for a replica to resync from.
const FOLLOWER_PATIENCE_NS: u64 = 1_000_000_000;
/// How long a leader waits for the answer of a voter that it reaches.
const LAGGARD_PATIENCE_NS: u64 = 3_000_000_000;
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
    Sound,
    /// Holds its panic mark.
    Quarantined(u64),
    /// Its items have diverged from the log for another reason, and it waits for a resync.
    Diverged,
}

impl Standing {
    pub(super) fn write(self, out: &mut BytesMut) {
        match self {
            Self::Sound => {}
            Self::Quarantined(mark) => out.put_u64_le(mark),
            Self::Diverged => out.put_u64_le(0),
        }
    }

    fn read(answer: &mut Reader) -> Self {
        answer.u64().map_or(Self::Sound, |mark| if mark == 0 { Self::Diverged } else { Self::Quarantined(mark) })
    }
}

/// A replica, whether it votes, and its standing.
type Answer = (ReplicaId, bool, Standing);

/// The result of asking the other replicas.
#[derive(Debug, PartialEq, Eq)]
enum Finding {
    Source(ReplicaId),
    /// No replica that has answered is sound, and a majority of the voters has this mark or no usable items.
    Majority(u64),
    /// All voters have answered, and no replica is sound. Holds the most common mark.
    AllSuspect(u64),
    Inconclusive,
}

/// What a quarantined replica concludes from the answers, which include its own.
fn judge(answers: &[Answer], voters: usize) -> Finding {
    let sound = answers.iter().filter(|(.., standing)| *standing == Standing::Sound);
    let votes_with = |standing| answers.iter().filter(|(_, votes, it)| *votes && *it == standing).count();
    let support = |mark| votes_with(Standing::Quarantined(mark));
    let marks = answers.iter().filter_map(|(replica, _, standing)| match standing {
        Standing::Quarantined(mark) => Some((*mark, *replica)),
        _ => None,
    });
    let common = marks.max_by_key(|(mark, replica)| (support(*mark), Reverse(*replica)));
    let have_all_answered = answers.iter().filter(|(_, votes, _)| *votes).count() == voters;
    match (sound.max_by_key(|(_, votes, _)| *votes), common) {
        (Some((source, ..)), _) if !planted(Bug::VerdictIgnoresSoundReplicas) => Finding::Source(*source),
        (_, Some((mark, _))) if have_all_answered => Finding::AllSuspect(mark),
        (_, Some((mark, _))) if 2 * (support(mark) + votes_with(Standing::Diverged)) > voters => {
            Finding::Majority(mark)
        }
        _ => Finding::Inconclusive,
    }
}

/// Runs until the replica stops.
pub(super) async fn end_quarantines<RT: AsyncRuntime>(group: Arc<Group<RT>>) {
    let signal = Arc::clone(&group.partition.quarantine);
    loop {
        let mut changed = pin!(signal.changed.notified());
        changed.as_mut().enable();
        if group.stopped.load(Ordering::SeqCst) {
            return group.partition.locked().await.abandon_withheld_replies();
        }
        match signal.is_raised.load(Ordering::Acquire) {
            true if try_to_end_quarantine(&group).await => {}
            true => _ = RT::timeout(PAUSE, changed).await,
            false => changed.await,
        }
    }
}

/// Returns true if there is no quarantine.
async fn try_to_end_quarantine<RT: AsyncRuntime>(group: &Group<RT>) -> bool {
    let (mark, lasted_ns, index) = {
        let mut state = group.partition.locked().await;
        let Some(mark) = state.panic_mark() else {
            state.abandon_withheld_replies();
            group.partition.quarantine.is_raised.store(false, Ordering::Release);
            return true;
        };
        if state.keyspace.extent().is_in_transit() {
            return false;
        }
        (mark, state.quarantined_ns(), state.applied.map_or(0, |id| id.index))
    };
    let is_due = group.leads() || lasted_ns >= Some(FOLLOWER_PATIENCE_NS);
    if is_due && !is_receiving(group) {
        match survey(group, index, mark).await {
            Finding::Source(source) => resync_from(group, source).await,
            Finding::Majority(accepted) | Finding::AllSuspect(accepted) => append_verdict(group, mark, accepted).await,
            Finding::Inconclusive => {}
        }
    }
    false
}

/// Whether a snapshot is arriving.
fn is_receiving<RT: AsyncRuntime>(group: &Group<RT>) -> bool {
    let age = |at_ns| Duration::from_nanos((group.host.env.boot_ns)().saturating_sub(at_ns));
    group.receiver.lock().last_part_ns().is_some_and(|at_ns| age(at_ns) < SOURCE_CHECK_PERIOD)
}

/// Asks the other replicas for their standing, once they have applied the entry with this index. A leader does not
/// wait for those that have stopped answering it.
async fn survey<RT: AsyncRuntime>(group: &Group<RT>, index: u64, mark: u64) -> Finding {
    let voters = group.voters().0;
    let ask = async |to: ReplicaId| {
        let mut body = BytesMut::with_capacity(64);
        let address = Address { partition: group.partition.id(), generation: group.generation, from: group.me, to };
        address.write(&mut body, Kind::Items);
        body.put_u64_le(index);
        // Only a question: the replica sends no items.
        body.put_u8(1);
        let mut answer = Reader(group.host.rpc.call(to.node, body.freeze(), ANSWER_TIMEOUT).await.ok()?);
        answer.u8().ok().filter(|status| *status == STATUS_OK)?;
        Some((to, voters.contains(&to), Standing::read(&mut answer)))
    };
    let others = group.others();
    let asked = others.iter().copied().filter(|other| group.is_acknowledgement_recent(*other) != Some(false));
    let mut answers: Vec<Answer> = join_all(asked.map(ask)).await.into_iter().flatten().collect();
    answers.push((group.me, voters.contains(&group.me), Standing::Quarantined(mark)));
    // A voter that takes entries may be sound, and has only missed the question or lags.
    let is_awaited = |voter: &ReplicaId| answers.iter().all(|(it, ..)| it != voter) && group.acknowledged(*voter);
    let is_early = group.partition.locked().await.quarantined_ns() < Some(LAGGARD_PATIENCE_NS);
    match judge(&answers, voters.len()) {
        Finding::Majority(_) if is_early && voters.iter().any(is_awaited) => Finding::Inconclusive,
        finding => finding,
    }
}

/// Answers a [`survey`]. `None` if this replica has not applied the entry in time.
pub(super) async fn standing_at<RT: AsyncRuntime>(group: &Group<RT>, index: u64) -> Option<Standing> {
    for _ in 0..CATCH_UP_MS {
        {
            let state = group.partition.locked().await;
            match (state.applied.is_some_and(|id| id.index >= index), state.panic_mark()) {
                _ if state.has_lost_track() => return Some(Standing::Diverged),
                (true, Some(mark)) => return Some(Standing::Quarantined(mark)),
                (true, None) if state.keyspace.panic_mark() == 0 => return Some(Standing::Sound),
                _ => {}
            }
        }
        RT::sleep(Duration::from_millis(1)).await;
    }
    None
}

/// Appends the verdict for the mark `accepted` if this replica leads and still has `mark`, and waits for it.
async fn append_verdict<RT: AsyncRuntime>(group: &Group<RT>, mark: u64, accepted: u64) {
    let leader = group.raft.server_metrics().borrow_watched().vote.leader_id;
    let verdict = {
        let state = group.partition.locked().await;
        // An entry that is not applied yet may be a verdict, and a second one would undo it.
        if !group.leads() || state.panic_mark() != Some(mark) || group.log.ends().1 != state.applied {
            return;
        }
        Arc::new(Mutations::verdict(accepted, state.level))
    };
    let (done, finished) = oneshot::channel::<()>();
    let responder = SubBatchResponder::new(Default::default(), Box::new(move || drop(done)));
    let _ = group.raft.write(verdict).with_leader(leader).responder(responder).await;
    let _ = RT::timeout(SOURCE_CHECK_PERIOD, finished).await;
}

/// Replaces the items by those of a sound replica. Gives up, and stays quarantined, if none is left.
async fn resync_from<RT: AsyncRuntime>(group: &Group<RT>, source: ReplicaId) {
    // It does nothing unless this replica leads and the source votes.
    let _ = group.transfer(source).await;
    let _applying = group.resync.applying.lock().await;
    let (index, mark) = {
        let mut state = group.partition.locked().await;
        let is_due = !group.stopped.load(Ordering::SeqCst) && !state.keyspace.extent().is_in_transit();
        let Some(mark) = state.panic_mark().filter(|_| is_due) else { return };
        state.abandon_withheld_replies();
        (state.applied.map_or(0, |id| id.index), mark)
    };
    let has_no_source = async {
        loop {
            RT::sleep(SOURCE_CHECK_PERIOD).await;
            if !is_receiving(group) && !matches!(survey(group, index, mark).await, Finding::Source(_)) {
                break;
            }
        }
    };
    group.resync.run(&group.partition, index, has_no_source).await;
}

#[cfg(test)]
mod tests {
    use super::Standing::{Diverged, Quarantined, Sound};
    use super::*;

    #[test]
    fn a_verdict_needs_no_sound_replica_and_a_majority_that_has_panicked_alike() {
        let [me, one, two] = [3, 1, 2].map(ReplicaId::unpack);
        for (others, voters, finding) in [
            (&[(two, true, Quarantined(5)), (one, true, Diverged)][..], 3, Finding::AllSuspect(5)),
            (&[(one, true, Quarantined(7)), (two, true, Quarantined(7))], 3, Finding::AllSuspect(7)),
            (&[(one, true, Quarantined(5))], 3, Finding::Majority(5)),
            (&[(one, true, Diverged)], 3, Finding::Majority(5)),
            (&[(one, true, Quarantined(7))], 3, Finding::Inconclusive),
            (&[(one, true, Quarantined(5))], 4, Finding::Inconclusive),
            (&[(one, false, Quarantined(5))], 3, Finding::Inconclusive),
            (&[], 3, Finding::Inconclusive),
            (&[], 1, Finding::AllSuspect(5)),
            (&[(one, true, Quarantined(5)), (two, false, Sound)], 3, Finding::Source(two)),
            (&[(one, true, Sound), (two, false, Sound)], 3, Finding::Source(one)),
        ] {
            let answers = [others, &[(me, true, Quarantined(5))]].concat();
            assert_eq!(judge(&answers, voters), finding, "{answers:?} of {voters}");
        }
    }
}
