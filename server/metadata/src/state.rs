//! The metadata state: the cluster, its nodes, and the placement of partitions.

use super::credentials::Credentials;
use super::settings::Declarations;
use super::{Affinity, LayoutPlan};
use super::{LeaseState, NodeLease};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, NodeName, NodeNo, PartitionId, ReplicaId};
use larder_base::libraries::Libraries;
use larder_base::map_epoch::KeyPlan;
use larder_base::planted::{Bug, planted};
use larder_base::search_catalog::Catalog;
use larder_base::shards::Shards;
use larder_base::topology::{HostPort, NodeState};
use larder_base::users::Users;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use std::collections::BTreeMap;

/// A cluster's id, chosen at random when the cluster is created.
pub type ClusterId = [u8; 20];

/// The replicated state of the metadata group. Only [`MetadataCommand`](super::MetadataCommand)s change it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct MetadataState {
    /// Set once, by the first command.
    pub cluster: Option<Cluster>,
    /// The nodes by number. A node that has left stays here until it is forgotten or returns under a new number.
    pub nodes: BTreeMap<NodeNo, NodeRecord>,
    /// The highest incarnations of nodes that are not in `nodes` any more, since their data directories may come back.
    #[serde(with = "departed")]
    pub departed: BTreeMap<NodeName, Incarnation>,
    pub partitions: Vec<PartitionRecord>,
    /// Grows with every change that a client or another node can see.
    pub epoch: u64,
    /// Grows with every new target.
    pub target_epoch: u64,
    /// The node that has permission to stop, with its incarnation. It keeps the permit until it is back.
    pub stop_permit: Option<ReplicaId>,
    /// The last number given to a node.
    pub last_node: NodeNo,
    /// The feature level that all nodes support.
    #[serde(default, skip_serializing_if = "FeatureLevel::is_first")]
    pub level: FeatureLevel,
    /// The level at which the cluster was founded, if that is [`FeatureLevel::DEFAULT_REPLICA_PORT`] or later.
    #[serde(default, skip_serializing_if = "FeatureLevel::is_first")]
    pub founded_at: FeatureLevel,
    #[serde(default, skip_serializing_if = "KeyPlan::is_default")]
    pub keys: KeyPlan,
    #[serde(default, skip_serializing_if = "Affinity::is_default")]
    pub affinity: Affinity,
    /// `None` until keys first migrate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<LayoutPlan>,
    /// The function libraries.
    #[serde(default, skip_serializing_if = "Libraries::is_default")]
    pub libraries: Libraries,
    /// The definitions of the search indexes.
    #[serde(default, skip_serializing_if = "Catalog::is_default")]
    pub search_catalog: Catalog,
    /// The ACL users.
    #[serde(default, skip_serializing_if = "Users::is_default")]
    pub users: Users,
    #[serde(default, skip_serializing_if = "Credentials::is_default")]
    pub credentials: Credentials,
    /// The settings that all nodes share, by name. For one that is not here, each node uses its own value.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shared_settings: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Declarations::is_default")]
    pub declarations: Declarations,
    #[serde(default, skip_serializing_if = "LastChanges::is_default")]
    pub last_changes: LastChanges,
    /// How many of the [losses](MetadataState::losses) an operator knows of.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub acknowledged_losses: u64,
    /// Whether the other losses may have left parts of distributed transactions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_have_partial_transactions: bool,
    /// The masters and replicas that cluster clients see.
    #[serde(default, skip_serializing_if = "Shards::is_default")]
    pub shards: Shards,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delayed_flush: Option<super::DelayedFlush>,
    /// The ids of mirrors with their positions, the most recently advanced first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mirror_positions: Vec<(u64, u64)>,
    /// Whether all members have reached each other over TLS, so that nodes without `tls-cluster` refuse plaintext.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub requires_tls: bool,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes the field")]
fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// The number of entries in the last change of the libraries and of the users. It distinguishes a retry of that change
/// from a concurrent change that is a subset of it, whose proposer would assume different contents for this version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LastChanges {
    pub libraries: usize,
    pub users: usize,
}

impl LastChanges {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// What is fixed, or rarely changed, for the whole cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: ClusterId,
    pub settings: Settings,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The number of initial partitions.
    pub partitions: u16,
    /// Replicas of each partition.
    pub replicas: u8,
    /// Secret seed of the hash of keys, which also gives the order in which SCAN visits them.
    pub hash_seed: [u8; 16],
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub no: NodeNo,
    pub name: NodeName,
    /// The latest incarnation of the node. Replicas of earlier ones are dead, unless they have kept their ids.
    pub incarnation: Incarnation,
    /// A random number of the process that registered. It distinguishes a repeated registration from a second process
    /// with the same data directory.
    pub token: u64,
    pub state: NodeState,
    /// Advertised client address.
    pub client: HostPort,
    /// Advertised cluster address.
    pub cluster: HostPort,
    /// Advertised address of its replica port, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replica: Option<HostPort>,
    /// Advertised peer address.
    pub peer: HostPort,
    /// Bytes of memory that the node offers: its weight in placement.
    pub weight: u64,
    pub zone: Option<String>,
    pub version: String,
    /// The node is being drained because another one came to its address while it was unreachable. If it comes back at
    /// another address, it stays.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaced: bool,
    /// The node has been unreachable for so long that its replicas are rebuilt on others. It remains a member, and gets
    /// its fair share of replicas when it returns.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub away: bool,
    /// Replicas of the node have kept their ids over its last start, and have not all caught up yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resuming: bool,
    /// The node is shutting down, and its replicas serve nothing until its next start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// An operator wants it to lead nothing, and to hold no read lease.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cordoned: bool,
    #[serde(default, skip_serializing_if = "NodeLease::is_default")]
    pub lease: NodeLease,
}

