//! The cluster bus of a running node.

use super::Node;
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::ids::NodeNo;
use larder_engine::bus::request::PeerRequest;
use larder_engine::node::{Bus, FeedCoverage, Link, NodePort};

impl Bus for Node {
    fn ask_other_nodes(&self, request: &PeerRequest) -> Option<BoxFuture<'static, Vec<Bytes>>> {
        self.cluster.member().messages.ask_others(request)
    }

    fn serving_peers(&self) -> Vec<NodeNo> {
        self.cluster.serving_peers()
    }

    fn links(&self) -> Vec<Link> {
        let topology = self.topology();
        let connected = self.cluster.peers().connected().into_iter();
        let link =
            |no| Some(Link { inbound: false, node: topology.node(no)?.name, created_ms: None, waiting_bytes: None });
        connected.filter_map(link).collect()
    }

    fn link_changes(&self) -> u64 {
        self.cluster.member().messages.link_changes()
    }

    fn feed_coverage(&self) -> FeedCoverage {
        self.coverage_of_feeds()
    }

    fn leader_fingerprint(&self) -> Option<u64> {
        self.cluster.member().leader_fingerprint()
    }

    fn peer_messages(&self) -> (u64, u64) {
        let traffic = self.cluster.peers().traffic();
        (traffic.messages(), traffic.received())
    }
}
