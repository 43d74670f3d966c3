//! The status of a cluster as LARDER STATUS shows it, as a table and as JSON.

use super::hot_spots::{self, HotSpotStatus, Reader};
use super::mirrors;
use super::protection::ProtectionStatus;
use super::several_slots::describe;
use super::summary::Health;
use super::transactions::Transactions;
use larder_base::ids::PartitionId;
use larder_base::topology::{NoSuchNode, Topology, find_node};
use larder_engine::node::HitForecast;
use larder_engine::node::indexes::{IndexStatus, IndexUsage};
use larder_engine::node::mirrors::MirrorStatus;
use larder_engine::node::plan::{replicas as counted, size, when};
use larder_engine::node::{
    ClusterStatus, DatabaseMemory, Load, Move, RebalanceProgress, RecoveryPoint, Repair, Scaling, SettingsStatus,
    SlowNode, Untouched, Workload, state_word,
};
use larder_protocol::SLOTS;
use larder_telemetry::{KeyName, SeveralSlotsReport};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::fmt;

/// Maximum number of moves that are listed individually.
const MOVES_SHOWN: usize = 8;
/// The same for search indexes, unless the status is verbose.
const INDEXES_SHOWN: usize = 8;

/// The cluster, as one node sees it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// Missing, like `totals`, if the other nodes were not asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Health>,
    /// The workload of all nodes that report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub totals: Option<Workload>,
    /// Version of the placement.
    pub epoch: u64,
    /// The feature level of the cluster. 0 if the node that answers does not know it.
    pub level: u8,
    /// Whether the cluster is in single-partition mode.
    #[serde(default)]
    #[serde(rename = "together")]
    pub merged: bool,
    /// Whether merging is disabled until an operator enables it.
    #[serde(default)]
    pub stay_spread: bool,
    /// Whether the cluster is about to leave single-partition mode by itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spreads_soon: bool,
    /// Whether all partitions are being co-located, for single-partition mode.
    #[serde(default)]
    #[serde(rename = "gathering")]
    pub colocating: bool,
    /// The cross-slot commands of the last day. Missing if the other nodes were not asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub several_slots: Option<SeveralSlots>,
    /// The distributed transactions of all nodes. Missing if the others were not asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transactions: Option<Transactions>,
    /// What the databases with a limit or a policy of their own use on the node that answers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub databases: Vec<DatabaseMemory>,
    /// The setting `replicas`. 0 if it is not known.
    #[serde(default)]
    pub replicas: u8,
    /// The id of the node that answers.
    pub me: String,
    /// Whether the node that answers is ready.
    pub ready: bool,
    /// Why it is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Any other problem of that node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    pub nodes: Vec<NodeStatus>,
    pub partitions: Vec<PartitionStatus>,
    /// Replicas that are being moved.
    pub moves: Vec<Move>,
    /// The overall progress of rebalancing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<RebalanceProgress>,
    /// The progress of keys that migrate between partitions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration_percent: Option<u8>,
    /// Saturated partitions that no split will help.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hot_spots: Vec<HotSpotStatus>,
    #[serde(default)]
    pub mirrors: Vec<MirrorStatus>,
    /// The search indexes whose keys the reader may read. Empty if the other nodes were not asked.
    #[serde(default)]
    pub indexes: Vec<IndexStatus>,
    /// Whether nodes should be added or could be removed. Missing while nodes are unreachable or replicas are being
    /// moved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaling: Option<Scaling>,
    /// The hits with other amounts of memory. Missing without a memory limit, and until enough keys were read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hit_forecast: Option<HitForecast>,
    #[serde(default, skip_serializing_if = "ProtectionStatus::is_empty")]
    pub protection: ProtectionStatus,
    #[serde(default)]
    pub settings: SettingsStatus,
    /// How often a partition may have lost writes since `larder acknowledge`.
    #[serde(default)]
    pub losses: u64,
    /// Whether those losses may have left parts of distributed transactions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_have_partial_transactions: bool,
    /// Missing with a write-ahead log, and while a node does not report its checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovery_point: Option<RecoveryPoint>,
    /// How the node that answers began, as long as it knows of no change by a client.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub untouched: Option<Untouched>,
}

