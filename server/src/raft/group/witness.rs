//! Checks that a replica which resumes from its disk has not forgotten what it promised, as it has if that disk was rolled back.
//!
//! Before it votes, it asks the other replicas what they know of it. If no such witness is reachable, the rollback shows only once a
//! leader lacks committed entries: the node that has them then stops, and keeps its files.

use super::{Group, GroupHost};
use crate::ids::{CopyId, PartitionId};
use crate::partition::entry::LogId;
use crate::planted::{Bug, planted};
use crate::raft::codec::{Decoded, Reader, WriteMessage};
use crate::raft::network::{Address, Kind, STATUS_OK};
use crate::raft::stored::RaftState;
use crate::raft::types::Vote;
use bytes::{Bytes, BytesMut};
use futures::future::join_all;
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use std::time::Duration;

/// How long a witness may take to answer.
const TIMEOUT: Duration = Duration::from_millis(400);
/// How often one is asked, and the pause before each further try: its link may be about to come up.
const TRIES: usize = 3;
const PAUSE: Duration = Duration::from_millis(50);

/// A vote that the replica has cast, and the last entry that it has acknowledged under this vote.
type Testimony = (Option<Vote>, Option<LogId>);

fn read(answer: Bytes) -> Decoded<Testimony> {
    let mut reader = Reader(answer);
    if reader.u8()? == STATUS_OK { Ok((reader.optional_vote()?, reader.optional_log_id()?)) } else { Ok((None, None)) }
}

impl RaftState {
    /// Whether one of the `others` knows of a vote or an acknowledgement that this state lacks.
    pub async fn is_contradicted<RT: AsyncRuntime>(
        &self,
        host: &GroupHost,
        (partition, generation): (PartitionId, u32),
        others: &[CopyId],
    ) -> bool {
        let ask = |to: CopyId| async move {
            let mut body = BytesMut::with_capacity(32);
            Address { partition, generation, from: self.copy, to }.write(&mut body, Kind::Witness);
            let body = body.freeze();
            for _ in 0..TRIES {
                match host.rpc.call(to.node, body.clone(), TIMEOUT).await {
                    Ok(answer) => return read(answer).ok(),
                    Err(_) => RT::sleep(PAUSE).await,
                }
            }
            None
        };
        let answers = join_all(others.iter().copied().map(ask)).await;
        let mut testimonies = answers.into_iter().flatten();
        let own = self.vote.map(|vote| vote.leader_id);
        !planted(Bug::WitnessesAreIgnored)
            && testimonies.any(|(vote, acknowledged)| {
                // Under a later vote, a later leader may have replaced that entry.
                let known = vote.map(|vote| vote.leader_id);
                known > own || known == own && acknowledged > Some(self.last())
            })
    }
}

impl<RT: AsyncRuntime> Group<RT> {
    /// Answers what this replica knows of the promises of another one.
    pub(super) fn testify(&self, of: CopyId, answer: &mut BytesMut) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let acknowledged = metrics.replication.as_ref().and_then(|all| *all.get(&of.pack())?);
        // A candidate has voted for itself.
        let has_voted = acknowledged.is_some() || metrics.vote.leader_id.node_id == of.pack();
        answer.put_optional_vote(has_voted.then_some(&metrics.vote));
        answer.put_optional_log_id(acknowledged.as_ref());
    }
}
