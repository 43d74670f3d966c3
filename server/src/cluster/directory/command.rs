//! The directory's commands and their results.
//!
//! A proposer that does not learn the result proposes again. So every command changes nothing when it is applied a second time:
//! it names the state that it sets, or the state that it expects.

use super::settings::{Declaration, Edits};
use super::state::{ClusterId, MembershipId, Settings};
use crate::ids::{CopyId, Incarnation, NodeName, NodeNo};
use crate::layout::{KeyOrder, Layout};
use crate::level::Level;
use crate::libraries::{Libraries, LibrariesChange};
use crate::topology::{HostPort, NodeState};
use crate::users::{Users, UsersChange};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DirectoryCommand {
    /// Creates the cluster. This is always the first command.
    CreateCluster { id: ClusterId, settings: Settings },
    /// Registers a start of a node: of a new one, or a later incarnation of a known one.
    RegisterNode(Registration),
    /// Moves a node on in its life cycle.
    SetNodeState { no: NodeNo, state: NodeState },
    /// Drains a node that is out of reach, since another node at its address takes its place.
    ReplaceNode {
        /// The node that is out of reach.
        no: NodeNo,
        /// The node that came later to the same address.
        by: NodeNo,
    },
    /// Records that a node has been out of reach for so long that others get its copies, or that it is back.
    SetAway {
        no: NodeNo,
        /// The incarnation that this was found out of.
        incarnation: Incarnation,
        away: bool,
    },
    /// Sets settings that all nodes share.
    ShareSettings {
        settings: BTreeMap<String, String>,
        /// Only those that were never set: the values that a node was started with.
        only_new: bool,
    },
    /// Records the cluster-wide settings in the file and flags of a node.
    DeclareSettings { node: CopyId, declaration: Declaration, edits: Edits },
    /// Deletes the record of a node that has left.
    ForgetNode { no: NodeNo },
    /// Sets which nodes should hold which partitions.
    SetTarget {
        /// The `target_epoch` that this was computed from.
        expected: u64,
        /// The nodes, by partition.
        targets: Vec<Vec<NodeNo>>,
    },
    /// Records a change of a partition's voters before its group is ordered to make it.
    PlanVoters {
        partition: u16,
        generation: u32,
        /// The settled membership that the change starts from.
        expected: MembershipId,
        /// The new voters.
        voters: Vec<CopyId>,
    },
    /// Records the membership that a partition's leader has reported. It is committed with no change under way, and the leader
    /// has committed an entry of its own term.
    SettlePartition {
        partition: u16,
        generation: u32,
        /// The log id of the membership.
        membership: MembershipId,
        voters: Vec<CopyId>,
    },
    /// Begins a partition's group anew, after it has lost the quorum of its voters, or of the voters that it was changing to.
    StartGeneration {
        partition: u16,
        /// The new generation: the last one plus 1.
        generation: u32,
        /// The living copy with the highest last log id; `None` if no copy is alive.
        survivor: Option<CopyId>,
        /// Whether every living copy was asked and none has the planned membership in its log. Only earlier versions set this,
        /// which sealed no copies. Their logs can still be read.
        #[serde(default)]
        planned_unseen: bool,
        /// The copies that were sealed and take no part in the old generation any more: none, or every living one.
        #[serde(default)]
        sealed: Vec<CopyId>,
        /// Copies that may be alive but are not waited for: they are out of reach, and the majority beside them is dead.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        abandoned: Vec<CopyId>,
        /// Whether all copies were stopped in order, and each has saved its items at its end: then nothing is lost.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        saved: bool,
        /// The nodes of the sealed copies, with the incarnations in which they were sealed.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        starts: Vec<CopyId>,
        /// Whether a living copy has entries that the generation cannot begin with.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        lossy: bool,
    },
    /// Asks for the stop permit: a node wants to stop.
    AcquireStop {
        /// The node and its incarnation.
        copy: CopyId,
        /// Nodes whose copies cannot be relied on now: they are out of reach or behind.
        unavailable: BTreeSet<NodeNo>,
    },
    /// Returns the stop permit: the node that had it is back with all its copies.
    ReleaseStop {
        no: NodeNo,
        /// The incarnation that had the permit, since the next one may have it by now, too. Earlier versions did not send this.
        #[serde(default)]
        incarnation: Option<Incarnation>,
    },
    /// Changes those settings that may be changed.
    ChangeSettings {
        /// Number of copies of each partition.
        replicas: u8,
    },
    /// Raises the cluster's level. From then on what needs this level is used.
    RaiseLevel { to: Level },
    /// Changes where keys are.
    Keys(KeyOrder),
    /// Sets the libraries of functions. Those of the version before must be in force.
    SetLibraries(Libraries),
    /// Changes some libraries. Those of the version before must be in force.
    ChangeLibraries(LibrariesChange),
    /// Sets the users. Those of the version before must be in force.
    SetUsers(Users),
    /// Changes some users. Those of the version before must be in force.
    ChangeUsers(UsersChange),
    /// Gives new ids to copies of a node that have ended for good: the node gave them up and should hold their partitions again,
    /// or a fault has ended them.
    RenewCopies {
        /// The next number of the node's sequence, which is on its disk already. The new copies' ids contain it.
        number: Incarnation,
        /// The copies that have ended, with their partitions.
        over: Vec<(u16, CopyId)>,
        /// Those of these partitions whose replicas have lost their state, so that nothing is gained by keeping their ids.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        lost: Vec<u16>,
    },
    /// Records that the replicas which have kept their ids over this start of a node have caught up.
    Resumed { no: NodeNo, incarnation: Incarnation },
}

