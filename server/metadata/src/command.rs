//! The commands of the metadata group, and their results.
//!
//! A proposer that does not learn the result retries. So every command is idempotent: it names the state that it sets,
//! or the state that it expects.

use super::settings::{Declaration, Edits};
use super::state::{ClusterId, MembershipId, Progress, Settings};
use super::{Affinity, FilesUpdate, LayoutPlan};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, NodeName, NodeNo, ReplicaId};
use larder_base::libraries::{Libraries, LibrariesChange};
use larder_base::map_epoch::{KeyOrder, PartitionMapEpoch};
use larder_base::search_catalog::{CatalogChange, CatalogError};
use larder_base::shards::Shards;
use larder_base::topology::{HostPort, NodeState};
use larder_base::users::{Users, UsersChange};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MetadataCommand {
    /// Creates the cluster. This is always the first command.
    CreateCluster { id: ClusterId, settings: Settings },
    /// Registers a start of a node: of a new one, or a later incarnation of a known one.
    RegisterNode(Registration),
    /// Sets a node's lifecycle state.
    SetNodeState { no: NodeNo, state: NodeState },
    /// Drains a node that is unreachable, since another node at its address takes its place.
    ReplaceNode {
        /// The node that is unreachable.
        no: NodeNo,
        /// The node that came later to the same address.
        by: NodeNo,
    },
    /// Records that a node has been unreachable for so long that its replicas are rebuilt on others, or that it is
    /// back.
    SetAway {
        no: NodeNo,
        /// The incarnation that the observation applies to.
        incarnation: Incarnation,
        away: bool,
    },
    /// Sets settings that all nodes share.
    #[serde(rename = "ShareSettings")]
    SetClusterSettings {
        settings: BTreeMap<String, String>,
        /// Set only those that have no value yet. Used for the values that a node was started with.
        only_new: bool,
    },
    /// Records the cluster-wide settings in the file and flags of a node.
    DeclareSettings { node: ReplicaId, declaration: Declaration, edits: Edits },
    /// Records the credentials in the files of a node, and changes the users accordingly.
    DeclareFiles { node: ReplicaId, update: Box<FilesUpdate> },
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
        voters: Vec<ReplicaId>,
    },
    /// Records the membership that a partition's leader has reported. It is committed with no change in progress, and
    /// the leader has committed an entry of its own term.
    SettlePartition {
        partition: u16,
        generation: u32,
        /// The log id of the membership.
        membership: MembershipId,
        voters: Vec<ReplicaId>,
    },
    /// Starts a new generation of a partition that has lost the quorum of its current or planned voters.
    StartGeneration {
        partition: u16,
        /// The new generation: the last one plus 1.
        generation: u32,
        /// The live replica with the highest last log id; `None` if no replica is alive.
        survivor: Option<ReplicaId>,
        /// Whether every live replica was asked and none has the planned membership in its log. Only set by earlier
        /// versions, which did not seal replicas; retained so that their logs can be read.
        #[serde(default)]
        planned_unseen: bool,
        /// The replicas that were sealed and take no part in the old generation any more: none, or every live one.
        #[serde(default)]
        sealed: Vec<ReplicaId>,
        /// Replicas that may be alive but are not waited for: they are unreachable, and the majority beside them is
        /// dead.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        abandoned: Vec<ReplicaId>,
        /// Whether all replicas shut down cleanly with a final checkpoint, so that nothing is lost.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        saved: bool,
        /// The nodes of the sealed replicas, with the incarnations in which they were sealed.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        starts: Vec<ReplicaId>,
        /// Whether a live replica has entries that the generation cannot begin with.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        lossy: bool,
        /// See [`PartitionRecord::sound_progress`](crate::PartitionRecord::sound_progress).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        sound_progress: Option<Progress>,
        /// Whether a loss in this partition may leave parts of distributed transactions.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        may_tear: bool,
    },
    /// Asks for the stop permit: a node wants to stop.
    AcquireStop {
        /// The node and its incarnation.
        #[serde(rename = "copy")]
        replica: ReplicaId,
        /// Nodes whose replicas cannot be relied on now: they are unreachable or behind.
        unavailable: BTreeSet<NodeNo>,
    },
    /// Returns the stop permit: the node that had it is back with all its replicas.
    ReleaseStop {
        no: NodeNo,
        /// The incarnation that had the permit, since the next one may have it by now, too. Earlier versions did not
        /// send this.
        #[serde(default)]
        incarnation: Option<Incarnation>,
    },
    /// Changes those settings that may be changed.
    ChangeSettings {
        /// Number of replicas of each partition.
        replicas: u8,
    },
    /// Raises the cluster's feature level, which enables the features that require it.
    RaiseLevel { to: FeatureLevel },
    /// Like `RaiseLevel`, and stores these earlier defaults for those of the settings that have no value, because the
    /// new ones would harm this cluster.
    RaiseLevelKeeping { to: FeatureLevel, defaults: BTreeMap<String, String> },
    /// Raises the feature level although absent members last ran a program that does not know it. They are refused
    /// until they are upgraded.
    ForceLevel { to: FeatureLevel },
    /// Merges, splits or co-locates keys.
    Keys(KeyOrder),
    /// Replaces the affinity rules. The previous version must be current.
    SetAffinity(Affinity),
    /// Replaces the plan. The previous version must be current.
    PlanLayout(LayoutPlan),
    /// Records that all keys are where this version of the plan wants them.
    LayoutReached(u64),
    /// Replaces the function libraries. The previous version must be current.
    SetLibraries(Libraries),
    /// Changes some libraries. The previous version must be current.
    ChangeLibraries(LibrariesChange),
    /// Changes the search indexes. A retry has the same `request`, which is otherwise unique.
    ChangeCatalog { request: u64, change: CatalogChange },
    /// Replaces the users. The previous version must be current.
    SetUsers(Users),
    /// Changes some users. The previous version must be current.
    ChangeUsers(UsersChange),
    /// Gives new ids to a node's replicas that have ended permanently: they have failed, or the node dropped them and
    /// is assigned their partitions again.
    #[serde(rename = "RenewCopies")]
    RenewReplicas {
        /// The next number of the node's sequence, which is on its disk already. The new replicas' ids contain it.
        number: Incarnation,
        /// The replicas that have ended, with their partitions.
        over: Vec<(u16, ReplicaId)>,
        /// Those of these partitions whose replicas have lost their state, so that nothing is gained by keeping their
        /// ids.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        lost: Vec<u16>,
    },
    /// Records that the replicas which kept their ids across this restart have caught up.
    Resumed { no: NodeNo, incarnation: Incarnation },
    /// Records that the replicas of this start of a node have stopped for good.
    Stopped { node: ReplicaId },
    /// Records that these partitions miss an invalidation. Fails unless all of them are still stopped.
    SkipInvalidation { partitions: Vec<u16> },
    /// Changes a node's lease, whose version must be `expected`.
    ChangeLease { no: NodeNo, expected: u64, change: super::LeaseChange },
    /// Records that an operator knows of the first `count` [losses](super::MetadataState::losses).
    AcknowledgeLosses { count: u64 },
    /// Advances the position of a mirror, unless it is below the one that the mirror has `seen`.
    AdvanceMirror { mirror: u64, seen: u64 },
    /// Sets [`MetadataState::requires_tls`](super::MetadataState::requires_tls), unless a node has joined after
    /// `last_node`.
    RecordTls { is_required: bool, last_node: NodeNo },
    /// Replaces the delayed `flush_all`, or cancels it.
    SetDelayedFlush(Option<super::DelayedFlush>),
    /// Records that it has run.
    EndDelayedFlush(super::DelayedFlush),
    /// Replaces the addresses that this incarnation of a node advertises.
    SetAddresses { node: ReplicaId, client: HostPort, cluster: HostPort, peer: HostPort },
    /// Cordons a node, or ends its cordon.
    SetCordoned { no: NodeNo, cordoned: bool },
    /// Replaces the address of the replica port that this incarnation of a node advertises.
    SetReplicaAddress { node: ReplicaId, address: Option<HostPort> },
    /// Replaces what cluster clients see. The previous version must be current.
    SetShards(Shards),
}

