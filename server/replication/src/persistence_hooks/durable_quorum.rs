//! Delays a change of voters until every majority of them includes a replica whose items are on disk.
//!
//! After a replica has installed a snapshot, its WAL entries are useless until its next checkpoint. A write that only
//! such replicas have acknowledged would not survive a crash of all nodes. If voters install snapshots later,
//! `raft::group::held_acks` protects new writes.

use crate::raft::network::{Address, Kind, STATUS_OK};
use crate::raft::{Group, MembershipError};
use bytes::{BufMut, BytesMut};
use futures::future::join_all;
use larder_base::ids::ReplicaId;
use larder_base::planted::{Bug, planted};
use openraft::{AsyncRuntime, Instant};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long a replica may take to answer, and the pause before it is asked again.
const TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const PAUSE: Duration = Duration::from_millis(50);

/// Waits until each majority of `target` has a replica whose disk is complete. `added` are the replicas that do not
/// vote yet. Gives up when `is_outdated` returns true.
pub(crate) async fn until_on_disks<RT: AsyncRuntime>(
    group: &Group<RT>,
    target: &BTreeSet<ReplicaId>,
    added: &BTreeSet<ReplicaId>,
    timeout: Duration,
    is_outdated: impl Fn() -> bool,
) -> Result<(), MembershipError> {
    if group.host.wal.get().is_none() || planted(Bug::UnsavedReplicasVote) {
        return Ok(());
    }
    let (begun, mut is_awaited) = (RT::Instant::now(), false);
    loop {
        let answers =
            join_all(target.iter().map(async |replica| (replica, ask_disk(group, *replica, is_awaited).await))).await;
        // An unreachable voter acknowledges nothing, and writes its checkpoint meanwhile.
        let lacks = |(replica, answer): &&(&ReplicaId, Option<bool>)| answer.unwrap_or(added.contains(replica));
        if answers.iter().filter(lacks).count() <= target.len() / 2 {
            return Ok(());
        }
        if begun.elapsed() > timeout || is_outdated() || !group.leads() {
            return Err(MembershipError::Other("too few replicas have a checkpoint of their items".into()));
        }
        is_awaited = true;
        RT::sleep(PAUSE).await;
    }
}

/// Whether the disk of a replica lacks its items. `None` if it does not answer.
pub(crate) async fn ask_disk<RT: AsyncRuntime>(group: &Group<RT>, to: ReplicaId, is_awaited: bool) -> Option<bool> {
    if to == group.me {
        return Some(is_unsaved(group, is_awaited));
    }
    let mut body = BytesMut::with_capacity(32);
    let address = Address { partition: group.partition.id(), generation: group.generation, from: group.me, to };
    address.write(&mut body, Kind::Unsaved);
    body.put_u8(is_awaited.into());
    match *group.host.rpc.call(to.node, body.freeze(), TIMEOUT).await.ok()? {
        [STATUS_OK, lacks] => Some(lacks != 0),
        _ => None,
    }
}

/// Whether this replica has items that are in neither its checkpoint nor its WAL. If `is_awaited`, this triggers a
/// checkpoint.
pub(crate) fn is_unsaved<RT: AsyncRuntime>(group: &Group<RT>, is_awaited: bool) -> bool {
    let Some(wal) = group.host.wal.get() else { return false };
    // The gap is noted only after the items were replaced.
    let lacks = group.resync.is_replaced() || group.has_discarded_items() || wal.has_gap(group.partition.id());
    if lacks && is_awaited {
        wal.request_checkpoint();
    }
    lacks
}
