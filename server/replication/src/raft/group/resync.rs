//! Requests and serves resyncs ([`raft::resync`](crate::raft::resync)).

use super::{Group, discard, quarantine};
use crate::partition::snapshot_reader;
use crate::raft::codec::{Malformed, Reader};
use crate::raft::network::{Address, Kind, Network};
use bytes::{BufMut, BytesMut};
use larder_base::ids::ReplicaId;
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;
use std::time::Duration;

/// How long another replica may take to say whether it will send its items.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How many requests in a row go to a busy leader, if a follower's snapshot would have to be held beside the items.
const LEADER_REQUESTS_MAX: usize = 120;

impl<RT: AsyncRuntime> Group<RT> {
    /// The other members of the group.
    pub(super) fn others(&self) -> Vec<ReplicaId> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let ids = metrics.membership_config.membership().ids();
        ids.filter(|id| *id != self.me.pack()).map(ReplicaId::unpack).collect()
    }

    /// Requests a resync from another replica, if this one needs it. A leader also transfers its leadership.
    pub(super) fn request_resync(self: &Arc<Self>) {
        let last_part_ns = self.receiver.lock().last_part_ns();
        let Some((index, asked)) = self.resync.ask((self.host.env.boot_ns)(), last_part_ns) else {
            // It has been elected while the snapshot arrives.
            if last_part_ns.is_some() && self.resync.is_waiting() && self.leads() {
                let group = Arc::clone(self);
                drop(RT::spawn(async move { group.hand_over().await }));
            }
            return;
        };
        // Only the leader can allow this replica to discard its items, and can throttle writers.
        let (mut others, leader) = (self.others(), self.leader());
        others.sort_by_key(|other| Some(other.node) != leader);
        if others.is_empty() {
            return;
        }
        let insists = asked < LEADER_REQUESTS_MAX
            && Some(others[0].node) == leader
            && discard::needs_leader(self, others[0], index);
        let to = others[if insists { 0 } else { asked % others.len() }];
        let group = Arc::clone(self);
        drop(RT::spawn(async move {
            if group.leads() {
                group.hand_over().await;
            }
            let address = Address { partition: group.partition.id(), generation: group.generation, from: group.me, to };
            let mut body = BytesMut::with_capacity(64);
            address.write(&mut body, Kind::Items);
            body.put_u64_le(index);
            // If it refuses, another one is asked soon.
            let _ = group.host.rpc.call(to.node, body.freeze(), TIMEOUT).await;
        }));
    }

    /// Starts sending a snapshot to a replica that requested a resync, or only answers whether this one could.
    /// `Err(None)` if it has to ask another one.
    pub(super) async fn serve_resync(
        self: &Arc<Self>,
        to: ReplicaId,
        body: &mut Reader,
        answer: &mut BytesMut,
    ) -> Result<(), Option<Malformed>> {
        let index = body.u64()?;
        if body.u8().is_ok() {
            quarantine::standing_at(self, index).await.ok_or(None)?.write(answer);
            return Ok(());
        }
        let (meta, reader) = snapshot_reader::open_resync_reader(&self.partition, index).await.ok_or(None)?;
        let network = Network::<RT>::new(
            Arc::clone(&self.host),
            Arc::clone(&self.partition),
            self.log.clone(),
            self.generation,
            self.me,
        );
        let _ = network.group.set(Arc::downgrade(self));
        drop(RT::spawn(network.serve_resync(to, meta, reader)));
        Ok(())
    }
}
