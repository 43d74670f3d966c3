//! A node's endpoint of the cluster bus, and the state of its links.

use crate::bus::request::PeerRequest;
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::ids::{NodeName, NodeNo};

/// Requests to the other nodes, and the links that carry them.
pub trait Bus {
    /// Broadcasts a request to all other nodes and returns their replies. `None` if there is no other node.
    fn ask_other_nodes(&self, request: &PeerRequest) -> Option<BoxFuture<'static, Vec<Bytes>>>;

    /// The other nodes that may be serving clients, whether they can be reached or not.
    fn serving_peers(&self) -> Vec<NodeNo>;

    /// Connections to other nodes.
    fn links(&self) -> Vec<Link>;

    /// How many times links to other nodes were made or lost.
    fn link_changes(&self) -> u64;

    /// A value that changes whenever a partition gets a new leader. `None` while this node has no node lease: others
    /// may then take its partitions over without its knowledge.
    fn leader_fingerprint(&self) -> Option<u64>;

    /// What the change feeds confirm, as far as this node's replicas know.
    fn feed_coverage(&self) -> FeedCoverage {
        FeedCoverage::default()
    }

    /// Number of messages sent to other nodes, and received from them, since the start.
    fn peer_messages(&self) -> (u64, u64);
}

/// The ways in which change feeds hide values without an invalidation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FeedCoverage {
    /// Whether a feed lags, so that values are hidden as they age.
    pub lags: bool,
    /// The number of tables whose values are all hidden.
    pub uncovered: usize,
}

/// One connection to another node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// Whether the other node connected to us.
    pub inbound: bool,
    /// The other node.
    pub node: NodeName,
    /// Wall clock when it was made, if that is known.
    pub created_ms: Option<u64>,
    /// Bytes that wait to be sent, if that is known.
    pub waiting_bytes: Option<u64>,
}
