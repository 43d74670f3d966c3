//! Detects a rolled-back disk: checks that a resuming replica has not forgotten a vote or an acknowledgement.
//!
//! Before it votes, it asks the other replicas what they know of it. If no such witness is reachable, the rollback
//! shows only once a leader lacks committed entries: the node that has them then stops, and keeps its files.

use super::raft_state::RaftState;
use crate::partition::entry::LogId;
use crate::raft::codec::{Decoded, Malformed, Reader, WriteMessage};
use crate::raft::network::{Address, Kind, STATUS_OK};
use crate::raft::types::Vote;
use crate::raft::{Group, GroupHost};
use bytes::BytesMut;
use futures::future::join_all;
use larder_base::ids::{PartitionId, ReplicaId};
use larder_base::planted::{Bug, planted};
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use std::time::Duration;

/// How long a witness may take to answer.
const TIMEOUT: Duration = Duration::from_millis(400);
/// How often one is asked, and the pause before each further try: its link may be about to come up.
const TRIES: usize = 3;
const PAUSE: Duration = Duration::from_millis(50);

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
    /// Whether one of the `others` knows of a vote or an acknowledgement that this state lacks.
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
        let ask_all = || join_all(others.iter().copied().map(ask));
        let first: Vec<Testimony> = ask_all().await.into_iter().flatten().collect();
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
        if !first.iter().any(|it| self.was_needed_for(it, &first)) {
            return false;
        }
        // One witness may have answered before it got what another one has committed since.
        let second: Vec<Testimony> = ask_all().await.into_iter().flatten().collect();
        first.iter().any(|it| self.was_needed_for(it, &second))
    }

    /// Whether this state lacks a committed entry that too few other voters have, according to their `logs`. This
    /// catches a former leader, which has sent acknowledgements to no other replica.
    fn was_needed_for(&self, testimony: &Testimony, logs: &[Testimony]) -> bool {
        let Testimony { committed, voters, .. } = testimony;
        let may_have = |voter: &&ReplicaId| {
            **voter != self.replica && !logs.iter().any(|log| log.witness == **voter && log.last < *committed)
        };
        *committed > Some(self.last())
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
