//! The status of a running node: what it reports to its peers, and what it knows of the cluster.

use super::Node;
use crate::app::held_ttls;
use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_cluster::load::hot_spots;
use larder_cluster::member::rebalancing::moves;
use larder_cluster::node::admin::scaling::advise;
use larder_cluster::placement::layout::has_outgrown_one_partition;
use larder_cluster::reconciler::repair_status;
use larder_cluster::stats::{AllStats, PeerStats, partition_bytes, recovery_point};
use larder_config::setting;
use larder_engine::node::{ClusterStatus, NodePort, NodeReport, NodeStats, SettingsStatus};
use larder_metadata::{LayoutPlan, PartitionRecord};
use larder_replication::partition::{Partition, Role};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Node {
    /// A disk problem to report to the operator, if any. Clients that only read do not notice it.
    fn disk_trouble(&self) -> Option<String> {
        if self.cluster.budget().is_disk_full() {
            return Some("its disk is full, and it refuses writes until there is room".to_owned());
        }
        let replicas = self.cluster.replicas();
        if let Some(reason) = replicas.startup_checkpoint().and_then(|checkpoint| checkpoint.failure()) {
            return Some(format!("partitions wait for its checkpoint, which cannot be loaded now: {reason}"));
        }
        if replicas.wal().is_some_and(|log| log.is_full()) {
            return Some("its disk is full, so its replicas acknowledge no writes until there is room".to_owned());
        }
        let is_held_back = |partition: &Arc<Partition>| partition.is_rebuilding() && partition.role() == Role::Leader;
        let routes = self.cluster.routes();
        if routes.partitions().iter().any(is_held_back) && routes.topology().nodes.iter().any(|node| !node.connected) {
            return Some(
                "it leads partitions that started a new generation, and refuse writes until more nodes are back"
                    .to_owned(),
            );
        }
        let effect = match self.cluster.budget().unsaved.has_any() {
            true => ", and writes get MISCONF (stop-writes-on-bgsave-error)",
            false => "",
        };
        replicas.retention.failure().map(|reason| format!("its last checkpoint could not be saved{effect}: {reason}"))
    }

    /// Why `min-replicas-to-write` makes this node refuse writes, if it does.
    fn replica_trouble(&self) -> Option<String> {
        let (wanted, topology) = (self.cluster.budget().min_replicas.followers(), self.topology());
        let follows = |no: &&NodeNo| **no != topology.me && topology.node(**no).is_some_and(|node| node.connected);
        let led = topology.owners.iter().filter(|owners| owners.leader == Some(topology.me));
        let fewest = led.map(|owners| owners.replicas.iter().filter(follows).count()).min()?;
        (fewest < wanted).then(|| {
            format!(
                "min-replicas-to-write is {wanted}, but it reaches {fewest} of a partition's other replicas, so writes \
                 get NOREPLICAS"
            )
        })
    }

    pub fn resync_trouble(&self) -> Option<String> {
        let count = self.cluster.replicas().groups().iter().filter(|group| group.is_resyncing()).count();
        (count > 0).then(|| {
            format!("it is resyncing {count} of its replicas from other nodes: stop no other node until that has ended")
        })
    }

    pub fn memory_trouble(&self) -> Option<String> {
        if self.cluster.budget().is_container_full() {
            let text = "it is near the memory limit of its container, so writes get OOM: set maxmemory to evict keys, \
                        delete keys, or give the container more memory";
            return Some(text.to_owned());
        }
        self.refusals.are_repeated().then(|| {
            "its clients get OOM: raise maxmemory or the database's quota, delete keys, or let more keys be evicted"
                .to_owned()
        })
    }

    pub fn slowness_trouble(&self) -> Option<String> {
        self.cluster.member().slowness.slow_nodes().get(&self.cluster.no()).map(ToString::to_string)
    }

    pub fn majority_trouble(&self) -> Option<String> {
        let partitions = self.cluster.routes().partitions().iter();
        let count = partitions.filter(|it| it.availability.is_down() && !it.is_loading()).count();
        (count > 0).then(|| {
            format!(
                "it reaches no leader with a majority for {count} partitions, whose commands get CLUSTERDOWN at once"
            )
        })
    }

    fn migration_trouble(&self) -> Option<String> {
        self.dispatcher()?.placement.migration_lacks_memory().then(|| {
            "its key migration has stalled, because a receiving node is full: raise maxmemory, delete keys, or drop a \
             migrating rule (see larder affinity list)"
                .to_owned()
        })
    }

    /// Why the `on-partition-loss miss` of its file or flags has no effect.
    fn loss_trouble(&self) -> Option<String> {
        let state = self.cluster.state();
        let is_unused = larder_metadata::wants_misses(&state.shared_settings) && !state.tolerates_loss();
        let needed = is_unused.then(|| state.loss_obstacle().unwrap_or("the only partition to finish splitting"))?;
        Some(format!("on-partition-loss miss has no effect: it needs {needed}"))
    }

    /// What this node reports to the operator, if anything.
    fn trouble(&self) -> Option<String> {
        self.disk_trouble()
            .or_else(|| self.replica_trouble())
            .or_else(|| self.resync_trouble())
            .or_else(|| held_ttls::warning(self))
            .or_else(|| self.migration_trouble())
            .or_else(|| self.loss_trouble())
            .or_else(|| self.event_stream_trouble())
            .or_else(|| self.feed_trouble())
            .or_else(|| self.memory_trouble())
    }

    fn event_stream_trouble(&self) -> Option<String> {
        let dispatcher = self.dispatcher().filter(|_| self.settings.live().stores_notifications())?;
        let trouble = if !dispatcher.placement.prefers_merge() {
            "notify-keyspace-stream stores no events in sharded mode, so writes are refused from feature level 6 on: \
             run `larder keys together`, or unset it"
        } else if Some(self.cluster.state()).is_some_and(|it| has_outgrown_one_partition(&it) && !it.keys.stay_merged) {
            "notify-keyspace-stream keeps all keys in one partition, so further nodes add no capacity: unset it to split"
        } else {
            return None;
        };
        Some(trouble.to_owned())
    }

    /// Updates the status that this node reports to its peers.
    pub fn publish_status(&self) {
        let databases = self.settings.live().databases();
        let highest = self.keyspace().databases.into_keys().next_back();
        let hidden_database = highest.map(|database| database.0).filter(|database| *database >= databases);
        self.unloaded.set_hidden_database(hidden_database, databases);
        self.held_ttls.update(self);
        let trouble = self.trouble();
        let (follows, unloaded) = (self.replica.followed(), self.unloaded.warnings());
        let maxmemory = Some(self.settings.live().maxmemory());
        let hit_forecast = self.maintenance.forecast();
        self.cluster.member().set_report(NodeReport {
            follows,
            trouble,
            checkpoint_failure: self.cluster.replicas().retention.failure(),
            stops_writes: self.checkpointer.stops_writes(),
            unloaded,
            hidden_database,
            needs_replica_role: self.clients.sentinel.has_role_reader.load(std::sync::atomic::Ordering::Relaxed)
                && !larder_engine::sentinel::reports_roles(&self.settings),
            client_notes: crate::app::client_notes::of(self),
            tls_warning: larder_cluster::node::link_security::tls_warning(&self.cluster),
            renamed: Some(Vec::from_iter(self.settings.renames().iter().map(|it| it.from.to_ascii_lowercase()))),
            maxmemory,
            hit_forecast,
            protection: super::protection::report(self),
        });
        let is_limited = |(no, stats): (NodeNo, PeerStats)| no != self.cluster.no() && stats.report.maxmemory > Some(0);
        self.settings.set_limited_elsewhere(self.cluster.all_stats().into_iter().any(is_limited));
    }

    /// The status of the cluster as this node knows it.
    pub fn cluster_status(&self) -> ClusterStatus {
        let state = self.cluster.state();
        let stats = self.cluster.all_stats();
        let topology = self.topology();
        let is_reached = |no| topology.node(no).is_some_and(|node| node.connected);
        // A restarted node may be connected before the metadata group has recorded that its replicas are lost.
        let is_unregistered = |no| {
            let start = self.cluster.peers().start_of(no).zip(state.nodes.get(&no));
            start.is_some_and(|((incarnation, _), node)| incarnation > node.incarnation)
        };
        let recovering = state.nodes.keys().filter(|no| is_unregistered(**no) || awaits_replicas(&state, **no));
        let ((moves, moving), scaling) = (moves(&state, &stats, is_reached), advise(&state, &stats));
        let loads = stats.iter().map(|(no, stats)| (no.0, stats.load())).collect();
        let ids = (0..state.partitions.len() as u16).map(PartitionId);
        let partition_bytes = ids.map(|id| partition_bytes(&stats, id)).collect();
        let is_down = |id| self.cluster.routes().is_down(PartitionId(id));
        let stalled = (0..)
            .zip(&state.partitions)
            .filter(|(id, record)| lacks_majority(&state, record, is_reached) || is_down(*id));
        let stalled =
            stalled.map(|(id, record)| (id, record.replicas().map(|replica| replica.node.0).collect())).collect();
        let members = state.nodes.keys();
        let repairs =
            members.filter_map(|no| Some((no.0, repair_status(self.cluster.member(), &state, *no)?))).collect();
        let unready = self.ensure_running().and_then(|()| self.cluster.serves()).err();
        let trouble = self.unreachable.reason().or_else(|| self.trouble());
        let merged = self.cluster.routes().is_single_partition();
        let stay_spread = state.keys.stay_spread;
        let colocating = state.keys.colocating || state.keys.stay_merged && !merged && !state.uses_switch();
        let (level, databases) = (Some(state.level), self.database_memory());
        let settings = settings_status(&state, &stats);
        let (mut groups, map) = (BTreeMap::new(), self.cluster.routes().sharded_map());
        state.plan.iter().flat_map(|plan| plan.groups.values()).for_each(|id| *groups.entry(id.0).or_default() += 1);
        let is_pending = |plan: &&LayoutPlan| !plan.is_reached && map.plan_version < plan.version;
        let migrating_to = state.plan.as_ref().filter(|plan| is_pending(plan) || !map.migrations.is_empty());
        let recovery_point = recovery_point(&state, &stats, larder_base::clock::unix_ms());
        let load_reports = stats.into_iter().map(|(no, stats)| (no, stats.load_report)).collect();
        ClusterStatus {
            hot_spots: hot_spots(&state, &load_reports, self.settings.number(setting!("split-after"))),
            mirrors: self.clients.mirrors.list(self.env()),
            load_reports,
            groups,
            migration_percent: migrating_to.map(|plan| map.percent_towards(&plan.layout)),
            unready,
            trouble,
            moves,
            moving,
            repairs,
            scaling: scaling.filter(|_| migrating_to.is_none()),
            level,
            merged,
            stay_spread,
            spreads_soon: merged && has_outgrown_one_partition(&state) && !state.stays_single_partition(),
            colocating,
            databases,
            loads,
            partition_bytes,
            stalled,
            slow: self.cluster.member().slowness.slow_nodes().into_iter().map(|(no, slow)| (no.0, slow)).collect(),
            recovering: recovering.map(|no| no.0).collect(),
            cordoned: state.nodes.values().filter(|node| node.cordoned).map(|node| node.no.0).collect(),
            replicas: state.cluster.as_ref().map_or(0, |cluster| cluster.settings.replicas),
            settings,
            untouched: crate::app::untouched::evidence(self),
            losses: state.unacknowledged_losses(),
            may_have_partial_transactions: state.may_have_partial_transactions,
            recovery_point: recovery_point.filter(|_| self.cluster.replicas().wal().is_none()),
        }
    }
}

