//! The addresses of a cluster's members.
//!
//! The metadata group learns a node's address when the node registers, which takes a quorum. If a majority of the
//! voters has moved at once, as containers do when all are recreated, they must find each other first. So a starting
//! member announces its identity and address to every peer that it can reach, and learns their addresses (`returning`).
//! An announced address is used until the metadata state has the same incarnation of that node, or a later one.

use super::own_address::Listening;
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::ids::{Incarnation, NodeNo};
use larder_base::topology::{HostPort, NodeState};
use larder_metadata::{MetadataGroup, MetadataState};
use larder_peer::{CallError, Peers};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::SetOnce;

/// The peer address of one incarnation of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberAddress {
    pub no: NodeNo,
    /// The incarnation that had this address.
    pub incarnation: Incarnation,
    pub peer: HostPort,
}

/// Addresses that nodes have announced.
#[derive(Debug, Default)]
pub struct AnnouncedAddresses(BTreeMap<NodeNo, MemberAddress>);

impl AnnouncedAddresses {
    /// Records a node's address. Returns whether it is new.
    pub fn note(&mut self, place: MemberAddress) -> bool {
        match self.0.get(&place.no) {
            Some(old) if old.incarnation > place.incarnation || *old == place => false,
            _ => {
                self.0.insert(place.no, place);
                true
            }
        }
    }

    /// The addresses of all members: from the metadata state, unless a later incarnation has announced another.
    pub fn places(&self, state: &MetadataState) -> Vec<MemberAddress> {
        let known = state.nodes.values().filter(|node| node.state != NodeState::Down).map(|node| {
            let place = MemberAddress { no: node.no, incarnation: node.incarnation, peer: node.peer.clone() };
            self.0.get(&node.no).filter(|announced| announced.incarnation > node.incarnation).cloned().unwrap_or(place)
        });
        // Nodes that joined while this one was away.
        let unknown = self.0.values().filter(|announced| announced.no > state.last_node).cloned();
        known.chain(unknown).collect()
    }
}

/// How a member reaches the others.
pub trait PeerLinks: Send + Sync + 'static {
    /// Opens and closes links so that they match the members' current addresses.
    fn link(&self);

    /// The nodes to which there is a link now.
    fn connected(&self) -> Vec<NodeNo>;

    /// Whether there is a link to a node now.
    fn is_connected(&self, no: NodeNo) -> bool;

    /// Sends a request to a node and waits for the reply. `service` is a number from [`service`](crate::rpc::service).
    fn call(&self, to: NodeNo, service: u8, body: Bytes, timeout: Duration) -> BoxFuture<'_, Result<Bytes, CallError>>;

    /// Sends a message to all nodes to which there is a link.
    fn broadcast(&self, service: u8, body: &Bytes);

    /// Bytes that wait to be sent to a node.
    fn unsent_bytes(&self, no: NodeNo) -> usize;
}

/// The addresses of a cluster's members, and the links to them.
pub(crate) struct MemberAddresses {
    peers: Arc<Peers>,
    metadata: MetadataGroup,
    announced: Mutex<AnnouncedAddresses>,
    removal_reason: OnceLock<String>,
    /// Set, with the remedy, once another cluster has claimed this node's address.
    pub displacement: SetOnce<String>,
    /// Where this node listens.
    pub listening: Listening,
}

impl MemberAddresses {
    pub fn new(peers: &Arc<Peers>, metadata: &MetadataGroup, listening: Listening) -> Self {
        Self {
            peers: Arc::clone(peers),
            metadata: metadata.clone(),
            announced: Mutex::default(),
            removal_reason: OnceLock::new(),
            displacement: SetOnce::new(),
            listening,
        }
    }

    /// Records announced addresses.
    pub fn note(&self, places: impl IntoIterator<Item = MemberAddress>) {
        let me = self.peers.me().no;
        let changes = {
            let mut announced = self.announced.lock();
            places.into_iter().filter(|place| place.no != me && announced.note(place.clone())).count()
        };
        if changes > 0 {
            self.link();
        }
    }

    /// Records that peers have reported this node as removed from the cluster.
    pub fn set_removed(&self, reason: String) {
        if self.removal_reason.set(reason.clone()).is_ok() {
            tracing::error!(reason, "the cluster no longer accepts this node: stop it");
        }
    }

    /// The reason that peers gave for this node's removal, if any.
    pub fn removal_reason(&self) -> Option<&String> {
        self.removal_reason.get()
    }