/// The log id of a membership within a partition's group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct MembershipId {
    pub term: u64,
    pub index: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionRecord {
    /// The generation of the partition's group. Messages of earlier generations are refused.
    pub generation: u32,
    /// The voters of the last membership that was reported as committed, with no change in progress. Empty in a
    /// generation that has not begun.
    pub voters: Vec<ReplicaId>,
    /// The log id of that membership.
    pub membership: MembershipId,
    /// Voters that the group may have changed to since. They are recorded before the group gets the order.
    pub planned: Option<Vec<ReplicaId>>,
    /// The nodes that should hold replicas.
    pub target: Vec<NodeNo>,
    /// How often a new generation began that may lack acknowledged writes.
    pub losses: u32,
    /// The last such generation, or the one after skipped invalidations. Tagged items of earlier ones are dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_loss: Option<u32>,
    /// Replica ids that differ from their node's incarnation: later ones if the node had held the partition before,
    /// earlier ones if they survived a restart. At most one per node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub renewed: Vec<ReplicaId>,
    /// The generation has too few voters yet to acknowledge a write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rebuilding: bool,
    /// The last generation that began empty on purpose. Items of earlier ones may be stale, and are never used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub emptied: Option<u32>,
    /// While a generation that must not begin stale has no voters: the nodes whose disks have all writes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holders: Vec<NodeNo>,
    /// While a generation has no voters: a disk that has come this far has all committed entries, and goes before those
    /// of quarantined replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sound_progress: Option<Progress>,
}

/// A generation, and the term, leader and index of an entry in it.
pub type Progress = (u32, (u64, u64, u64));

impl PartitionRecord {
    /// The record of a partition that has not begun.
    pub fn first() -> Self {
        Self {
            generation: 1,
            voters: Vec::new(),
            membership: MembershipId::default(),
            planned: None,
            target: Vec::new(),
            losses: 0,
            last_loss: None,
            renewed: Vec::new(),
            rebuilding: false,
            emptied: None,
            holders: Vec::new(),
            sound_progress: None,
        }
    }

    /// Records how the generation has begun. If misses are preferred to stale values, `holders` are the nodes whose
    /// disks have all writes.
    pub(super) fn note_start(
        &mut self,
        loss_possible: bool,
        holders: Option<Vec<NodeNo>>,
        sound_progress: Option<Progress>,
    ) {
        self.losses += u32::from(loss_possible);
        self.sound_progress = sound_progress.filter(|_| self.voters.is_empty());
        let Some(holders) = holders.filter(|_| self.voters.is_empty() && !planted(Bug::LostPartitionIsLoaded)) else {
            return;
        };
        self.emptied = holders.is_empty().then_some(self.generation).or(self.emptied);
        self.holders = holders;
    }

    /// Lets the generation begin empty if it does not begin at one of its holders, and returns whether it does so.
    pub(super) fn note_first_voters(&mut self, voters: &[ReplicaId]) -> bool {
        self.sound_progress = None;
        let holders = std::mem::take(&mut self.holders);
        let is_lost = !holders.is_empty() && !voters.iter().any(|voter| holders.contains(&voter.node));
        if is_lost {
            self.losses += 1;
            self.emptied = Some(self.generation);
        }
        is_lost
    }

    /// All replicas that may vote in this generation.
    pub fn replicas(&self) -> impl Iterator<Item = ReplicaId> {
        self.voters.iter().chain(self.planned.iter().flatten()).copied()
    }
}

impl MetadataState {
    pub fn partition(&self, partition: PartitionId) -> Option<&PartitionRecord> {
        self.partitions.get(partition.index())
    }

    /// Grows with every change of the settings, users, libraries or search indexes.
    pub fn revision(&self) -> u64 {
        self.declarations.version + self.users.version + self.libraries.version + self.search_catalog.version()
    }

    /// The latest record of a node with this name.
    pub fn node_named(&self, name: NodeName) -> Option<&NodeRecord> {
        self.nodes.values().rev().find(|node| node.name == name)
    }

    /// Whether no node other than `no` belongs to the cluster.
    pub fn is_alone(&self, no: NodeNo) -> bool {
        self.nodes.values().all(|node| node.no == no || node.state.is_gone())
    }

    /// Whether node `no` has left and its record is deleted. A node with a higher number than any in this state is not
    /// forgotten: it may have joined since.
    pub fn is_forgotten(&self, no: NodeNo) -> bool {
        no <= self.last_node && !self.nodes.contains_key(&no)
    }

