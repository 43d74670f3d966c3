//! A real cluster node: a [`Member`] with its metadata replica, its peer links, and the operations that operators and
//! clients request.
//!
//! ```text
//! peers --frames--> dispatcher --GROUP, ORDER, CLOCK, LEADERS--> Member
//!                     |----METADATA----------------------> metadata group
//!                     |----FORWARD, COMBINED, WAIT-------> dispatch (ForwardServer)
//!                     |----MESSAGES----------------------> the cluster bus (rpc::bus)
//!                     \----CONTROL-----------------------> ClusterNode
//! ```

use super::member::Member;
use crate::health::stats::AllStats;
use crate::membership::addresses::MemberAddresses;
use crate::membership::identity::DataDir;
use crate::membership::own_address::Listening;
use crate::membership::startup_status::Waiting;
use crate::persistence::checkpointer::Checkpointer;
use crate::persistence::cut::OpenAll;
use crate::replicas::manager::ReplicaManager;
use crate::routing::routes::{Forward, Routes};
use crate::rpc::control::{ControlReply, ControlRequest};
use crate::rpc::service;
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use larder_keyspace::compression::CompressionMode;
use larder_metadata::DataDirError;
use larder_metadata::{ClusterId, MetadataError, MetadataGroup, MetadataState, PeerRpc};
use larder_peer::{ClusterSecret, PeerCertificates, Peers};
use larder_persist::checkpoint::CheckpointError;
use larder_persist::wal::SyncMode;
use larder_replication::partition::{MemoryBudget, SubBatchOutcome};
use larder_replication::raft::{GroupRpc, Lane, PeerUnreachable};
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;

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
    /// The sync mode of the write-ahead log; `None` if there is no WAL.
    pub log: Option<SyncMode>,
    /// Memory of the machine; 0 if that is not known.
    pub machine_bytes: u64,
    /// `maxmemory` and `compression`, for loading the stored items.
    pub limit_bytes: u64,
    pub compression: CompressionMode,
    /// For links over TLS.
    pub certificates: Option<PeerCertificates>,
    /// The startup status that clients and operators see until the node has joined its cluster.
    pub waiting: Arc<Waiting>,
    /// The runtimes of the cores that groups live on. Links and the metadata group live on the first.
    pub cores: Vec<Handle>,
}

/// Advice for an operator whose checkpoint cannot be read.
fn advice(error: &CheckpointError) -> &'static str {
    match error {
        CheckpointError::Damaged { .. } | CheckpointError::Later { .. } => {
            ". Put an intact copy in its place, or move the file away to start without its contents; `larder \
             restore` then loads a file of `larder backup`"
        }
        CheckpointError::Io { .. }
        | CheckpointError::NoSpace { .. }
        | CheckpointError::Missing { .. }
        | CheckpointError::Newer { .. }
        | CheckpointError::Superseded => "",
    }
}

/// The two reasons for which a node has no peer port, and their remedies.
pub(crate) const RUNS_ALONE: &str = "this node runs alone, since its peer port is closed. That is so if it listens beyond \
    loopback without a cluster secret (restart it with LARDER_CLUSTER_SECRET or cluster-secret-file), and with port 0 and \
    unixsocket (set port)";

/// Why a node cannot start or join a cluster.
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    MetadataGroup(#[from] MetadataError),
    #[error("the cluster refuses this node: {0}")]
    Refused(String),
    /// The node at an address that this one was given belongs to another cluster, or is no Larder node.
    #[error("{at} cannot be joined: {reason}")]
    NotOurCluster { at: HostPort, reason: String },
    /// The other members could not reach the address that this node advertises.
    #[error("{0}")]
    Unreachable(String),
    /// Another process runs with the same identity.
    #[error(
        "this data directory is a copy: {at} is the peer address of a running node with the same identity. Empty the data \
         directory to join as a new node; to move the node here, stop the other one first"
    )]
    ClonedDataDir {
        /// The peer address of that process.
        at: HostPort,
    },
    /// The node has no peer port, but its cluster has other members.
    #[error("this data directory belongs to a cluster of several nodes, but {RUNS_ALONE}")]
    NoPeerPort,
    /// The checkpoint or WAL cannot be read. A node that holds the only replicas does not start without them.
    #[error("{0}{advice}", advice = advice(.0))]
    Saved(#[from] CheckpointError),
    /// The system gives no random numbers.
    #[error("no random numbers: {0}")]
    Random(std::io::Error),
}

