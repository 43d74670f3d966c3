//! Tells a restarted replica whether it will catch up from the leader's log, or needs a snapshot.
//!
//! It catches up if the leader's log has its last applied entry, and that entry is committed. A leader of version 0.4
//! never lets a replica discard its items for a snapshot, so a large one that needs a snapshot rather starts empty.

use super::{Group, GroupHost};
use crate::partition::entry::LogId;
use crate::partition::merge;
use crate::raft::codec::{Malformed, Reader, WriteMessage};
use crate::raft::network::{Address, Kind, STATUS_OK};
use bytes::{BufMut, BytesMut};
use futures::future::select_ok;
use larder_base::ids::{PartitionId, ReplicaId};
use larder_keyspace::KeyspaceShape;
use openraft::{AsyncRuntime, Instant};
use std::time::Duration;

/// How long a replica may take to answer.
const TIMEOUT: Duration = Duration::from_millis(500);

/// A query to the leader of a group, from a replica that has not started yet.
pub struct RejoinQuery<'a> {
    pub partition: PartitionId,
    pub generation: u32,
    pub from: ReplicaId,
    /// The replicas that may be the leader.
    pub others: &'a [ReplicaId],
}

impl RejoinQuery<'_> {
    /// Whether the leader's log continues a checkpoint with this last entry and shape. Without `saved`: whether it is
    /// likely to continue the state that the node had when it stopped. `None` if no leader answers.
    pub async fn is_possible(&self, host: &GroupHost, saved: Option<(LogId, KeyspaceShape)>) -> Option<bool> {
        let ask = |to: &ReplicaId| {
            let mut body = BytesMut::with_capacity(64);
            let address = Address { partition: self.partition, generation: self.generation, from: self.from, to: *to };
            address.write(&mut body, Kind::RejoinQuery);
            body.put_optional_log_id(saved.as_ref().map(|(last, _)| last));
            if let Some((_, shape)) = saved {
                body.put_u8(shape.extent as u8);
                body.put_u32_le(shape.map_epoch.0);
            }
            let answer = host.rpc.call(to.node, body.freeze(), TIMEOUT);
            Box::pin(async {
                match *answer.await.map_err(drop)? {
                    [STATUS_OK, yes] => Ok(yes != 0),
                    _ => Err(()),
                }
            })
        };
        if self.others.is_empty() {
            return None;
        }
        select_ok(self.others.iter().map(ask)).await.ok().map(|(yes, _)| yes)
    }
}

/// Answers [`RejoinQuery::is_possible`]. `None` if this replica cannot say.
pub(super) async fn answer_rejoin<RT: AsyncRuntime>(
    group: &Group<RT>,
    from: ReplicaId,
    body: &mut Reader,
) -> Result<Option<bool>, Malformed> {
    let saved = body.optional_log_id()?;
    // A new leader does not know yet what is committed. One without a quorum needs the sender's old id, if that is
    // still there.
    let acked = group.raft.as_leader().ok().and_then(|leader| leader.last_quorum_acked());
    let has_quorum = acked.is_some_and(|at| at.elapsed() < Duration::from_millis(group.host.timing.election_ms.1));
    if !has_quorum || !group.leads() || group.settled().is_none() {
        return Ok(None);
    }
    let Some(last) = saved else { return Ok(Some(!group.is_compacted_past(from.node))) };
    let (extent, map_epoch) = (body.u8()?, body.u32()?);
    let (applied, shape) = {
        let state = group.partition.locked().await;
        (state.applied, state.keyspace.shape())
    };
    // WAL replay completes a merge or split in which the log ends, so the items may be ahead of their last entry.
    let is_alike = (shape.extent as u8, shape.map_epoch.0) == (extent, map_epoch) && !shape.extent.is_in_transit();
    let Some((own, has_epoch_change)) =
        group.log.search_from(last.index, |entry| merge::ordered_epoch(entry).is_some())
    else {
        return Ok(Some(false));
    };
    if own == last && applied < Some(last) {
        // It will be committed in a moment.
        return Ok(None);
    }
    Ok(Some(own == last && is_alike && !has_epoch_change))
}