/// What a node reports about itself when it starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The cluster that the node takes itself for a member of.
    pub cluster: Option<ClusterId>,
    pub name: NodeName,
    pub incarnation: Incarnation,
    /// A random number that identifies the process.
    pub token: u64,
    /// Advertised client address.
    pub client: HostPort,
    /// Advertised cluster address.
    pub cluster_address: HostPort,
    /// Advertised peer address.
    pub peer: HostPort,
    /// Bytes of memory that the node offers.
    pub weight: u64,
    pub zone: Option<String>,
    pub version: String,
    /// The tokens of earlier starts after which the node's disk has the whole state of its replicas. If the last registered start is
    /// among them, these keep their ids. It has no effect below [`Level::RESUMED_REPLICAS`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resumes: Vec<u64>,
}

/// The result of a command: it took effect, or it was refused.
pub type DirectoryResponse = Result<Applied, Refused>;

/// The command took effect, now or earlier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    Done,
    /// The [revision](super::DirectoryState::revision) that has the change.
    Revision(u64),
    Registered {
        no: NodeNo,
    },
    TargetSet {
        /// The new `target_epoch`.
        epoch: u64,
    },
    /// The layout that the partitions are to be brought to.
    Arranging(Layout),
    GenerationStarted {
        /// Whether acknowledged writes may be missing in the new generation.
        loss_possible: bool,
    },
}