/// Runs the commands that other nodes forward.
pub trait ForwardServer: Send + Sync + 'static {
    /// Executes a sub-batch on this node's replica.
    fn serve(&self, from: NodeNo, request: Forward) -> BoxFuture<'static, SubBatchOutcome>;

    /// Executes several sub-batches of one message. Returns their outcomes in the same order.
    fn serve_combined(&self, from: NodeNo, requests: Vec<Forward>) -> BoxFuture<'static, Vec<SubBatchOutcome>>;

    fn checkpointer(&self) -> &Arc<Checkpointer>;

    /// Calls `open` while a transaction barrier holds in all partitions. Returns whether it has held throughout.
    fn with_barrier(&self, open: OpenAll) -> BoxFuture<'_, bool>;

    /// Called when the link to a node is lost: forgets what that node's connections watch.
    fn link_lost(&self, node: NodeNo);
}

pub struct ClusterNode {
    /// The part that is shared with simulated nodes.
    pub(super) member: Arc<Member>,
    pub(super) peers: Arc<Peers>,
    pub(super) metadata: MetadataGroup,
    pub(super) cluster: ClusterId,
    pub(super) forward: OnceLock<Arc<dyn ForwardServer>>,
    /// Called when the node is asked to join another cluster. The application decides how: it restarts the node.
    pub(super) rejoin: OnceLock<Box<dyn Fn(HostPort) + Send + Sync>>,
    pub(super) stopping: AtomicBool,
    /// The addresses of the other members.
    pub(super) addresses: Arc<MemberAddresses>,
    /// Whether the node has joined the cluster since it started and has not been ready yet.
    pub(super) is_new: AtomicBool,
    /// Whether the node has been ready since it started.
    pub(super) was_ready: AtomicBool,
    pub(super) data_dir: PathBuf,
    pub(super) has_older_files: bool,
    /// The metadata revision whose settings, users and libraries this node has applied.
    pub(super) in_force: tokio::sync::watch::Sender<u64>,
}

/// Carries the messages of the metadata group.
pub(super) struct MetadataLink(pub Arc<Peers>);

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
pub(super) struct GroupLink(pub Arc<Peers>);

impl GroupRpc for GroupLink {
    fn call(&self, to: NodeNo, body: Bytes, timeout: Duration) -> BoxFuture<'static, Result<Bytes, PeerUnreachable>> {
        let peers = Arc::clone(&self.0);
        Box::pin(async move {
            let answer = peers.call(to, service::GROUP, body, timeout).await;
            answer.map_err(|error| PeerUnreachable(error.to_string()))
        })
    }

    fn call_batched(
        &self,
        to: NodeNo,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerUnreachable>> {
        let peers = Arc::clone(&self.0);
        Box::pin(async move {
            let answer = peers.call_batched(to, service::GROUP, body, timeout).await;
            answer.map_err(|error| PeerUnreachable(error.to_string()))
        })
    }

    fn call_in_order(
        &self,
        to: NodeNo,
        lane: Lane,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Bytes, PeerUnreachable>> {
        let peers = Arc::clone(&self.0);
        Box::pin(async move {
            let lane = (lane.partition.0, lane.unanswered_bytes);
            let answer = peers.call_in_order(to, service::GROUP, lane, body, timeout).await;
            answer.map_err(|error| PeerUnreachable(error.to_string()))
        })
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
    pub(super) async fn ask(&self, no: NodeNo, request: &ControlRequest, timeout: Duration) -> Option<ControlReply> {
        let body = serde_json::to_vec(request).ok()?;
        let answer = self.peers.call(no, service::CONTROL, body.into(), timeout).await.ok()?;
        serde_json::from_slice(&answer).ok()
    }

    /// Stops the groups and the metadata group. The process ends after this.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.member.stop_replicas().await;
            if let Err(error) = self.metadata.shutdown().await {
                tracing::warn!(%error, "the metadata group did not shut down cleanly");
            }
        })
    }
}