fn lacks_majority(
    state: &larder_metadata::MetadataState,
    record: &PartitionRecord,
    is_reached: impl Fn(NodeNo) -> bool,
) -> bool {
    let works = |replica: &&ReplicaId| is_reached(replica.node) && !state.is_dead(record, **replica);
    record.voters.iter().filter(works).count() <= record.voters.len() / 2
}

/// Whether a restarted member has yet to resume its replicas from its disk, or to replace a voter that it has lost.
fn awaits_replicas(state: &larder_metadata::MetadataState, no: NodeNo) -> bool {
    let is_lost = |record: &PartitionRecord| record.voters.iter().any(|it| it.node == no && state.is_dead(record, *it));
    state.nodes.get(&no).is_some_and(|node| node.resuming) || state.partitions.iter().any(is_lost)
}

fn settings_status(state: &larder_metadata::MetadataState, stats: &AllStats) -> SettingsStatus {
    let members = state.nodes.values().filter(|node| !node.state.is_gone());
    let warnings = members.map(|node| (node.no.0, state.credentials.files_of(node.no).warnings));
    SettingsStatus {
        values: state.shared_settings.clone(),
        disagreements: state.disagreements(),
        kept_defaults: state.declarations.kept_defaults.iter().cloned().collect(),
        spared_percent: larder_cluster::upgrade::spared_percent(state, stats),
        file_warnings: warnings.filter(|(_, warnings)| !warnings.is_empty()).collect(),
        credentials_rollout: state.credentials.rollout(&state.nodes).map(|nodes| nodes.iter().map(|no| no.0).collect()),
    }
}
