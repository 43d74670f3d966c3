//! A node's links to the others: requests, and messages between replicas.

use super::metadata::MetadataGroup;
use super::network::Network;
use super::runtime::{ms, sleep, spawn};
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::ids::NodeNo;
use larder_cluster::rpc::addresses::{MemberAddress, PeerLinks};
use larder_cluster::rpc::service;
use larder_peer::CallError;
use larder_replication::raft::{GroupRpc, PeerUnreachable};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// A node's handle on its links to the others.
#[derive(Clone)]
pub(super) struct Link {
    pub network: Weak<Network>,
    pub metadata: Arc<MetadataGroup>,
    pub me: NodeNo,
}

impl Link {
    fn request(
        &self,
        to: NodeNo,
        service: u8,
        body: Bytes,
        timeout: Duration,
    ) -> impl Future<Output = Result<Bytes, CallError>> + Send + 'static {
        let call = self.network.upgrade().map(|network| network.call(self.me, to, service, body, timeout));
        async { call.ok_or(CallError::NotSent)?.await }
    }

    /// Like `Discovery::poll_peers`.
    pub async fn poll_peers(self, place: MemberAddress) {
        for turn in 0.. {
            sleep(ms(3000)).await;
            let Some(network) = self.network.upgrade() else { return };
            let linked = self.connected();
            match linked.get(turn % linked.len().max(1)) {
                Some(other) => network.exchange(&place, *other, &self.metadata),
                None => network.introduce(&place, &self.metadata),
            }
            let mut unlinked: Vec<_> = self.metadata.state(self.me).nodes.keys().copied().collect();
            unlinked.retain(|no| *no != self.me && !linked.contains(no));
            if let Some(member) = unlinked.get(turn % unlinked.len().max(1)) {
                network.ask_if_forgotten(self.me, *member, &self.metadata);
            }
        }
    }
}

impl PeerLinks for Link {
    fn link(&self) {
        if let Some(network) = self.network.upgrade() {
            network.seek(self.me, &self.metadata.state(self.me));
        }
    }

    fn connected(&self) -> Vec<NodeNo> {
        let nodes = self.network.upgrade().map(|network| network.nodes()).unwrap_or_default();
        let others = nodes.iter().map(|node| node.member.me.node).filter(|no| *no != self.me);
        others.filter(|no| self.is_connected(*no)).collect()
    }

    fn is_connected(&self, no: NodeNo) -> bool {
        self.network.upgrade().is_some_and(|network| network.is_linked(self.me, no))
    }

    fn call(&self, to: NodeNo, service: u8, body: Bytes, timeout: Duration) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(self.request(to, service, body, timeout))
    }

    fn broadcast(&self, service: u8, body: &Bytes) {
        for other in self.connected() {
            let request = self.request(other, service, body.clone(), ms(500));
            spawn(async move { drop(request.await) });
        }
    }

    /// Always zero: simulated links have no send buffer.
    fn unsent_bytes(&self, _: NodeNo) -> usize {
        0
    }
}

impl GroupRpc for Link {
    fn call(&self, to: NodeNo, body: Bytes, timeout: Duration) -> BoxFuture<'static, Result<Bytes, PeerUnreachable>> {
        let call = self.request(to, service::GROUP, body, timeout);
        Box::pin(async move { call.await.map_err(|error| PeerUnreachable(error.to_string())) })
    }

    fn call_batched(
        &self,
        to: NodeNo,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerUnreachable>> {
        let call = GroupRpc::call(self, to, body, timeout);
        Box::pin(async move {
            // Messages that are not urgent wait in the link, so that several can be sent together.
            sleep(Duration::from_micros(super::network::below(10_000))).await;
            call.await
        })
    }
}
