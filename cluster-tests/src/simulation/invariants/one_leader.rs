//! Raft's invariants about leaders, for leader ids as the groups use them.
//!
//! A leader id is a term and a replica, and ids are ordered by both (openraft's `leader_id_adv`). A replica that has
//! voted for one id may vote for a greater one in the same term. So one term may have two leaders, one after the other,
//! like two terms in Raft's paper. There, "one leader a term" follows from the single vote that a replica has in a
//! term; here, one leader an id does. The consequences are checked in every message that carries entries:
//!
//! - a replica leads only under its own id;
//! - under one id there is one entry at an index, regardless of sender and time (Raft's log matching): two processes
//!   that used the same id would put two entries there;
//! - the entry that a leader reports as committed at an index stays the same under every later leader (state machine
//!   safety).

use super::{Event, Invariant};
use crate::simulation::network::APPEND;
use crate::simulation::runtime::Sim;
use larder_base::ids::{PartitionId, ReplicaId};
use larder_replication::partition::entry::{LeaderId, LogId, Payload};
use larder_replication::raft::codec::Reader;
use larder_replication::raft::read_address;
use std::collections::BTreeMap;

/// A group: a partition and its generation.
type GroupId = (PartitionId, u32);

#[derive(Default)]
pub struct OneLeader {
    entries: BTreeMap<(GroupId, LogId), Payload>,
    committed: BTreeMap<(GroupId, u64), LeaderId>,
}

impl Invariant for OneLeader {
    fn name(&self) -> &'static str {
        "one leader, one log"
    }

    fn on_event(&mut self, event: &Event<'_>) -> Result<(), String> {
        let Event::GroupMessage { body } = event else { return Ok(()) };
        let mut reader = Reader((*body).clone());
        let (partition, generation, from, _, kind) =
            read_address(&mut reader).map_err(|_| "a message that does not decode".to_owned())?;
        if kind != APPEND {
            return Ok(());
        }
        let request = reader.append_request::<Sim>().map_err(|_| "entries that do not decode".to_owned())?;
        let group = (partition, generation);
        let at = |what: String| Err(format!("partition {partition}, generation {generation}: {what}"));
        let leader = request.vote.leader_id;
        if ReplicaId::unpack(leader.node_id) != from || !request.vote.committed {
            return at(format!("{from:?} leads as {leader}, committed: {}", request.vote.committed));
        }
        for entry in request.entries {
            let known = self.entries.entry((group, entry.log_id)).or_insert_with(|| entry.payload.clone());
            if *known != entry.payload {
                return at(format!("two entries {}: {known} and {}", entry.log_id, entry.payload));
            }
        }
        if let Some(commit) = request.leader_commit {
            let known = *self.committed.entry((group, commit.index)).or_insert(commit.leader_id);
            if known != commit.leader_id {
                return at(format!("entry {} was committed of {known} and of {}", commit.index, commit.leader_id));
            }
        }
        Ok(())
    }
}