    /// The addresses of all members.
    pub fn places(&self) -> Vec<MemberAddress> {
        self.announced.lock().places(&self.metadata.state())
    }

    /// See [`PeerLinks::link`].
    pub fn link(&self) {
        self.peers.set_members(&dial_targets(self.places()));
        self.disconnect_forgotten();
    }

    /// Closes the links to nodes that the cluster has forgotten. They get no metadata any more, so they would act on
    /// stale state for ever. Such a node asks the members that it has no link to, and learns that it has left.
    pub fn disconnect_forgotten(&self) {
        let state = self.metadata.state();
        self.peers.disconnect(|no| state.is_forgotten(no));
    }
}

impl PeerLinks for MemberAddresses {
    fn link(&self) {
        self.link();
    }

    fn connected(&self) -> Vec<NodeNo> {
        self.peers.connected()
    }

    fn is_connected(&self, no: NodeNo) -> bool {
        self.peers.is_connected(no)
    }

    fn call(&self, to: NodeNo, service: u8, body: Bytes, timeout: Duration) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(self.peers.call(to, service, body, timeout))
    }

    fn broadcast(&self, service: u8, body: &Bytes) {
        self.peers.broadcast(service, body);
    }

    fn unsent_bytes(&self, no: NodeNo) -> usize {
        self.peers.unsent_bytes(no)
    }
}

/// The nodes to connect to, and their addresses. If several nodes have the same address, only the newest one counts:
/// the others are no longer there.
pub fn dial_targets(places: Vec<MemberAddress>) -> Vec<(NodeNo, HostPort)> {
    let mut taken = BTreeSet::new();
    let mut places: Vec<_> = places.into_iter().map(|place| (place.no, place.peer)).collect();
    places.sort_by_key(|(no, _)| Reverse(*no));
    places.retain(|(_, peer)| taken.insert(peer.clone()));
    places
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::ids::NodeName;
    use larder_metadata::{MetadataCommand, Registration, Settings};

    fn at(host: &str) -> HostPort {
        HostPort { host: host.into(), port: 1 }
    }

    fn place(no: u32, incarnation: u32, host: &str) -> MemberAddress {
        MemberAddress { no: NodeNo(no), incarnation: Incarnation(incarnation), peer: at(host) }
    }

    fn register(state: &mut MetadataState, name: u8, incarnation: u32, host: &str) {
        let registration = Registration {
            cluster: None,
            name: NodeName([name; 20]),
            incarnation: Incarnation(incarnation),
            token: 0,
            client: at(host),
            cluster_address: at(host),
            peer: at(host),
            weight: 1,
            zone: None,
            resumes: Vec::new(),
            version: env!("CARGO_PKG_VERSION").into(),
        };
        state.apply(MetadataCommand::RegisterNode(registration)).unwrap();
    }

    /// Nodes 1 and 2 at `a` and `b`, each started once.
    fn state() -> MetadataState {
        let mut state = MetadataState::default();
        let settings = Settings { partitions: 1, replicas: 1, hash_seed: [0; 16] };
        state.apply(MetadataCommand::CreateCluster { id: [1; 20], settings }).unwrap();
        register(&mut state, 1, 1, "a");
        register(&mut state, 2, 1, "b");
        state
    }

    #[test]
    fn announced_addresses_apply_until_the_metadata_is_newer() {
        let (mut announced, mut state) = (AnnouncedAddresses::default(), state());
        assert_eq!(announced.places(&state), [place(1, 1, "a"), place(2, 1, "b")]);
        assert!(announced.note(place(2, 2, "c")) && !announced.note(place(2, 2, "c")));
        assert!(!announced.note(place(2, 1, "d")), "of an earlier start");
        assert_eq!(announced.places(&state)[1], place(2, 2, "c"));
        register(&mut state, 2, 3, "e");
        assert_eq!(announced.places(&state)[1], place(2, 3, "e"));
    }

    #[test]
    fn nodes_that_came_later_are_found_and_those_that_left_are_not() {
        let (mut announced, mut state) = (AnnouncedAddresses::default(), state());
        announced.note(place(7, 1, "g"));
        assert_eq!(announced.places(&state).len(), 3);
        state.last_node = NodeNo(7);
        assert_eq!(announced.places(&state).len(), 2);
    }

    #[test]
    fn an_address_belongs_to_the_newest_node() {
        let linked = dial_targets(vec![place(1, 1, "a"), place(2, 5, "b"), place(3, 1, "b")]);
        assert_eq!(linked, [(NodeNo(3), at("b")), (NodeNo(1), at("a"))]);
    }
}