/// What a node reports about itself when it starts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The cluster that the node believes it is a member of.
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
    /// The tokens of earlier starts whose complete replica state is on the node's disk. If the last registered start is
    /// among them, the replicas keep their ids. Ignored below [`FeatureLevel::RESUMED_REPLICAS`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resumes: Vec<u64>,
}

/// The result of a command: it took effect, or it was refused.
pub type MetadataResponse = Result<Applied, Refused>;

/// The command took effect, now or earlier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Applied {
    Done,
    /// The [revision](super::MetadataState::revision) that has the change.
    Revision(u64),
    /// The new position of a mirror; 0 if it has not advanced.
    MirrorPosition(u64),
    Registered {
        no: NodeNo,
    },
    TargetSet {
        /// The new `target_epoch`.
        epoch: u64,
    },
    /// The partition map epoch that the partitions must reach.
    #[serde(rename = "Arranging")]
    MovingToEpoch(PartitionMapEpoch),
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
    #[error("{}", larder_base::topology::NOT_MEMBER)]
    NotMember,
    /// A node can replace another one only if it came later to the same address.
    #[error("node {by} is not at the address of node {no}")]
    NotInPlace {
        /// The node to be replaced.
        no: NodeNo,
        /// The node that should take its place.
        by: NodeNo,
    },
    #[error("the cluster has {0} nodes, which is the maximum")]
    TooManyNodes(usize),
    #[error("there is no node {0}")]
    UnknownNode(NodeNo),
    #[error("node {no} is {from:?} and cannot become {to:?}")]
    BadTransition { no: NodeNo, from: NodeState, to: NodeState },
    #[error("there are too few other nodes for the replicas of node {0}")]
    TooFewNodes(NodeNo),
    /// The node cannot leave while it holds replicas or should hold some.
    #[error("node {0} still holds replicas")]
    #[serde(rename = "HoldsCopies")]
    HoldsReplicas(NodeNo),
    /// The command was based on an outdated state.
    #[error("the metadata state has changed since: expected {expected}, is {actual}")]
    Stale { expected: String, actual: String },
    #[error("there is no partition {0}")]
    UnknownPartition(u16),
    /// A list of targets or voters is invalid.
    #[error("partition {partition}: {reason}")]
    #[serde(rename = "BadCopies")]
    BadReplicas { partition: u16, reason: String },
    /// The mode can change only while all partitions are on the same nodes.
    #[error("the partitions are not on the same nodes. Keys can be together on as many nodes as there are replicas")]
    #[serde(rename = "KeysApart")]
    KeysSpread,
    /// The libraries or users are not those of the next version.
    #[error("this was changed concurrently")]
    Outdated,
    /// The search indexes at this [revision](super::MetadataState::revision) do not allow the change.
    #[error("{reason}")]
    Catalog { reason: CatalogError, revision: u64 },
    #[error("keys stay spread until an operator says otherwise")]
    KeysStaySpread,
    #[error("notify-keyspace-stream needs single-partition mode; unset it first")]
    EventStream,
    #[error("keys are still migrating")]
    Migrating,
    #[error("keys do not migrate while on-partition-loss is miss")]
    FixedLayout,
    #[error("on-partition-loss miss needs {0}")]
    LossNeeds(String),
    #[error("there may be at most {0} affinity rules")]
    TooManyRules(usize),
    /// The partition's group still has a quorum.
    #[error("partition {0} has not lost its quorum")]
    QuorumLives(u16),
    #[error("node {0} has the stop permit")]
    StopPermitHeld(NodeNo),
    #[error("partition {0} would lose its majority")]
    NoMajorityWithout(u16),
    #[error("node {0} does not vote everywhere again")]
    NotSettled(NodeNo),
    /// A node of the cluster runs a program that does not know the new feature level.
    #[error("node {no} runs Larder {version}, which does not know level {level}: upgrade it first")]
    NodeTooOld { no: NodeNo, version: String, level: FeatureLevel },
    /// A node wants to join or come back, but its program does not know the cluster's feature level.
    #[error(
        "the cluster has finished its upgrade to level {level}, which Larder {version} does not know: start a later version"
    )]
    ProgramTooOld { version: String, level: FeatureLevel },
}

