//! Detects a rolled-back disk: checks that a resuming replica has not forgotten a vote or an acknowledgement.
//!
//! Before it votes, it asks the other replicas what they know of it. If no such witness is reachable, the rollback
//! shows only once a leader lacks committed entries: the node that has them then stops, and keeps its files.
//!
//! No witness may know that a leader's last entries were committed, and an intact disk may lack them, too. So a former
//! leader that lacks entries of its term lets the others elect its successor, if they are a majority.

use super::raft_state::RaftState;
use crate::partition::entry::LogId;
use crate::raft::codec::{Decoded, Malformed, Reader, WriteMessage};
use crate::raft::network::{Address, Kind, STATUS_OK};
use crate::raft::types::Vote;
use crate::raft::{Group, GroupHost};
use bytes::BytesMut;
use futures::FutureExt;
use futures::future::join_all;
use larder_base::ids::{PartitionId, ReplicaId};
use larder_base::planted::{Bug, planted};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, Instant};
use std::time::Duration;

/// How long a witness may take to answer.
const TIMEOUT: Duration = Duration::from_millis(400);
/// How often one is asked, and the pause before each further try: its link may be about to come up.
const TRIES: usize = 3;
const PAUSE: Duration = Duration::from_millis(50);
/// For how many of the longest election timeouts a former leader abstains at most.
const ELECTIONS_MAX: u64 = 3;

/// A witness's answer.
struct Testimony {
    witness: ReplicaId,
    /// A vote that the replica has cast, and the last entry that it has acknowledged under this vote.
    vote: Option<Vote>,
    acknowledged: Option<LogId>,
    /// The end of the witness's own log.
    last: Option<LogId>,
    /// An entry that a majority of `voters` has. There is none while these change.
    committed: Option<LogId>,
    voters: Vec<ReplicaId>,
}

impl Testimony {
    fn read(witness: ReplicaId, mut reader: Reader) -> Decoded<Self> {
        if reader.u8()? != STATUS_OK {
            return Err(Malformed);
        }
        let (vote, acknowledged) = (reader.optional_vote()?, reader.optional_log_id()?);
        let (last, committed) = (reader.optional_log_id()?, reader.optional_log_id()?);
        let voters = reader.membership()?.voter_ids().map(ReplicaId::unpack).collect();
        Ok(Self { witness, vote, acknowledged, last, committed, voters })
    }
}

impl RaftState {
    /// Whether one of the `others` knows of a vote or an acknowledgement that this state lacks. If none does, this
    /// returns when the replica may vote.
    pub async fn is_contradicted<RT: AsyncRuntime>(
        &self,
        host: &GroupHost,
        partition: PartitionId,
        generation: u32,
        others: &[ReplicaId],
    ) -> bool {
        let ask = |to: ReplicaId| async move {
            let mut body = BytesMut::with_capacity(32);
            Address { partition, generation, from: self.replica, to }.write(&mut body, Kind::Witness);
            let body = body.freeze();
            for _ in 0..TRIES {
                match host.rpc.call(to.node, body.clone(), TIMEOUT).await {
                    Ok(answer) => return Testimony::read(to, Reader(answer)).ok(),
                    Err(_) => RT::sleep(PAUSE).await,
                }
            }
            None
        };
        let ask_all = || join_all(others.iter().copied().map(ask)).map(|all| Vec::from_iter(all.into_iter().flatten()));
        let first = ask_all().await;
        if planted(Bug::WitnessesAreIgnored) {
            return false;
        }
        let own = self.vote.map(|vote| vote.leader_id);
        let lacks = |it: &Testimony| {
            // Under a later vote, a later leader may have replaced that entry.
            let known = it.vote.map(|vote| vote.leader_id);
            known > own || known == own && it.acknowledged > Some(self.last())
        };
        if first.iter().any(lacks) {
            return true;
        }
        // This catches a former leader, which has sent acknowledgements to no other replica.
        let lacks_committed =
            |logs: &[Testimony]| first.iter().any(|it| self.is_needed_for(it.committed, &it.voters, logs));
        // One witness may have answered before it got what another one has committed since.
        if lacks_committed(&first) && lacks_committed(&ask_all().await) {
            return true;
        }
        let must_abstain = |logs: &[Testimony]| first.iter().any(|it| self.could_outvote(it, logs));
        let (begun, wait) = (RT::Instant::now(), Duration::from_millis(ELECTIONS_MAX * host.timing.election_ms.1));
        let mut abstains = must_abstain(&first);
        while abstains && begun.elapsed() < wait {
            RT::sleep(PAUSE).await;
            abstains = must_abstain(&ask_all().await);
        }
        false
    }

