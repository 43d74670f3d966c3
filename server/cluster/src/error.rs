//! Why a node cannot start or join.

use larder_base::topology::HostPort;
use larder_metadata::{DataDirError, MetadataError};
use larder_persist::checkpoint::CheckpointError;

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
    NotOurCluster { at: String, reason: String },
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
    /// The files of Redis that a founding node has found cannot be loaded.
    #[error("{0}")]
    FirstLoad(String),
    /// The node's certificate does not allow for the TLS that is required between nodes.
    #[error("{0}")]
    Tls(String),
    /// The system gives no random numbers.
    #[error("no random numbers: {0}")]
    Random(std::io::Error),
}

/// Advice for an operator whose checkpoint cannot be read.
pub(crate) fn advice(error: &CheckpointError) -> &'static str {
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