/// The commands of the last day that needed keys of several slots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeveralSlots {
    pub commands: u64,
    /// One of them, with some of its keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub example: Option<String>,
}

impl SeveralSlots {
    /// Builds the summary. The example shows only the keys that `may_see` allows.
    pub fn new(report: SeveralSlotsReport, may_see: impl Fn(&KeyName) -> bool) -> Self {
        Self { commands: report.commands, example: report.example.map(|(_, example)| describe(example, may_see)) }
    }
}

impl fmt::Display for SeveralSlots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.commands, &self.example) {
            (0, _) => f.write_str("no command of the last day needed keys of several slots"),
            (1, None) => f.write_str("1 command of the last day needed keys of several slots"),
            (1, Some(example)) => write!(f, "1 command of the last day needed keys of several slots: {example}"),
            (count, None) => write!(f, "{count} commands of the last day needed keys of several slots"),
            (count, Some(example)) => {
                write!(f, "{count} commands of the last day needed keys of several slots, such as {example}")
            }
        }
    }
}

/// One node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Its number.
    pub no: u32,
    /// Its 40-digit name.
    pub id: String,
    /// joining, up, draining, down or left.
    pub state: String,
    /// The version of its program.
    pub version: String,
    /// Its zone, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// Whether the node that answers has a link to it.
    pub connected: bool,
    /// Client address.
    pub client: String,
    /// Cluster address.
    pub cluster: String,
    /// Peer address.
    pub peer: String,
    /// The repair status of its replicas if it is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repair: Option<Repair>,
    /// Partitions that it leads.
    pub leads: usize,
    /// Partitions of which it holds a replica.
    #[serde(rename = "copies")]
    pub replicas: usize,
    /// Whether it is unreachable, and partitions wait for it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub awaited: bool,
    /// Set while it is judged slow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow: Option<SlowNode>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cordoned: bool,
    /// Missing if it does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<Load>,
    /// Missing if it does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<Workload>,
}

/// The load of a node, whose trouble may be that it is recovering.
fn load_of(cluster: &ClusterStatus, no: u32) -> Option<Load> {
    let mut load = cluster.loads.get(&no).cloned();
    if cluster.recovering.contains(&no) {
        let trouble = "it has restarted, and is getting its replicas back: stop no other node until that has ended";
        load.get_or_insert_default().report.trouble.get_or_insert_with(|| trouble.to_owned());
    }
    load
}

/// One partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionStatus {
    /// Its number.
    pub partition: u16,
    /// Without slots, the range is empty: from 16,384 to 16,383.
    pub first_slot: u16,
    pub last_slot: u16,
    /// The number of its affinity groups.
    #[serde(default)]
    pub groups: usize,
    /// The number of the node that leads it.
    pub leader: Option<u32>,
    /// The numbers of the nodes that hold replicas.
    #[serde(rename = "copies")]
    pub replicas: Vec<u32>,
    /// Whether it takes writes: its leader and most of its replicas are reached.
    pub served: bool,
    /// The memory that a replica takes; 0 if that is not known.
    #[serde(default)]
    pub bytes: u64,
    /// Its load in relation to what one partition can serve.
    #[serde(default)]
    pub load_percent: u64,
}

impl Status {
    pub fn new(topology: &Topology, cluster: ClusterStatus) -> Self {
        Self::for_reader(topology, cluster, false)
    }