    /// Whether this replica's vote could cost a witness an entry of this replica's own term as leader, while the
    /// voters that have reported their `logs` can elect a leader without it.
    fn could_outvote(&self, testimony: &Testimony, logs: &[Testimony]) -> bool {
        let Testimony { last, voters, .. } = testimony;
        last.is_some_and(|last| last.leader_id.node_id == self.replica.pack())
            && self.is_needed_for(*last, voters, logs)
            && voters.iter().filter(|voter| logs.iter().any(|log| log.witness == **voter)).count() > voters.len() / 2
    }

    /// Whether this state lacks an `entry` that too few of the other `voters` have, according to their `logs`.
    fn is_needed_for(&self, entry: Option<LogId>, voters: &[ReplicaId], logs: &[Testimony]) -> bool {
        let may_have = |voter: &&ReplicaId| {
            **voter != self.replica && !logs.iter().any(|log| log.witness == **voter && log.last < entry)
        };
        entry > Some(self.last())
            && voters.contains(&self.replica)
            && voters.iter().filter(may_have).count() <= voters.len() / 2
    }
}

/// Reports the votes and acknowledgements of the replica `of` that this replica knows.
pub(crate) fn testify<RT: AsyncRuntime>(group: &Group<RT>, of: ReplicaId, answer: &mut BytesMut) {
    let metrics = group.raft.metrics();
    let metrics = metrics.borrow_watched();
    let acknowledged = metrics.replication.as_ref().and_then(|all| *all.get(&of.pack())?);
    // A candidate has voted for itself.
    let has_voted = acknowledged.is_some() || metrics.vote.leader_id.node_id == of.pack();
    answer.put_optional_vote(has_voted.then_some(&metrics.vote));
    answer.put_optional_log_id(acknowledged.as_ref());
    answer.put_optional_log_id(group.log.ends().1.as_ref());
    let membership = &metrics.membership_config;
    let is_stable = membership.membership().joint_config().len() == 1 && *membership.log_id() <= metrics.last_applied;
    answer.put_optional_log_id(metrics.last_applied.as_ref().filter(|_| is_stable));
    answer.put_membership(membership.membership());
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::entry::{LeaderId, StoredMembership};
    use larder_base::ids::{Incarnation, NodeNo};

    fn replica(node: u32) -> ReplicaId {
        ReplicaId { node: NodeNo(node), incarnation: Incarnation(1) }
    }

    /// An entry, by its term, the node of its leader and its index.
    fn entry((term, node, index): (u64, u32, u64)) -> LogId {
        LogId { leader_id: LeaderId { term, node_id: replica(node).pack() }, index }
    }

    #[test]
    fn a_former_leader_abstains_while_its_vote_could_drop_its_own_entries() {
        let (end, membership) = (entry((2, 1, 9)), StoredMembership::default());
        let me = replica(1);
        let state = RaftState { replica: me, vote: None, applied: end, membership, purged: end, entries: Vec::new() };
        let abstains = |voters: u32, ends: &[(u32, (u64, u32, u64))]| {
            let testimony = |(node, last): &(u32, _)| Testimony {
                witness: replica(*node),
                vote: None,
                acknowledged: None,
                last: Some(entry(*last)),
                committed: Some(end),
                voters: (1..=voters).map(replica).collect(),
            };
            let logs = Vec::from_iter(ends.iter().map(testimony));
            logs.iter().any(|it| state.could_outvote(it, &logs))
        };
        let (same, longer) = ((2, 1, 9), (2, 1, 10));
        assert!(abstains(3, &[(2, same), (3, longer)]));
        assert!(!abstains(3, &[(2, longer), (3, longer)]), "both have the entry");
        assert!(!abstains(3, &[(2, (2, 1, 8)), (3, same)]), "its disk has all entries");
        assert!(!abstains(3, &[(2, same), (3, (3, 3, 11))]), "it has a successor");
        assert!(!abstains(3, &[(3, longer)]), "no leader can be elected without it");
        assert!(!abstains(2, &[(2, longer), (2, longer)]), "a planned voter is asked twice");
        assert!(abstains(5, &[(2, same), (3, same), (4, longer)]));
    }
}
