//! A real cluster node: a [`Member`] with its metadata replica, its peer links, and the operations that operators and
//! clients request.
//!
//! ```text
//! peers --frames--> dispatcher --GROUP, ORDER, CLOCK, LEADERS--> Member
//!                     |----METADATA----------------------> metadata group
//!                     |----FORWARD, WAIT-----------------> dispatch (ForwardServer)
//!                     |----MESSAGES----------------------> the cluster bus (rpc::bus)
//!                     \----CONTROL-----------------------> ClusterNode
//! ```

pub mod admin;
pub mod checkpointer;
pub(crate) mod dispatcher;
pub mod link_security;
pub mod polling;
mod protection;
pub(crate) mod readiness;
pub(crate) mod rotation;
pub(crate) mod shutdown;
mod startup;
pub mod startup_load;

use crate::member::Member;
use crate::membership::identity::DataDir;
use crate::membership::startup_status::Waiting;
use crate::replicas::cut::OpenAll;
use crate::replicas::manager::ReplicaManager;
use crate::routing::routes::Routes;
use crate::rpc::addresses::MemberAddresses;
use crate::rpc::control::{ControlReply, ControlRequest};
use crate::rpc::own_address::Listening;
use crate::rpc::service;
use crate::stats::AllStats;
use bytes::Bytes;
use checkpointer::Checkpointer;
use futures::future::BoxFuture;
use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use larder_keyspace::compression::CompressionMode;
use larder_metadata::{ClusterId, MetadataGroup, MetadataState, PeerRpc};
use larder_peer::{Answers, ClusterSecret, Path, PeerTls, Peers, Request, Urgency, transfer_time};
use larder_persist::wal::SyncMode;
use larder_replication::partition::MemoryBudget;
use larder_replication::raft::{GroupCall, GroupRpc, Lane, PeerUnreachable};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;

/// Prepares the data directory of a node that is about to found a cluster. The error says why it must not.
pub type BeforeFounding = Box<dyn FnOnce() -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

pub struct ClusterConfig {
    /// The data directory, locked.
    pub data_dir: DataDir,
    /// Advertised address for clients that know nothing of clusters.
    pub client: HostPort,
    /// Advertised address for cluster clients (MOVED).
    pub cluster: HostPort,
    pub peer: HostPort,
    /// Where the node listens, and which of the three addresses are only guesses.
    pub listening: Listening,
    /// Client or peer addresses of nodes whose cluster this one joins if it has none yet.
    pub join: Vec<HostPort>,
    /// Number of partitions, if this node founds a cluster.
    pub partitions: u16,
    /// Replicas of each partition, if this node founds a cluster.
    pub replicas: u8,
    /// Bytes of memory that the node offers: its weight in placement.
    pub weight: u64,
    pub zone: Option<String>,
    pub secret: ClusterSecret,
    /// For the secrets that can be replaced while the node runs.
    pub settings: Arc<larder_config::Settings>,
    /// Cluster-wide settings, if this node founds a cluster.
    pub initial_settings: larder_config::Values,
    pub before_founding: Option<BeforeFounding>,
    /// The sync mode of the write-ahead log; `None` if there is no WAL.
    pub log: Option<SyncMode>,
    /// Memory of the machine; 0 if that is not known.
    pub machine_bytes: u64,
    /// `maxmemory` and `compression`, for loading the stored items.
    pub limit_bytes: u64,
    pub compression: CompressionMode,
    pub tls: PeerTls,
    /// The startup status that clients and operators see until the node has joined its cluster.
    pub waiting: Arc<Waiting>,
    /// The runtimes of the cores. The metadata group lives on the first.
    pub cores: Vec<Handle>,
}

/// Runs the commands that other nodes forward.
pub trait ForwardServer: Send + Sync + 'static {
    /// Answers a request of the service WAIT.
    fn serve(&self, from: NodeNo, request: Bytes) -> BoxFuture<'static, Bytes>;

    /// Answers requests of the service FORWARD that have arrived together.
    fn serve_group(&self, from: NodeNo, requests: &mut dyn Iterator<Item = Request>, answers: &mut Answers);

    fn checkpointer(&self) -> &Arc<Checkpointer>;

    /// Calls `open` while a transaction barrier holds in all partitions. Returns whether it has held throughout.
    fn with_barrier(&self, open: OpenAll) -> BoxFuture<'_, bool>;

    /// Called when the link to a node is lost: forgets what that node's connections watch.
    fn link_lost(&self, node: NodeNo);
}

pub struct ClusterNode {
    /// The part that is shared with simulated nodes.
    pub(crate) member: Arc<Member>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) metadata: MetadataGroup,
    pub(crate) cluster: ClusterId,
    pub(crate) forward: OnceLock<Arc<dyn ForwardServer>>,
    /// Called when the node is asked to join another cluster. The application decides how: it restarts the node.
    pub(crate) rejoin: OnceLock<Box<dyn Fn(HostPort) + Send + Sync>>,
    pub(crate) stopping: AtomicBool,
    /// The addresses of the other members.
    pub(crate) addresses: Arc<MemberAddresses>,
    /// Whether the node has joined the cluster since it started and has not been ready yet.
    pub(crate) is_new: AtomicBool,
    /// Whether the node has been ready since it started.
    pub(crate) was_ready: AtomicBool,
    pub(crate) data_dir: PathBuf,
    pub(crate) has_older_files: bool,
    /// The metadata revision whose settings, users and libraries this node has applied.
    pub(crate) in_force: tokio::sync::watch::Sender<u64>,
}