    /// The status for a reader who may see the names of keys, or not.
    pub fn for_reader(topology: &Topology, mut cluster: ClusterStatus, names_keys: bool) -> Self {
        let protection = ProtectionStatus::take(topology, &mut cluster, names_keys);
        let slots = |partition| topology.slots.range_of(PartitionId(partition)).unwrap_or(SLOTS..SLOTS);
        let loads = |id| cluster.load_reports.values().filter_map(move |it| Some(it.partitions.get(&id)?.percent));
        let partitions = topology.owners.iter().zip(0..).map(|(owners, partition)| PartitionStatus {
            partition,
            first_slot: slots(partition).start,
            last_slot: slots(partition).end - 1,
            load_percent: loads(partition).max().unwrap_or(0),
            groups: cluster.groups.get(&partition).copied().unwrap_or(0),
            leader: owners.leader.map(|no| no.0),
            replicas: owners.replicas.iter().map(|no| no.0).collect(),
            served: topology.is_served(owners) && !cluster.stalled.contains_key(&partition),
            bytes: cluster.partition_bytes.get(usize::from(partition)).copied().unwrap_or(0),
        });
        let nodes = topology.nodes.iter().map(|node| NodeStatus {
            no: node.no.0,
            id: node.name.to_string(),
            state: state_word(node.state).to_string(),
            version: node.version.clone(),
            zone: node.zone.clone(),
            connected: node.connected,
            client: node.client.to_string(),
            cluster: node.cluster.to_string(),
            peer: node.peer.to_string(),
            repair: cluster.repairs.get(&node.no.0).copied(),
            leads: topology.owners.iter().filter(|owners| owners.leader == Some(node.no)).count(),
            replicas: topology.owners.iter().filter(|owners| owners.replicas.contains(&node.no)).count(),
            awaited: !node.connected && cluster.stalled.values().any(|nodes| nodes.contains(&node.no.0)),
            slow: cluster.slow.get(&node.no.0).copied().filter(|_| node.connected),
            cordoned: cluster.cordoned.contains(&node.no.0),
            load: load_of(&cluster, node.no.0).filter(|_| node.connected),
            workload: None,
        });
        let nodes = nodes.collect();
        Self {
            health: None,
            totals: None,
            epoch: topology.epoch,
            level: cluster.level.map_or(0, |level| level.0),
            merged: cluster.merged,
            stay_spread: cluster.stay_spread,
            spreads_soon: cluster.spreads_soon,
            colocating: cluster.colocating,
            several_slots: None,
            transactions: None,
            databases: cluster.databases,
            replicas: cluster.replicas,
            me: topology.node(topology.me).map(|node| node.name.to_string()).unwrap_or_default(),
            ready: cluster.unready.is_none(),
            reason: cluster.unready,
            trouble: cluster.trouble,
            nodes,
            partitions: partitions.collect(),
            moves: cluster.moves,
            moving: cluster.moving,
            migration_percent: cluster.migration_percent,
            hot_spots: hot_spots::describe(&cluster.hot_spots, Reader::Anonymous),
            mirrors: mirrors::for_reader(cluster.mirrors, names_keys),
            indexes: Vec::new(),
            scaling: cluster.scaling,
            protection,
            hit_forecast: HitForecast::sum(cluster.loads.values().filter_map(|load| load.report.hit_forecast.as_ref())),
            settings: cluster.settings,
            losses: cluster.losses,
            may_have_partial_transactions: cluster.may_have_partial_transactions,
            recovery_point: cluster.recovery_point,
            untouched: cluster.untouched,
        }
    }

    /// Finds a node by its number, its id, a unique prefix of that, or any of its addresses that status shows.
    ///
    /// # Errors
    /// If no node or more than one matches.
    pub fn find(&self, name: &str) -> Result<&NodeStatus, String> {
        if name.is_empty() {
            return Err(
                "no node is named: give a number, an id, a beginning of one, or an address; see larder status".into()
            );
        }
        let name = name.to_ascii_lowercase();
        if let Some(node) = self.nodes.iter().find(|node| [&node.client, &node.cluster, &node.peer].contains(&&name)) {
            return Ok(node);
        }
        let is_at = |node: &&NodeStatus| {
            let (host, port) = node.client.rsplit_once(':').unwrap_or_default();
            port == name || host == name
        };
        let at: Vec<&NodeStatus> = self.nodes.iter().filter(is_at).collect();
        match (find_node(&self.nodes, &name, |node| (node.no, node.id.clone())), &at[..]) {
            (Ok(node), at) if at.iter().all(|other| other.no == node.no) => Ok(node),
            (Err(NoSuchNode::Unknown), [node]) => Ok(node),
            (Err(NoSuchNode::Unknown), []) => Err(format!("{name} is no node of this cluster; see larder status")),
            (Err(NoSuchNode::SeveralIds(count)), []) => {
                Err(format!("{name} begins the ids of {count} nodes: give more of it"))
            }
            _ => Err(format!("{name} may mean several nodes: give a number or HOST:PORT; see larder status")),
        }
    }

