//! Peer discovery: how a restarted member finds the other members, and later learns of nodes that joined while it was
//! cut off.
//!
//! It asks every address in its metadata state, in `join`, and in its peers' replies. The replies give the addresses of
//! the other members and say whether this node is still one; or that this node is already running, in which case its
//! data directory is a clone.

use super::join::ask;
use super::seeds;
use crate::error::ClusterError;
use crate::rpc::addresses::{MemberAddress, MemberAddresses};
use crate::rpc::control::{ControlReply, ControlRequest};
use crate::rpc::own_address::check_reachable;
use crate::rpc::service;
use bytes::Bytes;
use futures::future::join_all;
use larder_base::clock;
use larder_base::ids::NodeNo;
use larder_base::topology::{HostPort, NodeState};
use larder_metadata::MetadataGroup;
use larder_peer::{HandshakeError, Peers};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// First and longest pause between rounds of requests.
const PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// Interval at which a peer is polled once the node is registered.
const POLL_PERIOD: Duration = Duration::from_secs(3);

/// The result of the last round: the nodes that answered, and the nodes that each of them reaches.
pub(crate) type PeerReachability = BTreeMap<NodeNo, BTreeSet<NodeNo>>;

pub(crate) struct Discovery {
    pub peers: Arc<Peers>,
    pub metadata: MetadataGroup,
    pub addresses: Arc<MemberAddresses>,
    /// This node's number, incarnation and current address.
    pub place: MemberAddress,
    /// The addresses of `join`.
    pub seeds: Vec<HostPort>,
    reachability: Mutex<PeerReachability>,
}

impl Discovery {
    pub fn new(
        peers: &Arc<Peers>,
        metadata: &MetadataGroup,
        addresses: &Arc<MemberAddresses>,
        place: MemberAddress,
        seeds: &[HostPort],
    ) -> Self {
        let (peers, metadata, addresses) = (Arc::clone(peers), metadata.clone(), Arc::clone(addresses));
        Self { peers, metadata, addresses, place, seeds: seeds.to_vec(), reachability: Mutex::default() }
    }

    /// The result of the last round of requests.
    pub fn reachability(&self) -> PeerReachability {
        self.reachability.lock().clone()
    }

    /// All addresses where another member may be, and where this node was before: another process with its identity may
    /// still be there.
    async fn addresses(&self) -> BTreeSet<HostPort> {
        let state = self.metadata.state();
        let seeds = seeds::peer_addresses(&self.seeds, &self.addresses.listening, &state).await;
        let recorded = state.nodes.values().map(|node| node.peer.clone());
        let announced = self.addresses.places().into_iter().map(|place| place.peer);
        let all = recorded.chain(announced).chain(seeds);
        all.filter(|address| *address != self.place.peer).collect()
    }

    /// Whether the metadata state has this start of the node.
    pub fn is_registered(&self) -> bool {
        self.metadata.state().nodes.get(&self.place.no).is_some_and(|node| node.incarnation >= self.place.incarnation)
    }

    /// Asks all addresses once, all at the same time.
    ///
    /// # Errors
    /// If this node is no longer a member, another process runs with its identity, or the others cannot reach it.
    pub async fn discover(&self) -> Result<(), ClusterError> {
        let request = ControlRequest::Returned(self.place.clone());
        let addresses = self.addresses().await;
        let asked = addresses.iter().map(|address| ask(&self.peers, address, &request, ANSWER_TIMEOUT));
        let answers = join_all(asked).await;
        let mut reachability = PeerReachability::new();
        for (address, answer) in addresses.iter().zip(answers) {
            match answer {
                Ok((who, ControlReply::Members { places, reachable })) => {
                    if let Some(route) = who.route.filter(|_| !self.is_registered()) {
                        check_reachable(&self.place.peer, route).map_err(ClusterError::Unreachable)?;
                    }
                    reachability.insert(who.no, reachable);
                    self.addresses.note(places);
                }
                Ok((_, ControlReply::Gone(reason))) => return Err(ClusterError::Refused(reason)),
                Ok((_, ControlReply::Running { at })) => return Err(ClusterError::ClonedDataDir { at }),
                Err(HandshakeError::Twin) => return Err(ClusterError::ClonedDataDir { at: address.clone() }),
                // A node that has just started itself, runs an earlier version, or belongs to another cluster.
                _ => {}
            }
        }
        *self.reachability.lock() = reachability;
        Ok(())
    }

    /// Polls the peers in turn, every few seconds, for the life of the node, to discover nodes that joined while it was
    /// cut off. The node with the lower number opens a link, but this node does not know the new ones. If one of them
    /// is the metadata leader by now, there is no other way to learn of them.
    pub async fn poll_peers(self: Arc<Self>) {
        let body: Bytes = serde_json::to_vec(&ControlRequest::Returned(self.place.clone())).unwrap_or_default().into();
        for turn in 0..=usize::MAX {
            clock::next_timer_tick(POLL_PERIOD).await;
            let peers = self.peers.connected();
            if peers.is_empty() {
                if let Err(error) = self.discover().await {
                    self.addresses.set_removed(error.to_string());
                }
                continue;
            }
            let peer = peers[turn % peers.len()];
            let answer = self.peers.call(peer, service::CONTROL, body.clone(), ANSWER_TIMEOUT).await;
            if let Some(ControlReply::Members { places, .. }) =
                answer.ok().and_then(|a| serde_json::from_slice(&a).ok())
            {
                self.addresses.note(places);
            }
            self.ask_unlinked_member(turn).await;
        }
    }

    /// Asks one of the members without a link whether this node has left. Nodes that were forgotten together keep their
    /// links to each other, and none of them knows.
    async fn ask_unlinked_member(&self, turn: usize) {
        let mut unlinked = self.addresses.places();
        unlinked.retain(|place| place.no != self.place.no && !self.peers.is_connected(place.no));
        let Some(member) = unlinked.get(turn % unlinked.len().max(1)) else { return };
        let request = ControlRequest::Returned(self.place.clone());
        let answer = ask(&self.peers, &member.peer, &request, ANSWER_TIMEOUT).await;
        // A node that knows that it has left stays ready while it has links.
        let has_left = self.metadata.state().nodes.get(&self.place.no).is_some_and(|me| me.state == NodeState::Left);
        if !has_left && let Ok((_, ControlReply::Gone(reason))) = answer {
            self.addresses.set_removed(ClusterError::Refused(reason).to_string());
        }
    }

    /// Repeats the requests until the future is dropped, or this node turns out not to be a member.
    pub async fn discover_until_refused(&self) -> ClusterError {
        let mut pause = PAUSE.0;
        loop {
            if let Err(error) = self.discover().await {
                return error;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(PAUSE.1);
        }
    }
}
