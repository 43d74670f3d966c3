//! Requests and serves resyncs ([`raft::refill`](crate::raft::refill)).

use super::Group;
use crate::raft::codec::{Malformed, Reader};
use crate::raft::network::{Address, Kind, Network};
use bytes::{BufMut, BytesMut};
use larder_base::ids::CopyId;
use openraft::AsyncRuntime;
use openraft::async_runtime::watch::WatchReceiver;
use std::sync::Arc;
use std::time::Duration;

/// How long another replica may take to say whether it will send its items.
const TIMEOUT: Duration = Duration::from_secs(1);

impl<RT: AsyncRuntime> Group<RT> {
    /// The other members of the group.
    pub(super) fn others(&self) -> Vec<CopyId> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let ids = metrics.membership_config.membership().nodes().map(|(id, _)| *id);
        ids.filter(|id| *id != self.me.pack()).map(CopyId::unpack).collect()
    }

    /// Requests a resync from another replica, if this one needs it. A leader also transfers its leadership.
    pub(super) fn look_for_items(self: &Arc<Self>) {
        let heard_ns = self.receiver.lock().heard_ns();
        let Some((index, asked)) = self.refill.ask((self.host.world.boot_ns)(), heard_ns) else { return };
        let others = self.others();
        if others.is_empty() {
            return;
        }
        let to = others[asked % others.len()];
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

    /// Starts sending a snapshot to a replica that requested a resync. `Err(None)` if it has to ask another one.
    pub(super) async fn give_items(&self, to: CopyId, body: &mut Reader) -> Result<(), Option<Malformed>> {
        let index = body.u64()?;
        let (meta, view) = self.partition.give_items(index).await.ok_or(None)?;
        let network = Network::<RT>::new(Arc::clone(&self.host), Arc::clone(&self.partition), self.generation, self.me);
        drop(RT::spawn(network.give_items(to, meta, view)));
        Ok(())
    }
}