/// Why a command was refused. A refused command changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Refused {
    #[error("this is another cluster")]
    AnotherCluster,
    #[error("no cluster has been created here")]
    NoCluster,
    #[error("{0} is out of range")]
    BadSetting(String),
    #[error(
        "incarnation {found} of the node is not above {known}, the last one known: its data directory was copied or restored; empty it to join as a new node"
    )]
    StaleIncarnation {
        /// The registered incarnation.
        found: u32,
        /// The highest incarnation known so far.
        known: u32,
    },
    #[error("this node has left the cluster or was removed from it: empty its data directory to join as a new node")]
    NotMember,
    /// A node can replace another one only if it came later to the same address.
    #[error("node {by} is not at the address of node {no}")]
    NotInPlace {
        /// The node to be replaced.
        no: NodeNo,
        /// The node that should take its place.
        by: NodeNo,
    },
    #[error("the cluster has {0} nodes, which is the most")]
    TooManyNodes(usize),
    #[error("there is no node {0}")]
    UnknownNode(NodeNo),
    #[error("node {no} is {from:?} and cannot become {to:?}")]
    BadTransition { no: NodeNo, from: NodeState, to: NodeState },
    #[error("there are too few other nodes for the copies of node {0}")]
    TooFewNodes(NodeNo),
    /// The node cannot leave while it holds copies or should hold some.
    #[error("node {0} still holds copies")]
    HoldsCopies(NodeNo),
    /// The command was based on an outdated state.
    #[error("the directory has changed since: expected {expected}, is {actual}")]
    Stale { expected: String, actual: String },
    #[error("there is no partition {0}")]
    UnknownPartition(u16),
    /// A list of targets or voters is invalid.
    #[error("partition {partition}: {reason}")]
    BadCopies { partition: u16, reason: String },
    /// Keys can only be joined or spread where all partitions are on the same nodes.
    #[error(
        "the partitions are not on the same nodes. Keys can be together on as many nodes as there are copies (replicas)"
    )]
    #[serde(rename = "KeysApart")]
    KeysSpread,
    /// The libraries or users are not those of the next version.
    #[error("others have changed this meanwhile")]
    Outdated,
    #[error("keys stay spread until an operator says otherwise")]
    KeysStaySpread,
    /// The partition's group can still decide by itself.
    #[error("partition {0} has not lost its quorum")]
    QuorumLives(u16),
    #[error("node {0} has the stop permit")]
    StopPermitHeld(NodeNo),
    #[error("partition {0} would lose its majority")]
    NoMajorityWithout(u16),
    #[error("node {0} does not vote everywhere again")]
    NotSettled(NodeNo),
    /// A node of the cluster runs a program that does not know the new level.
    #[error("node {no} runs Larder {version}, which does not know level {level}: upgrade it first")]
    NodeTooOld { no: NodeNo, version: String, level: Level },
    /// A node wants to join or come back, but its program does not know the cluster's level.
    #[error(
        "the cluster has finished its upgrade to level {level}, which Larder {version} does not know: start a later version"
    )]
    ProgramTooOld { version: String, level: Level },
}

impl DirectoryCommand {
    /// The lowest level at which this command may be proposed.
    fn level(&self) -> Level {
        match self {
            Self::RaiseLevel { to } => *to,
            Self::Resumed { .. } => Level::RESUMED_REPLICAS,
            Self::RenewCopies { lost, .. } if !lost.is_empty() => Level::RESUMED_REPLICAS,
            Self::StartGeneration { starts, lossy, .. } if !starts.is_empty() || *lossy => Level::RESUMED_REPLICAS,
            Self::RenewCopies { .. } => Level::RENEWED_COPIES,
            Self::ReplaceNode { .. } => Level::REPLACED_NODES,
            Self::Keys(_) => Level::JOINED_KEYS,
            Self::SetLibraries(_) => Level::LIBRARIES,
            Self::ChangeLibraries(_) => Level::LIBRARY_CHANGES,
            Self::SetUsers(_) => Level::USERS,
            Self::ChangeUsers(_) => Level::ACCESS_CHANGES,
            Self::SetAway { .. } => Level::REPAIRS,
            Self::DeclareSettings { .. } => Level::CLUSTER_SETTINGS,
            Self::ShareSettings { .. } => Level::SHARED_SETTINGS,
            Self::StartGeneration { abandoned, .. } if !abandoned.is_empty() => Level::ABANDONED_COPIES,
            Self::StartGeneration { saved: true, .. } => Level::SAVED_ITEMS,
            _ => Level::FIRST,
        }
    }

    /// Encodes the command: one byte for the level that it needs, then JSON.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![self.level().0];
        serde_json::to_writer(&mut bytes, self).expect("a command is numbers and texts, which JSON can write");
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        let Some((&level, json)) = bytes.split_first() else { return Err("empty directory command".to_owned()) };
        if !(Level::FIRST..=Level::NEWEST).contains(&Level(level)) {
            return Err(format!(
                "a directory command of level {level}, this program knows levels up to {}: start a later version of Larder",
                Level::NEWEST
            ));
        }
        serde_json::from_slice(json).map_err(|error| error.to_string())
    }
}