    /// Whether every member that has not left and is not dead supports `level`.
    pub fn all_know(&self, level: FeatureLevel) -> bool {
        self.too_old_for(level).is_none()
    }

    /// Returns a member that does not support `level`, if there is one.
    pub fn too_old_for(&self, level: FeatureLevel) -> Option<&NodeRecord> {
        let mut members = self.nodes.values().filter(|node| !node.state.is_gone());
        members.find(|node| FeatureLevel::of_version(&node.version) < level)
    }

    /// The id of a node's replica of a partition, whether the replica exists already or not.
    pub fn replica_on(&self, record: &PartitionRecord, no: NodeNo) -> Option<ReplicaId> {
        let first = ReplicaId { node: no, incarnation: self.nodes.get(&no)?.incarnation };
        Some(record.renewed.iter().copied().find(|replica| replica.node == no).unwrap_or(first))
    }

    /// The last number that a node is known to have allocated from its incarnation sequence, for a start or a replica.
    pub(super) fn last_number(&self, node: &NodeRecord) -> Incarnation {
        let renewed = self.partitions.iter().flat_map(|record| &record.renewed);
        let of_replicas = renewed.filter(|replica| replica.node == node.no).map(|replica| replica.incarnation);
        of_replicas.chain([node.incarnation]).max().unwrap_or_default()
    }

    /// Whether a replica can never act again: its node has replaced or forfeited it, or was declared dead. A node that
    /// is merely unreachable is not dead.
    pub fn is_dead(&self, record: &PartitionRecord, replica: ReplicaId) -> bool {
        match self.nodes.get(&replica.node) {
            // Only nodes without replicas leave or are forgotten.
            None => true,
            Some(node) => {
                node.state.is_gone()
                    || node.lease.state == LeaseState::Forfeited
                    || self.replica_on(record, replica.node).is_some_and(|current| current > replica)
            }
        }
    }

    /// Whether the live replicas among `voters` are too few ever to form a quorum.
    pub fn has_lost_quorum(&self, record: &PartitionRecord, voters: &[ReplicaId]) -> bool {
        let living = voters.iter().filter(|replica| !self.is_dead(record, **replica)).count();
        living < quorum(voters)
    }

    /// Whether a partition's group may be unable ever to commit again: a majority of its voters is dead, or of its
    /// planned voters, whose majority is also needed once the change has begun.
    pub fn may_be_stuck(&self, record: &PartitionRecord) -> bool {
        self.has_lost_quorum(record, &record.voters)
            || record.planned.as_ref().is_some_and(|planned| self.has_lost_quorum(record, planned))
    }

    /// Whether the node has a replica that votes or may come to vote, or should hold one.
    pub fn holds_replicas(&self, no: NodeNo) -> bool {
        let holds = |p: &PartitionRecord| p.target.contains(&no) || p.replicas().any(|replica| replica.node == no);
        self.partitions.iter().any(holds)
    }

    /// Whether the node's current replicas vote in every partition assigned to it, and no old replica of it remains.
    /// False while the node is absent, or its replicas are still resuming.
    pub fn is_settled(&self, no: NodeNo) -> bool {
        let is_away = self.nodes.get(&no).is_some_and(|node| node.away || node.resuming);
        !is_away
            && self.partitions.iter().all(|record| {
                let Some(current) = self.replica_on(record, no) else { return true };
                (!record.target.contains(&no) || record.voters.contains(&current))
                    && record.replicas().all(|replica| replica.node != no || replica == current)
            })
    }

    /// A hash by which states can be compared.
    pub fn digest(&self) -> u64 {
        SipHasher13::new().hash(&self.encode())
    }

    /// Encodes the state: one byte for the feature level that it needs, then JSON.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![self.level.0];
        serde_json::to_writer(&mut bytes, self).expect("a state is maps, numbers and texts, which JSON can write");
        bytes
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        let Some((&level, json)) = bytes.split_first() else { return Err("empty metadata state".to_owned()) };
        if !(FeatureLevel::FIRST..=FeatureLevel::NEWEST).contains(&FeatureLevel(level)) {
            return Err(format!(
                "the metadata state is of feature level {level}, this program knows levels up to {}: start a later \
                 version of Larder",
                FeatureLevel::NEWEST
            ));
        }
        serde_json::from_slice(json).map_err(|error| error.to_string())
    }
}

/// The number of `voters` that make a majority.
pub(super) fn quorum(voters: &[ReplicaId]) -> usize {
    voters.len() / 2 + 1
}

/// The map is written as pairs, since JSON only allows texts as keys and names are bytes.
mod departed {
    use super::*;
    use serde::{Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(map: &BTreeMap<NodeName, Incarnation>, s: S) -> Result<S::Ok, S::Error> {
        s.collect_seq(map)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(d: D) -> Result<BTreeMap<NodeName, Incarnation>, D::Error> {
        Ok(Vec::<(NodeName, Incarnation)>::deserialize(d)?.into_iter().collect())
    }
}
