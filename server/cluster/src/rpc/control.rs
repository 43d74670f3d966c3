//! Messages of the control service, the only service that also answers non-members, for instance to let them join.
//!
//! Renamed requests keep their old names on the wire, for compatibility between versions.

use super::addresses::MemberAddress;
use crate::stats::PeerStats;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::topology::HostPort;
use larder_metadata::{ClusterId, Generation, Registration, Settings};
use larder_replication::partition::check::{ReplicaDigest, ScanProgress};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlRequest {
    /// Registers a new node, or a new incarnation of a known one.
    Register(Registration),
    /// Asks whether the node holds data, and which cluster it belongs to.
    Describe,
    /// Asks for the last metadata log entry that node `no` has acknowledged to the receiver.
    #[serde(rename = "Recall")]
    LastAcknowledged { no: NodeNo },
    /// Asks the receiver to join the cluster of the node at this peer address: the other half of CLUSTER MEET.
    Join(HostPort),
    /// Announces a restarted member's current address, and asks for the addresses of all other members. The handshake
    /// identifies the sender except for its node number, which the request carries.
    #[serde(rename = "Back")]
    Returned(MemberAddress),
    /// Asks a member to write a checkpoint. With `wait`, the reply comes when it is complete.
    Save { wait: bool },
    /// A step of a coordinated checkpoint.
    Checkpoint(CheckpointStep),
    /// Asks a member for its stats. Known from [`Level::REPAIRS`](larder_base::feature_level::FeatureLevel::REPAIRS)
    /// on.
    #[serde(rename = "Figures")]
    PeerStats,
    /// Asks a member to reply once it has applied this metadata revision.
    AwaitRevision(u64),
    /// Asks a member to confirm that it evicts nothing that this revision protects.
    AwaitProtection(u64),
    /// Asks a member whether it is shutting down.
    #[serde(rename = "DoYouStop")]
    IsStopping,
    /// Asks whether the receiver, too, has no cluster yet. Version 0.5 sends it in place of `Introduce`.
    #[serde(rename = "HaveYouNone")]
    HasNoCluster,
    /// A step of the comparison of a partition's replicas.
    Check(PartitionId, CheckStep),
    /// Asks which credentials of clients the node accepts, apart from those of users.
    ClientCredentials,
    /// Asks a node without a cluster whether it is the first of its list, and gives it the sender's peer address.
    Introduce(HostPort),
    /// Tells the receiver that its address is that of a member of the sender's cluster.
    Claim(AddressClaim),
}

/// See [`ControlRequest::Claim`]. All addresses are peer addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressClaim {
    /// The address to which the claim was sent.
    pub address: HostPort,
    pub claimant: HostPort,
    /// The other members of the claimant's cluster; empty as long as the claimant has not registered its start.
    pub others: Vec<HostPort>,
}

/// A valid value of one of [`larder_config::Secret::OF_CLIENTS`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientCredential {
    pub name: String,
    pub value: Vec<u8>,
    /// The time since it was replaced; 0 if it is in use.
    pub age_ms: u64,
}

/// A barrier is named by the id of its transaction. A checkpoint is urgent if a client has asked for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckpointStep {
    /// Asks whether the node could open a cut.
    Probe { is_urgent: bool },
    /// Opens the node's cut.
    Open { barrier: [u8; 20] },
    /// Closes it, since the barrier or another node has failed.
    Close { barrier: [u8; 20] },
    /// Writes it. With `wait`, the reply comes when the checkpoint is complete.
    Write { barrier: [u8; 20], is_urgent: bool, wait: bool },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlReply {
    /// The node is a member now.
    Registered { cluster: ClusterId, no: NodeNo, settings: Settings },
    /// Answers `Describe`.
    Description {
        cluster: ClusterId,
        /// Number of nodes in that cluster.
        nodes: usize,
        has_data: bool,
        /// The generation of the metadata group that the node follows.
        #[serde(default)]
        generation: Generation,
        /// Term and index of the last entry in the node's metadata log.
        #[serde(default)]
        last_log: (u64, u64),
        /// The other nodes that it reaches.
        #[serde(default)]
        #[serde(rename = "hears")]
        reachable: BTreeSet<NodeNo>,
    },
    /// Answers `LastAcknowledged`.
    #[serde(rename = "Recalled")]
    LastAcknowledged {
        /// Index of the last committed metadata log entry that the node has acknowledged; 0 if unknown.
        confirmed: u64,
    },
    /// Answers `Returned`: the addresses of all members that the node knows.
    Members {
        places: Vec<MemberAddress>,
        /// The other nodes that it reaches.
        #[serde(rename = "hears")]
        reachable: BTreeSet<NodeNo>,
    },
    /// Answers `Returned` if the member already runs at another address: its data directory was cloned.
    Running { at: HostPort },
    /// Answers `Returned` if that node has left the cluster or was removed from it.
    Gone(String),
    /// Answers `Introduce` and `HasNoCluster`: the node has no cluster.
    None {
        /// Whether the node is the first in its own list of nodes to join.
        is_first: bool,
    },
    /// Answers `PeerStats`.
    #[serde(rename = "Figures")]
    PeerStats(Box<PeerStats>),
    /// Answers [`CheckpointStep::Probe`].
    CheckpointState {
        /// Whether it is writing a checkpoint, or has the cut for one.
        is_saving: bool,
        /// Whether a snapshot reader is in use.
        is_busy: bool,
        /// Whether the node has coordinated a distributed transaction since its start.
        has_transacted: bool,
    },
    /// Answers `Check`.
    Checked(CheckAnswer),
    /// Answers `ClientCredentials`.
    ClientCredentials(Vec<ClientCredential>),
    /// The request was accepted.
    Accepted,
    /// Permanent failure: do not retry.
    Refused(String),
    /// Temporary failure: retry later.
    Later(String),
}

/// A request about a replica of one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckStep {
    Scan { id: u64, begins: bool },
    Digest { id: u64, index: u64 },
    Distrust,
    IsQuarantined,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckAnswer {
    Scanned(ScanProgress),
    Digest(Option<ReplicaDigest>),
    Quarantined(bool),
}
