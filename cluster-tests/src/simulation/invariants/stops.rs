//! One node at a time has permission to stop: no other node stops with permission until the first is a full member
//! again.
//!
//! The metadata group's record decides, not whether a process runs. A node without replicas is a full member as soon as
//! it has registered again, a moment before it serves; a node that serves is not a full member until its replicas vote.

use super::{Event, Invariant};
use larder_base::ids::{NodeNo, ReplicaId};
use larder_metadata::MetadataState;
use std::sync::Arc;

#[derive(Default)]
pub struct Stops {
    state: Option<Arc<MetadataState>>,
    /// The node that stopped with permission and is not back yet.
    away: Option<ReplicaId>,
}

impl Stops {
    /// Whether others may stop again: the node is a full member again, or will not come back.
    fn is_over(stopped: ReplicaId, state: &MetadataState) -> bool {
        state.nodes.get(&stopped.node).is_none_or(|node| {
            node.state.is_gone()
                || state.has_forfeited(node.no)
                || node.incarnation > stopped.incarnation && state.is_settled(stopped.node)
        })
    }

    fn stops(&mut self, no: NodeNo) -> Result<(), String> {
        let record = self.state.as_ref().and_then(|state| state.nodes.get(&no));
        let stopped = record.map(|record| ReplicaId { node: no, incarnation: record.incarnation });
        match std::mem::replace(&mut self.away, stopped) {
            Some(other) if other.node != no => Err(format!("node {no} stops while node {} is away", other.node)),
            _ => Ok(()),
        }
    }
}

impl Invariant for Stops {
    fn name(&self) -> &'static str {
        "one stop at a time"
    }

    fn on_event(&mut self, event: &Event<'_>) -> Result<(), String> {
        match event {
            Event::StopsWithPermit(no) => self.stops(*no),
            Event::Decided { state, .. } => {
                self.away.take_if(|stopped| Self::is_over(*stopped, state));
                self.state = Some(Arc::clone(state));
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