/// Carries the messages of the metadata group.
pub(crate) struct MetadataLink(pub Arc<Peers>);

impl PeerRpc for MetadataLink {
    fn call(&self, to: NodeNo, body: Bytes, timeout: Duration) -> BoxFuture<'static, Result<Bytes, PeerUnreachable>> {
        let peers = Arc::clone(&self.0);
        Box::pin(async move {
            let answer = peers.call(to, service::METADATA, body, timeout).await;
            answer.map_err(|error| PeerUnreachable(format!("node {to} does not answer: {error}")))
        })
    }
}

/// Carries the messages of the partitions' Raft groups.
pub(crate) struct GroupLink(pub Arc<Peers>);

impl GroupLink {
    /// Sends a request at once. `ahead` is the bytes of earlier requests that it may have to wait for.
    fn send(&self, to: NodeNo, body: &Bytes, urgency: Urgency, ahead: usize, timeout: Duration) -> GroupCall {
        let timeout = timeout + transfer_time(ahead + body.len());
        let connection = self.0.connection(to, Path::OwnCore);
        let call = connection.and_then(|connection| connection.call(service::GROUP, body, urgency, timeout));
        Box::pin(async move { async { call?.await }.await.map_err(|error| PeerUnreachable(error.to_string())) })
    }
}

impl GroupRpc for GroupLink {
    fn call(&self, to: NodeNo, body: Bytes, timeout: Duration) -> GroupCall {
        self.send(to, &body, Urgency::Now, 0, timeout)
    }

    fn call_batched(&self, to: NodeNo, body: Bytes, timeout: Duration) -> GroupCall {
        self.send(to, &body, Urgency::Batched, 0, timeout)
    }

    fn call_in_order(&self, to: NodeNo, lane: Lane, body: Bytes, timeout: Duration) -> GroupCall {
        self.send(to, &body, Urgency::InOrder(lane.partition.0), lane.unanswered_bytes, timeout)
    }
}

impl ClusterNode {
    pub fn member(&self) -> &Member {
        &self.member
    }

    pub fn routes(&self) -> &Arc<Routes> {
        &self.member.routes
    }

    pub fn replicas(&self) -> &Arc<ReplicaManager> {
        &self.member.replicas
    }

    /// The sum of the last applied log indexes of this node's replicas.
    pub fn log_position(&self) -> u64 {
        self.routes().partitions().iter().filter_map(|partition| partition.last_applied()).map(|id| id.index).sum()
    }

    pub fn budget(&self) -> &Arc<MemoryBudget> {
        &self.member.budget
    }

    pub fn follower_reads(&self) -> &larder_replication::raft::FollowerReads {
        self.member.replicas.follower_reads()
    }

    pub fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// The local metadata state.
    pub fn state(&self) -> Arc<MetadataState> {
        self.metadata.state()
    }

    pub fn no(&self) -> NodeNo {
        self.member.me.node
    }

    /// Sets the handler of forwarded commands.
    pub fn set_forward_server(&self, server: Arc<dyn ForwardServer>) {
        let _ = self.forward.set(server);
    }

    /// Sets the function that restarts this node as a member of the cluster at a peer address.
    pub fn set_rejoin(&self, rejoin: Box<dyn Fn(HostPort) + Send + Sync>) {
        let _ = self.rejoin.set(rejoin);
    }

    /// Whether a peer is connected and responsive.
    pub fn is_responsive(&self, no: NodeNo) -> bool {
        self.member.is_responsive(no)
    }

    /// The latest stats of all nodes that answer.
    pub fn all_stats(&self) -> AllStats {
        self.member.all_stats()
    }

    /// Whether no other node belongs to the cluster.
    pub fn is_alone(&self) -> bool {
        self.state().is_alone(self.no())
    }

    /// Sends a request to another member. `None` if it does not answer.
    pub(crate) async fn ask(&self, no: NodeNo, request: &ControlRequest, timeout: Duration) -> Option<ControlReply> {
        let body = serde_json::to_vec(request).ok()?;
        let answer = self.peers.call(no, service::CONTROL, body.into(), timeout).await.ok()?;
        serde_json::from_slice(&answer).ok()
    }

    /// Stops the groups and the metadata group. The process ends after this.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.member.stop_replicas().await;
            self.member.messages.stop().await;
            if let Err(error) = self.metadata.shutdown().await {
                tracing::warn!(%error, "the metadata group did not shut down cleanly");
            }
        })
    }

    /// Fetches the stats of the other nodes.
    pub async fn poll_stats(&self) {
        let state = self.metadata.state();
        let others = polling::ask(self, &state).await;
        self.member.others.lock().clone_from(&others);
        link_security::update_record(self, &state, &others).await;
    }
}