    /// The text of `larder status`. `verbose` adds what only an upgrade or a diagnosis needs.
    pub fn to_text(&self, verbose: bool) -> String {
        if verbose { format!("{self:#}") } else { self.to_string() }
    }

    /// Writes a line for each of the largest search indexes.
    fn write_indexes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut indexes = Vec::from_iter(&self.indexes);
        indexes.sort_by_key(|index| Reverse(index.usage.bytes));
        for (at, IndexStatus { database, name, usage, .. }) in indexes.iter().enumerate() {
            if at == INDEXES_SHOWN && !f.alternate() {
                return writeln!(f, "smaller search indexes: {}; see larder status --verbose", indexes.len() - at);
            }
            let IndexUsage { documents, failures, bytes, backlog } = *usage;
            let place = if *database == 0 { String::new() } else { format!(" in database {database}") };
            write!(f, "search index {name}{place}: documents {documents}, memory {}", size(bytes))?;
            writeln!(f, ", indexing failures {failures}, backlog {backlog}")?;
        }
        Ok(())
    }

    /// Writes the progress of rebalancing.
    fn write_moves(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut moves: Vec<&Move> = self.moves.iter().collect();
        // Those that are in progress come first.
        moves.sort_by_key(|step| {
            Reverse(if step.arrived < step.bytes { 1 + 100 * step.arrived / step.bytes } else { 0 })
        });
        for step in moves.iter().take(MOVES_SHOWN) {
            let progress = match step.bytes {
                0 => String::new(),
                bytes => format!(": {} % of {}", 100 * step.arrived / bytes, size(bytes)),
            };
            let way = match (step.from, step.to) {
                (Some(from), Some(to)) => format!("from node {from} to node {to}"),
                (Some(from), None) => format!("off node {from}"),
                (None, to) => format!("to node {}, as an additional replica", to.unwrap_or(0)),
            };
            writeln!(f, "moving partition {} {way}{progress}", step.partition)?;
        }
        if moves.len() > MOVES_SHOWN {
            writeln!(f, "and {} more; --json has all", moves.len() - MOVES_SHOWN)?;
        }
        if let Some(RebalanceProgress { replicas, bytes_left, seconds_left }) = self.moving {
            writeln!(f, "{} to come, {}, {}", counted(replicas), size(bytes_left), when(seconds_left))?;
        }
        Ok(())
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_summary(f)?;
        writeln!(f)?;
        self.write_nodes(f)?;
        self.write_moves(f)?;
        self.write_forecast(f)?;
        self.write_indexes(f)?;
        self.mirrors.iter().try_for_each(|mirror| writeln!(f, "{}", mirrors::describe(mirror)))?;
        self.notes().iter().try_for_each(|note| writeln!(f, "{note}"))?;
        if let Some(scaling) = self.scaling.as_ref().filter(|scaling| scaling.wanted > scaling.nodes) {
            writeln!(f, "{} nodes would be better than {}: {}", scaling.wanted, scaling.nodes, scaling.reason)?;
        }
        for DatabaseMemory { database, used, max, policy } in &self.databases {
            let max = if *max == 0 { String::new() } else { format!(" of {}", size(*max)) };
            writeln!(f, "database {database}: {}{max}, {policy}", size(*used))?;
        }
        if let groups @ 1.. = self.partitions.iter().map(|partition| partition.groups).sum::<usize>() {
            writeln!(f, "affinity groups: {groups}; see larder affinity")?;
        }
        // In single-partition mode, even a count of zero tells what sharded mode would cost.
        if let Some(several) = self.several_slots.as_ref().filter(|_| self.merged && f.alternate()) {
            writeln!(f, "{several}")?;
        }
        self.transactions.iter().try_for_each(|transactions| write!(f, "{transactions}"))?;
        self.warnings().iter().try_for_each(|warning| writeln!(f, "! {warning}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stub_node::topology;
    use larder_base::topology::NodeState;
    use larder_engine::node::NodeReport;
    use larder_engine::node::{FollowState, ReplicationSource};
    use larder_telemetry::Example;

    #[test]
    fn node_lookup_finds_a_node_or_explains_why_not() {
        let mut topology = topology(2, &[1, 2]);
        topology.nodes[1].name.0[1] = 7;
        topology.nodes[0].name.0[0] = 2;
        let status = Status::new(&topology, ClusterStatus::default());
        assert_eq!(status.find("127.0.0.1:6380").unwrap().no, 2);
        assert_eq!(status.find("0207").unwrap().no, 2);
        assert_eq!(status.find("1").unwrap().no, 1);
        let peer = status.nodes[1].peer.clone();
        assert_eq!(status.find(&peer).unwrap().no, 2);
        let error = |name: &str| status.find(name).unwrap_err();
        assert!(error("").starts_with("no node is named"));
        assert_eq!(status.find("6380").unwrap().no, 2);
        assert!(error("127.0.0.1").contains("may mean several nodes"));
        assert_eq!(error("zz"), "zz is no node of this cluster; see larder status");
        assert_eq!(error("02"), "02 begins the ids of 2 nodes: give more of it");
    }

    #[test]
    fn commands_that_needed_several_slots_are_counted_and_shown_as_text() {
        let name = |key: &[u8]| KeyName::shortened(0, key, 8);
        let example = Example { command: "RENAME".into(), keys: vec![name(b"a\nb"), name(b"a long name")] };
        let report = |commands, example| SeveralSlotsReport { commands, example, ..SeveralSlotsReport::default() };
        let shown = |report, may_see: fn(&KeyName) -> bool| SeveralSlots::new(report, may_see).to_string();
        let needed = "of the last day needed keys of several slots";
        assert_eq!(shown(report(0, None), |_| true), format!("no command {needed}"));
        assert_eq!(
            shown(report(7, Some((5, example.clone()))), |_| true),
            format!("7 commands {needed}, such as RENAME with a\\nb and a long n... (11 bytes)")
        );
        assert_eq!(shown(report(1, Some((5, example))), |_| false), format!("1 command {needed}: RENAME"));
    }

    #[test]
    fn waiting_for_a_node_is_reported() {
        let mut topology = topology(2, &[1, 1]);
        topology.nodes[1].connected = false;
        let moves = vec![Move { partition: 0, from: None, to: Some(2), bytes: 2048, arrived: 512 }];
        let moving = Some(RebalanceProgress { replicas: 1, bytes_left: 1536, seconds_left: None });
        let cluster = ClusterStatus { moves, moving, stalled: [(0, vec![1, 2])].into(), ..ClusterStatus::default() };
        let status = Status::new(&topology, cluster);
        assert_eq!([0, 1].map(|at| status.nodes[at].awaited), [false, true]);
        let shown = status.to_string();
        for line in [
            "moving partition 0 to node 2, as an additional replica: 25 % of 2.0 KiB",
            "1 replica to come, 1.5 KiB, once all receiving nodes are reachable",
            "Partitions wait for it",
        ] {
            assert!(shown.contains(line), "{line}: {shown}");
        }
    }

    #[test]
    fn status_does_not_advise_starting_a_removed_node() {
        let mut topology = topology(3, &[1, 1]);
        topology.nodes[1..].iter_mut().for_each(|node| node.connected = false);
        let shown = |topology: &Topology| {
            let cluster = ClusterStatus { stalled: [(0, vec![1, 2, 3])].into(), ..ClusterStatus::default() };
            Status::new(topology, cluster).to_string()
        };
        assert_eq!(shown(&topology).matches("start it").count(), 2);
        topology.nodes[1].state = NodeState::Down;
        assert_eq!(["start it", "is removed"].map(|text| shown(&topology).matches(text).count()), [1, 1]);
    }

    #[test]
    fn a_server_that_another_node_follows_is_shown() {
        let shown = |state, repeated, trouble: Option<&str>| {
            let (host, trouble) = ("old".to_owned(), trouble.map(str::to_owned));
            let followed =
                ReplicationSource { host, port: 7, state, copied_percent: 40, trouble, received: 2048, repeated };
            let loads = [(
                2,
                Load { report: NodeReport { follows: Some(followed), ..NodeReport::default() }, ..Load::default() },
            )]
            .into();
            let status = Status::new(&topology(3, &[1, 2]), ClusterStatus { loads, ..ClusterStatus::default() });
            let note = status.notes().concat();
            (
                note.strip_prefix("127.0.0.1:6380 follows old:7 (REPLICAOF): ").unwrap_or(&note).to_owned(),
                status.warnings().len(),
            )
        };
        assert_eq!(shown(FollowState::Copying, 0, None), ("40 % of its items are copied".into(), 0));
        assert_eq!(shown(FollowState::Connected, 1024, None), ("1.0 KiB behind".into(), 0));
        assert_eq!(shown(FollowState::Connected, 2048, None), ("in step".into(), 0));
        assert_eq!(shown(FollowState::Connecting, 0, Some("refused")), (String::new(), 1));
    }

    #[test]
    fn the_full_disk_of_another_node_is_named() {
        let report = NodeReport { trouble: Some("its disk is full".into()), ..NodeReport::default() };
        let loads = [(2, Load { report, ..Load::default() })].into();
        let status = Status::new(&topology(3, &[1, 2]), ClusterStatus { loads, ..ClusterStatus::default() });
        // As `larder status` gets it.
        let status: Status = serde_json::from_str(&serde_json::to_string(&status).unwrap()).unwrap();
        assert_eq!(status.warnings(), ["node 127.0.0.1:6380 needs attention: its disk is full"]);
    }

    #[test]
    fn a_trouble_of_several_nodes_is_named_once() {
        let report = NodeReport { trouble: Some("the feed lags".into()), ..NodeReport::default() };
        let loads = [1, 2, 3].map(|no| (no, Load { report: report.clone(), ..Load::default() })).into();
        let cluster = ClusterStatus { loads, trouble: report.trouble, ..ClusterStatus::default() };
        assert_eq!(
            Status::new(&topology(3, &[1, 2]), cluster).warnings(),
            ["this node needs attention: the feed lags (also at 127.0.0.1:6380, 127.0.0.1:6381)"]
        );
    }

    #[test]
    fn a_slow_node_is_a_warning_and_a_cordon_is_a_note() {
        let cause = larder_engine::node::SlowCause::Disk;
        let slow = [(2, SlowNode { cause, delay_ms: 40, since_ms: 0, is_recovering: false })].into();
        let shown = |cluster| Status::new(&topology(3, &[1, 1]), cluster).to_string();
        let text = shown(ClusterStatus { slow, ..ClusterStatus::default() });
        assert!(text.starts_with("degraded") && text.contains(" slow ") && text.contains("40 ms late"), "{text}");
        let text = shown(ClusterStatus { cordoned: vec![2], ..ClusterStatus::default() });
        assert!(text.starts_with("healthy") && text.contains("`larder uncordon 2 --node"), "{text}");
        assert!(shown(ClusterStatus { replicas: 2, ..ClusterStatus::default() }).contains("! replicas is 2"));
    }

    #[test]
    fn nodes_left_empty_by_merged_keys_are_named() {
        let cluster = |merged| ClusterStatus { merged, ..ClusterStatus::default() };
        let mut topology = topology(2, &[1, 1]);
        topology.owners.iter_mut().for_each(|owners| owners.replicas.truncate(1));
        let shown = format!("{:#}", Status::new(&topology, cluster(true)));
        assert!(shown.contains("keys together") && shown.contains("6380 holds no keys"), "{shown}");
        assert!(!format!("{:#}", Status::new(&topology, cluster(false))).contains("together"));
        // While replicas are moved, it may get some yet.
        let moves = vec![Move { partition: 0, from: Some(1), to: Some(2), bytes: 0, arrived: 0 }];
        let shown = Status::new(&topology, ClusterStatus { moves, ..cluster(true) }).to_string();
        assert!(!shown.contains("holds no keys"), "{shown}");
        let shown = Status::new(&topology, ClusterStatus { spreads_soon: true, ..cluster(true) }).to_string();
        assert!(!shown.contains("holds no keys") && !shown.contains("keys spread"), "{shown}");
        assert!(shown.contains("rebalancing begins"), "{shown}");
    }
}