impl MetadataCommand {
    /// The lowest feature level at which this command may be proposed.
    fn level(&self) -> FeatureLevel {
        match self {
            Self::RaiseLevel { to } | Self::RaiseLevelKeeping { to, .. } => *to,
            // Proposed at a lower level, but only while no older program runs. One that finds it in the log stops.
            Self::ForceLevel { .. } => FeatureLevel::FORCED_LEVEL,
            Self::Stopped { .. } | Self::SkipInvalidation { .. } => FeatureLevel::SKIPPED_INVALIDATIONS,
            Self::SetDelayedFlush(_) | Self::EndDelayedFlush(_) => FeatureLevel::STRING_FLUSHES,
            Self::AcknowledgeLosses { .. } => FeatureLevel::ACKNOWLEDGED_LOSSES,
            Self::AdvanceMirror { .. } => FeatureLevel::MIRROR_POSITIONS,
            Self::RecordTls { .. } => FeatureLevel::RECORDED_TLS,
            Self::SetCordoned { .. } => FeatureLevel::AVOIDED_NODES,
            Self::SetReplicaAddress { .. } | Self::SetShards(_) => FeatureLevel::SHARDS,
            Self::SetAddresses { .. } => FeatureLevel::ADDRESS_CHANGES,
            Self::ChangeLease { .. } => FeatureLevel::NODE_LEASES,
            Self::Resumed { .. } => FeatureLevel::RESUMED_REPLICAS,
            Self::RenewReplicas { lost, .. } if !lost.is_empty() => FeatureLevel::RESUMED_REPLICAS,
            Self::StartGeneration { may_tear: true, .. } => FeatureLevel::PARTIAL_TRANSACTIONS,
            Self::StartGeneration { sound_progress: Some(_), .. } => FeatureLevel::SOUND_GENERATIONS,
            Self::StartGeneration { starts, lossy, .. } if !starts.is_empty() || *lossy => {
                FeatureLevel::RESUMED_REPLICAS
            }
            Self::RenewReplicas { .. } => FeatureLevel::RENEWED_REPLICAS,
            Self::ReplaceNode { .. } => FeatureLevel::REPLACED_NODES,
            Self::SetAffinity(_)
            | Self::PlanLayout(_)
            | Self::LayoutReached(_)
            | Self::Keys(KeyOrder::StayMerged(_)) => FeatureLevel::KEY_MAP,
            Self::Keys(_) => FeatureLevel::MERGED_KEYS,
            Self::SetLibraries(_) => FeatureLevel::LIBRARIES,
            Self::ChangeLibraries(_) => FeatureLevel::LIBRARY_CHANGES,
            Self::ChangeCatalog { change, .. } => change.level(),
            Self::SetUsers(_) => FeatureLevel::USERS,
            Self::ChangeUsers(_) => FeatureLevel::ACCESS_CHANGES,
            Self::SetAway { .. } => FeatureLevel::REPAIRS,
            Self::DeclareFiles { .. }
            | Self::DeclareSettings { declaration: Declaration { start: Some(_), .. }, .. } => {
                FeatureLevel::FILE_CREDENTIALS
            }
            Self::DeclareSettings { .. } => FeatureLevel::CLUSTER_SETTINGS,
            Self::SetClusterSettings { .. } => FeatureLevel::SHARED_SETTINGS,
            Self::StartGeneration { abandoned, .. } if !abandoned.is_empty() => FeatureLevel::ABANDONED_REPLICAS,
            Self::StartGeneration { saved: true, .. } => FeatureLevel::SAVED_ITEMS,
            _ => FeatureLevel::FIRST,
        }
    }

    /// Encodes the command: one byte for the feature level that it needs, then JSON.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![self.level().0];
        serde_json::to_writer(&mut bytes, self).expect("a command is numbers and texts, which JSON can write");
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        let Some((&level, json)) = bytes.split_first() else { return Err("empty metadata command".to_owned()) };
        if !(FeatureLevel::FIRST..=FeatureLevel::NEWEST).contains(&FeatureLevel(level)) {
            return Err(format!(
                "a metadata command of feature level {level}, this program knows levels up to {}: start a later \
                 version of Larder",
                FeatureLevel::NEWEST
            ));
        }
        serde_json::from_slice(json).map_err(|error| error.to_string())
    }
}
