//! `/metrics`, in Prometheus's text format
//! (<https://prometheus.io/docs/instrumenting/exposition_formats/#text-based-format>).

use super::node::feeds::FeedHealth;
use super::node::{Node, index_usage};
use super::overview;
use larder_base::clock;
use larder_base::per_core::Counter;
use larder_cluster::member::rebalancing::moves;
use larder_cluster::node::admin::scaling::advise;
use larder_commands::cluster::larder::top;
use larder_engine::node::indexes::IndexUsage;
use larder_engine::node::mirrors::MirrorStatus;
use larder_engine::node::{
    DatabaseMemory, ExternalReplication, FollowState, NodePort, NodeStats, Persistence, ReplicationSource,
};
use larder_engine::spec::table;
use larder_engine::{Family, Handler};
use larder_replication::partition::{Contention, Role, WorkingKind, check};
use larder_telemetry::{Durations, KeyReport, PrefixStats};
use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::sync::atomic::Ordering;
use tokio::runtime::Handle;

/// Maximum number of prefixes that get their own series.
const PREFIXES_SHOWN: usize = 50;
const SLOTS_SHOWN: usize = 10;

/// The page as written so far.
#[derive(Default)]
struct Page(String);

impl Page {
    /// Writes the header of a metric.
    fn about(&mut self, name: &str, kind: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP larder_{name} {help}\n# TYPE larder_{name} {kind}");
    }

    /// One sample with labels.
    fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        let _ = write!(self.0, "larder_{name}");
        for (at, (label, text)) in labels.iter().enumerate() {
            let text = text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            let _ = write!(self.0, "{}{label}=\"{text}\"", if at == 0 { '{' } else { ',' });
        }
        let _ = writeln!(self.0, "{} {value}", if labels.is_empty() { "" } else { "}" });
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.about(name, "gauge", help);
        self.sample(name, &[], value);
    }

    fn counter(&mut self, name: &str, help: &str, value: &Counter) {
        self.about(name, "counter", help);
        self.sample(name, &[], value.get());
    }

    /// The samples of one histogram, whose durations add up to `sum_us`.
    fn histogram(&mut self, name: &str, labels: &[(&str, &str)], durations: &Durations, sum_us: u64) {
        let bounds = durations.buckets().map(|(ns, calls)| ((ns as f64 / 1e9).to_string(), calls));
        for (bound, calls) in bounds.chain([("+Inf".to_owned(), durations.calls())]) {
            self.sample(&format!("{name}_bucket"), &[labels, &[("le", &bound)]].concat(), calls);
        }
        self.sample(&format!("{name}_sum"), labels, sum_us as f64 / 1e6);
        self.sample(&format!("{name}_count"), labels, durations.calls());
    }
}

/// All metrics of a node.
pub(super) fn render(node: &Node) -> String {
    let mut page = Page::default();
    process(&mut page, node);
    traffic(&mut page, node);
    commands(&mut page, node);
    durations(&mut page, node);
    transactions(&mut page, node);
    data(&mut page, node);
    working_memory(&mut page, node);
    cache(&mut page, node);
    let keys = node.stats.key_use.report(clock::boot_ns());
    slots(&mut page, &keys);
    prefixes(&mut page, node, keys);
    following(&mut page, node);
    mirrors(&mut page, node);
    indexes(&mut page, node);
    cores(&mut page, node);
    cluster(&mut page, node);
    page.0
}

fn process(page: &mut Page, node: &Node) {
    page.about("build_info", "gauge", "Version of this node; the value is always 1.");
    page.sample("build_info", &[("version", env!("CARGO_PKG_VERSION"))], 1);
    let uptime = clock::boot_ns().saturating_sub(node.facts.started_boot_ns) / 1_000_000_000;
    page.gauge("uptime_seconds", "Seconds since the node started.", uptime);
    let name = "certificate_end_timestamp_seconds";
    page.about(
        name,
        "gauge",
        "Unix time of the earliest certificate expiry in a file, by the setting that names the file.",
    );
    for (file, end_ms) in node.certificates.loaded.iter().flat_map(|certificates| certificates.ends_ms()) {
        page.sample(name, &[("file", &file.to_string())], end_ms / 1000);
    }
    let persistence = node.persistence_stats();
    page.gauge(
        "last_save_timestamp_seconds",
        "Unix time of the last successful checkpoint, or of the node's start.",
        persistence.last_ms / 1000,
    );
    page.gauge("last_save_failed", "1 if the last checkpoint failed.", u8::from(persistence.has_failed));
    page.gauge("saved_bytes", "Size of the checkpoint, if one was written since the start.", persistence.bytes);
    page.gauge(
        "log_waits_for_disk",
        "1 while the disk is too full for the write-ahead log. A single node then refuses writes.",
        u8::from(persistence.log.is_some_and(|log| log.is_full)),
    );
    page.gauge("unsaved_changes", "Changes since the last checkpoint started.", persistence.changes);
    page.gauge("ready", "1 if all replicas on this node are caught-up voters.", u8::from(node.readiness().is_ok()));
}

fn traffic(page: &mut Page, node: &Node) {
    let stats = &node.stats;
    page.gauge("connected_clients", "Open client connections.", node.clients.len());
    page.gauge("maxclients", "Maximum number of client connections.", node.settings.live().maxclients());
    page.counter("connections_received_total", "Connections accepted.", &stats.connections_received);
    page.counter("connections_rejected_total", "Connections refused.", &stats.connections_rejected);
    page.counter("tls_handshakes_total", "Completed TLS handshakes with clients.", &stats.tls_handshakes);
    page.counter(
        "tls_refused_certificates_total",
        "Clients refused because of their certificate, or because they had none.",
        &stats.tls_refused_certificates,
    );
    page.counter(
        "tls_failed_handshakes_total",
        "Client TLS handshakes that failed for other reasons, such as distrust of the node's certificate.",
        &stats.tls_failed_handshakes,
    );
    page.counter("network_input_bytes_total", "Bytes read from clients.", &stats.input_bytes);
    page.counter("network_output_bytes_total", "Bytes written to clients.", &stats.output_bytes);
    let closed = &stats.output_limit_disconnections;
    page.counter("output_limit_disconnections_total", "Clients closed because they read too slowly.", closed);
    let evicted = &stats.evicted_clients;
    page.counter(
        "evicted_clients_total",
        "Clients closed because pending replies exceeded maxmemory-clients.",
        evicted,
    );
    page.gauge("waiting_reply_bytes", "Pending replies that clients have not read yet.", node.clients.replies.bytes());
    page.counter("forwarded_commands_total", "Commands forwarded to another node.", &stats.forwarded_commands);
    page.gauge("peer_connections", "Connections to other nodes.", node.cluster.peers().connections());
    let peers = node.cluster.peers().traffic();
    page.about("peer_messages_total", "counter", "Messages sent to other nodes.");
    page.sample("peer_messages_total", &[], peers.messages());
    page.about("peer_messages_received_total", "counter", "Messages received from other nodes.");
    page.sample("peer_messages_received_total", &[], peers.received());
    page.about(
        "peer_writes_total",
        "counter",
        "Socket writes to other nodes; one may carry messages of many Raft groups.",
    );
    page.sample("peer_writes_total", &[], peers.writes());
    page.about("error_replies_total", "counter", "Error replies, by error prefix.");
    for (prefix, count) in stats.errors() {
        page.sample("error_replies_total", &[("prefix", &prefix)], count);
    }
}

fn commands(page: &mut Page, node: &Node) {
    let called: Vec<_> = table::named()
        .iter()
        .enumerate()
        .filter(|(_, (_, spec))| !matches!(spec.handler, Handler::Container(_)))
        .map(|(ordinal, (name, _))| (name.as_str(), node.stats.command(ordinal)))
        .filter(|(_, counters)| [&counters.calls, &counters.rejected_calls].iter().any(|counter| counter.get() > 0))
        .collect();
    page.about("commands_total", "counter", "Commands executed.");
    for (name, counters) in &called {
        page.sample("commands_total", &[("command", name)], counters.calls.get());
    }
    page.about("command_seconds_total", "counter", "Time spent in commands.");
    for (name, counters) in &called {
        let seconds = counters.microseconds.get() as f64 / 1e6;
        page.sample("command_seconds_total", &[("command", name)], seconds);
    }
    page.about("command_failures_total", "counter", "Commands that ran and answered an error.");
    for (name, counters) in &called {
        page.sample("command_failures_total", &[("command", name)], counters.failed_calls.get());
    }
    page.about("command_rejections_total", "counter", "Commands refused before they ran.");
    for (name, counters) in &called {
        page.sample("command_rejections_total", &[("command", name)], counters.rejected_calls.get());
    }
}

/// A histogram for each family of commands that was used: 26 series each, since Prometheus has to keep them all.
fn durations(page: &mut Page, node: &Node) {
    let mut families: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    for (ordinal, (_, spec)) in table::named().iter().enumerate() {
        families.entry(Family::wire(spec.family)).or_default().push(ordinal);
    }
    let name = "command_duration_seconds";
    page.about(name, "histogram", "Command execution time on this node, excluding waits, by command family.");
    for (family, ordinals) in families {
        let durations = node.stats.durations(family, &ordinals);
        if durations.calls() == 0 {
            continue;
        }
        let us = |ordinal: &usize| node.stats.command(*ordinal).microseconds.get();
        page.histogram(name, &[("family", family)], &durations, ordinals.iter().map(us).sum());
    }
}

/// A transaction is counted at its coordinator, the client's node; a lock at the leader of its partition.
fn transactions(page: &mut Page, node: &Node) {
    let stats = &node.stats;
    let help = "Transactions over several partitions that this node has coordinated and committed.";
    page.counter("distributed_transactions_total", help, &stats.transactions_committed);
    let help = "Committed distributed transactions that needed more than one attempt.";
    page.counter("distributed_transactions_retried_total", help, &stats.transactions_retried);
    let help = "Round trips in which scripts and commands that combine partitions have got values and replies.";
    page.counter("distributed_transaction_round_trips_total", help, &stats.transaction_rounds);
    let help = "Bytes of values, replies and writes that those have moved between this node and their partitions.";
    page.counter("distributed_transaction_bytes_total", help, &stats.transaction_bytes);
    let help = "Attempts of distributed transactions that met a locked key.";
    page.counter("distributed_transaction_conflicts_total", help, &stats.transaction_conflicts);
    let name = "distributed_transaction_duration_seconds";
    page.about(name, "histogram", "Time from the first attempt of a distributed transaction to its commit.");
    page.histogram(name, &[], &stats.transaction_durations(), stats.transaction_microseconds.get());
    let help = "Locks held in the partitions that this node leads: one for each transaction in each partition.";
    page.gauge("distributed_transaction_locks", help, node.transaction_locks());
    let help = "Locks of absent coordinators that this node has resolved.";
    page.counter("distributed_transaction_locks_resolved_total", help, &stats.transactions_resolved);
    page.counter("migrated_keys_total", "Keys that this node has moved between partitions.", &stats.migrated_keys);
    page.counter("migrated_bytes_total", "The memory of those keys.", &stats.migrated_bytes);
    page.counter(
        "distributed_reads_total",
        "Reads of several partitions that needed no lock.",
        &stats.distributed_reads,
    );
    let help = "Reads of several partitions that needed another round trip, because a key had just changed.";
    page.counter("distributed_reads_repeated_total", help, &stats.distributed_reads_repeated);
}

fn cache(page: &mut Page, node: &Node) {
    let stats = &node.stats;
    page.counter("cache_leases_total", "Leases that CACHE.GET has granted.", &stats.cache_leases);
    let help = "Leases for hot values that were about to expire.";
    page.counter("cache_early_refreshes_total", help, &stats.cache_early_refreshes);
    let help =
        "Calls of CACHE.GET that got a stale value, or waited for a new one, while another client had the lease.";
    page.counter("cache_computations_saved_total", help, &stats.cache_computations_saved);
    let help = "Calls of CACHE.SET that were refused for their token, in the partitions that this node leads.";
    page.about("cache_void_tokens_total", "counter", help);
    page.sample("cache_void_tokens_total", &[], larder_telemetry::VOID_TOKENS.load(Ordering::Relaxed));
    page.counter("cache_invalidations_total", "Calls of CACHE.INVALIDATE that succeeded.", &stats.cache_invalidations);
    page.gauge("cache_waiters", "Clients that wait in CACHE.GET.", stats.cache_waiters.load(Ordering::Relaxed));
    let feeds = node.feed_health();
    let mut each_feed = |metric: &str, help: &str, value: fn(&FeedHealth) -> f64| {
        page.about(metric, "gauge", help);
        for ((database, name), feed) in &feeds {
            page.sample(metric, &[("database", &database.0.to_string()), ("feed", name)], value(feed));
        }
    };
    let help = "Age of the last moment up to which a feed has invalidated.";
    each_feed("cache_feed_lag_seconds", help, |feed| feed.lag_ms as f64 / 1000.0);
    let help = "The lag of a feed from which older tagged keys are misses.";
    each_feed("cache_feed_max_lag_seconds", help, |feed| feed.lag_max_ms as f64 / 1000.0);
    let help = "Tables whose tagged keys are misses, since a feed does not see their changes.";
    each_feed("cache_feed_uncovered_tables", help, |feed| feed.uncovered as f64);
}

fn data(page: &mut Page, node: &Node) {
    let (keyspace, memory) = (node.keyspace().total(), node.memory());
    page.counter("keyspace_hits_total", "Lookups that found a key.", &node.stats.keyspace_hits);
    page.counter("keyspace_misses_total", "Lookups that found no key.", &node.stats.keyspace_misses);
    page.counter("expired_keys_total", "Keys removed because their TTL expired.", &node.stats.expired_keys);
    page.counter("expired_fields_total", "Hash fields removed because their TTL expired.", &node.stats.expired_fields);
    page.counter("evicted_keys_total", "Keys evicted because of a memory limit.", &node.stats.evicted_keys);
    page.gauge("keys", "Keys in the replicas on this node.", keyspace.keys);
    page.gauge("keys_with_deadline", "Keys that have a TTL.", keyspace.expires);
    page.gauge("blessed_keys", "Keys that BLESS protects from eviction.", keyspace.blessed);
    let protected: u64 = node.partitions().iter().map(|partition| partition.protected.lock().bytes()).sum();
    page.gauge("protected_bytes", "Memory of the protected keys that the node leads, as of the last scan.", protected);
    page.gauge("memory_used_bytes", "Memory of data, logs and clients.", memory.used);
    page.gauge("memory_peak_bytes", "Peak of the memory used.", memory.peak);
    page.gauge("memory_dataset_bytes", "Memory used by keys and values.", memory.dataset);
    page.gauge("memory_max_bytes", "The maxmemory limit; 0: none.", node.settings.live().maxmemory());
    page.gauge("compressed_values", "Values that are stored compressed.", memory.compression.values);
    page.gauge("compression_saved_bytes", "Memory that compression saves.", memory.compression.saved_bytes);
    page.gauge("compression_dictionaries", "Compression dictionaries in use.", memory.compression.dictionaries);
    let help = "Hit ratio that the keys which the node leads would have with this percentage of maxmemory.";
    page.about("forecast_hit_ratio", "gauge", help);
    if let Some(forecast) = node.maintenance.forecast() {
        for point in &forecast.points {
            for (policy, hits) in [("allkeys-lru", point.lru_hits), ("allkeys-auto", point.auto_hits)] {
                let labels = [("policy", policy), ("memory_percent", &point.memory_percent.to_string())];
                page.sample("forecast_hit_ratio", &labels, format!("{:.4}", forecast.percent(hits) / 100.0));
            }
        }
    }
    let databases = node.database_memory();
    page.about("database_memory_bytes", "gauge", "Memory of a database's items (maxmemory-databases).");
    for DatabaseMemory { database, used, .. } in &databases {
        page.sample("database_memory_bytes", &[("database", &database.to_string())], used);
    }
    page.about("database_memory_max_bytes", "gauge", "Memory quota of a database; 0: none.");
    for DatabaseMemory { database, max, .. } in &databases {
        page.sample("database_memory_max_bytes", &[("database", &database.to_string())], max);
    }
    if let Some(resident) = memory.resident {
        page.gauge("process_resident_memory_bytes", "Resident memory of the process.", resident);
    }
}

fn working_memory(page: &mut Page, node: &Node) {
    let working = node.cluster.budget().working_memory();
    page.about("working_memory_bytes", "gauge", "Memory that eviction does not free, by kind.");
    let kinds = WorkingKind::ALL.map(|(kind, name)| (name, working.held(kind)));
    for (kind, bytes) in kinds.into_iter().chain([("incoming_snapshots", working.incoming)]) {
        page.sample("working_memory_bytes", &[("kind", kind)], bytes);
    }
    page.gauge("working_memory_share_bytes", "Working memory that a full node may have; 0: no limit.", working.share);
    let help = "Connections whose long reply waits for its turn, since others hold the memory for such replies.";
    page.gauge("clients_awaiting_reply_memory", help, node.clients.replies.credit.waiters());
    let help =
        "Partitions whose checkpoint, backup or snapshot started again, since its pre-images took too much memory.";
    page.counter("snapshot_readers_revoked_total", help, &node.stats.readers_revoked);
    let help = "Replicas that discarded their stale items to make room for a snapshot.";
    page.counter("replicas_discarded_total", help, &node.stats.replicas_discarded);
    let resyncing = node.cluster.replicas().groups().iter().filter(|group| group.is_resyncing()).count();
    page.gauge("replicas_resyncing", "Replicas on this node that are getting new items from another one.", resyncing);
}

/// Whether this node is slow or cordoned.
fn avoidance(page: &mut Page, node: &Node) {
    let me = node.cluster.no();
    let slow = node.cluster.member().slowness.slow_nodes().get(&me).map(|slow| slow.cause);
    page.about("node_slow", "gauge", "1 while this node is judged slow, by cause: cpu, network or disk.");
    for (cause, name) in larder_engine::node::SlowCause::ALL {
        page.sample("node_slow", &[("cause", name)], u64::from(slow == Some(cause)));
    }
    let is_cordoned = node.cluster.state().nodes.get(&me).is_some_and(|record| record.cordoned);
    page.gauge("node_cordoned", "1 while this node is cordoned.", u64::from(is_cordoned));
}

/// The slots that take most memory.
fn slots(page: &mut Page, report: &KeyReport) {
    let shown = || report.slots.iter().take(SLOTS_SHOWN).map(|one| (one.slot.to_string(), one));
    let help = "Memory of a slot's keys in all databases, as of the last scan. Only the ten biggest slots that the node leads.";
    page.about("slot_bytes", "gauge", help);
    shown().for_each(|(slot, one)| page.sample("slot_bytes", &[("slot", &slot)], one.bytes));
    page.about("slot_keys", "gauge", "Keys in the slots of larder_slot_bytes.");
    shown().for_each(|(slot, one)| page.sample("slot_keys", &[("slot", &slot)], one.keys));
}

/// REPLICAOF metrics, on the node that received the command.
fn following(page: &mut Page, node: &Node) {
    let followed = node.followed().map(|one| (format!("{}:{}", one.host, one.port), one));
    let mut gauge = |name: &str, help: &str, value: fn(&ReplicationSource) -> u64| {
        page.about(name, "gauge", help);
        followed.iter().for_each(|(source, one)| page.sample(name, &[("source", source)], value(one)));
    };
    gauge(
        "source_in_step",
        "1 if the full sync from the REPLICAOF source is complete and its writes are being replicated, else 0. \
         Absent without REPLICAOF.",
        |one| (one.state == FollowState::Connected && one.trouble.is_none()).into(),
    );
    gauge(
        "source_behind_bytes",
        "Bytes received from the REPLICAOF source and not applied yet.",
        ReplicationSource::behind_bytes,
    );
}

/// Every node exports all mirrors.
fn mirrors(page: &mut Page, node: &Node) {
    let mirrors = node.clients.mirrors.list(node.env());
    let mut gauge = |name: &str, help: &str, value: fn(&MirrorStatus) -> f64| {
        page.about(name, "gauge", help);
        for mirror in &mirrors {
            page.sample(name, &[("mirror", &mirror.name), ("target", &mirror.target)], value(mirror));
        }
    };
    let help = "Lag of a mirror. It keeps growing during a first scan, and while the mirror does not report.";
    gauge("mirror_lag_seconds", help, |it| it.lag_ms.or(it.first_scan_ms).unwrap_or(0) as f64 / 1000.0);
    gauge("mirror_first_scan", "1 during the first scan of a mirror.", |it| it.lag_ms.is_none().into());
    gauge("mirror_report_age_seconds", "Age of a mirror's last report.", |it| it.report_age_ms as f64 / 1000.0);
    gauge("mirror_pending_keys", "Keys that a mirror has yet to copy.", |it| it.pending as f64);
    gauge("mirror_refused_keys", "Keys that a mirror's target has refused.", |it| it.refused as f64);
    gauge("mirror_trouble", "1 while a mirror reports a problem.", |it| it.trouble.is_some().into());
}

fn indexes(page: &mut Page, node: &Node) {
    let indexes = index_usage::for_http(node, index_usage::list(node, &[&index_usage::measure(node)]));
    page.gauge("search_indexes", "Search indexes of the cluster.", indexes.len());
    let mut gauge = |name: &str, help: &str, value: fn(&IndexUsage) -> u64| {
        page.about(name, "gauge", help);
        for it in &indexes {
            page.sample(name, &[("database", &it.database.to_string()), ("index", &it.name)], value(&it.usage));
        }
    };
    gauge("search_index_documents", "Documents of an index in the partitions that the node leads.", |it| it.documents);
    gauge("search_index_failures", "Indexing failures in the partitions that the node leads.", |it| it.failures);
    gauge("search_index_bytes", "Memory of an index on this node.", |it| it.bytes);
    gauge("search_index_backlog_keys", "Keys that this node has yet to index.", |it| it.backlog);
}

/// Selects one of the stats of a prefix.
type PrefixStat = fn(&PrefixStats) -> u64;

/// Keys by prefix. There is a bounded number of series, those of the prefixes that take most memory. There are none if
/// `http-keys` hides key names.
fn prefixes(page: &mut Page, node: &Node, report: KeyReport) {
    let is_shown = overview::names_keys(&node.settings);
    let mut report = if is_shown { report } else { KeyReport::default() };
    report.shorten(0, PREFIXES_SHOWN);
    // In Prometheus an empty label equals a missing one, so keys that begin with the delimiter are among those without
    // a prefix.
    let mut without = (Vec::new(), report.without);
    report.prefixes.extract_if(.., |(prefix, _)| prefix.is_empty()).for_each(|(_, stats)| without.1 += stats);
    let all = || report.prefixes.iter().chain(is_shown.then_some(&without));
    let metrics: [(&str, &str, &str, PrefixStat); 6] = [
        ("prefix_keys", "gauge", "Keys that the node leads, by prefix, as of the last scan (http-keys).", |one| {
            one.keys
        }),
        ("prefix_bytes", "gauge", "Memory of the keys that the node leads, by prefix.", |one| one.bytes),
        ("prefix_compression_saved_bytes", "gauge", "The part of that memory which compression saves.", |one| {
            one.saved_bytes
        }),
        ("prefix_hits_total", "counter", "Lookups that found a key, by prefix, estimated from samples.", |one| {
            one.hits
        }),
        ("prefix_misses_total", "counter", "Lookups that found no key, by prefix, estimated from samples.", |one| {
            one.misses
        }),
        ("prefix_evicted_keys_total", "counter", "Keys evicted, by prefix, estimated from samples.", |one| one.evicted),
    ];
    for (name, kind, help, stat) in metrics {
        page.about(name, kind, help);
        for (prefix, stats) in all() {
            page.sample(name, &[("prefix", &top::text(prefix))], stat(stats));
        }
    }
}

/// Shows how the node scales with its cores: how busy they are, and how often they wait for each other.
fn cores(page: &mut Page, node: &Node) {
    let each = || node.cores.iter().map(Handle::metrics).enumerate().map(|(core, metrics)| (core.to_string(), metrics));
    page.about("core_busy_seconds_total", "counter", "Time that a core's event loop was busy.");
    for (core, metrics) in each() {
        page.sample("core_busy_seconds_total", &[("core", &core)], metrics.worker_total_busy_duration(0).as_secs_f64());
    }
    page.about("core_sleeps_total", "counter", "Times that a core's event loop waited for events.");
    for (core, metrics) in each() {
        page.sample("core_sleeps_total", &[("core", &core)], metrics.worker_park_count(0));
    }

    let Contention { locks, waits, waited, timed_holds, held, shared_reads, sub_batches_kept, sub_batches_crossed } =
        node.cluster.routes().partitions().iter().map(|partition| partition.contention()).sum();
    page.about("partition_locks_total", "counter", "Times that a partition's lock was taken.");
    page.sample("partition_locks_total", &[], locks);
    page.about("partition_shared_reads_total", "counter", "Commands that ran under a partition's shared lock.");
    page.sample("partition_shared_reads_total", &[], shared_reads);
    page.about("partition_lock_wait_seconds", "summary", "Waits for a contended partition lock.");
    page.sample("partition_lock_wait_seconds_sum", &[], waited.as_secs_f64());
    page.sample("partition_lock_wait_seconds_count", &[], waits);
    page.about("partition_lock_hold_seconds", "summary", "Hold time of partition locks, sampled once in 256 holds.");
    page.sample("partition_lock_hold_seconds_sum", &[], held.as_secs_f64());
    page.sample("partition_lock_hold_seconds_count", &[], timed_holds);
    let help = "Sub-batches submitted to Raft groups, by whether they crossed to another core.";
    page.about("group_shares_total", "counter", help);
    page.sample("group_shares_total", &[("core", "same")], sub_batches_kept);
    page.sample("group_shares_total", &[("core", "other")], sub_batches_crossed);
}

fn applied_indexes(page: &mut Page, node: &Node) {
    page.about(
        "partition_applied_index",
        "gauge",
        "Index of the last log entry that a replica on this node has applied.",
    );
    for partition in node.cluster.routes().partitions().iter().filter(|partition| partition.role() != Role::Absent) {
        let index = partition.last_applied().map_or(0, |applied| applied.index);
        page.sample("partition_applied_index", &[("partition", &partition.id().0.to_string())], index);
    }
}

fn cluster(page: &mut Page, node: &Node) {
    let topology = node.topology();
    let roles: Vec<Role> = node.cluster.routes().partitions().iter().map(|partition| partition.role()).collect();
    let count = |wanted: fn(&Role) -> bool| roles.iter().filter(|role| wanted(role)).count();
    page.gauge("partitions", "Partitions of the cluster.", topology.partitions());
    page.gauge(
        "partitions_led",
        "Partitions that this node leads.",
        count(|role| matches!(role, Role::Leader | Role::Solo)),
    );
    page.gauge("partitions_held", "Partitions with a replica on this node.", count(|role| *role != Role::Absent));
    applied_indexes(page, node);
    let headless = topology.owners.iter().filter(|owners| owners.leader.is_none()).count();
    page.gauge("partitions_without_leader", "Partitions whose leader this node does not know.", headless);
    let is_down = |id| node.cluster.routes().is_down(larder_base::ids::PartitionId(id));
    let unserved =
        (0..).zip(&topology.owners).filter(|(id, owners)| !topology.is_served(owners) || is_down(*id)).count();
    page.gauge(
        "partitions_without_writes",
        "Partitions that accept no writes because their leader or a majority of their replicas is unreachable from \
         this node.",
        unserved,
    );
    page.gauge("cluster_nodes", "Nodes of the cluster.", topology.nodes.len());
    let connected = topology.nodes.iter().filter(|node| node.connected).count();
    page.gauge("cluster_nodes_connected", "Nodes that this node has a link to, itself included.", connected);
    let state = node.cluster.state();
    let away = state.nodes.values().filter(|record| record.away).count();
    let help = "Nodes unreachable for longer than repair-after, whose replicas are rebuilt on others.";
    page.gauge("cluster_nodes_away", help, away);
    avoidance(page, node);
    let stats = node.cluster.all_stats();
    let left = moves(&state, &stats, |_| true).1.unwrap_or_default();
    page.gauge("copies_moving", "Replicas that rebalancing has yet to transfer.", left.replicas);
    page.gauge(
        "copies_moving_bytes",
        "In-memory size of the data that rebalancing has yet to transfer.",
        left.bytes_left,
    );
    let loads = stats.get(&node.cluster.no()).into_iter().flat_map(|own| own.load_report.partitions.values());
    let help = "Load of the busiest partition that this node leads; from 0.8 on it is saturated.";
    page.gauge("partition_load_max_ratio", help, loads.map(|load| load.percent).max().unwrap_or(0) as f64 / 100.0);
    if let Some(scaling) = advise(&state, &stats) {
        let help = "Recommended number of nodes, by memory and CPU use; absent during rebalancing.";
        page.gauge("cluster_nodes_wanted", help, scaling.wanted);
    }
    let resynced = &node.stats.replicas_resynced;
    page.counter("copies_refilled_total", "Replicas that were resynced from another replica.", resynced);
    let panics = larder_base::panics::tally();
    page.about("command_panics_total", "counter", "Commands that failed on this node because their handler panicked.");
    page.sample("command_panics_total", &[], panics.commands);
    page.about(
        "panic_dropped_keys_total",
        "counter",
        "Keys dropped on this node because a command panicked while changing them.",
    );
    page.sample("panic_dropped_keys_total", &[], panics.dropped_keys);
    let quarantined = node.cluster.routes().partitions().iter().filter(|it| check::is_quarantined(it)).count();
    page.gauge(
        "replicas_quarantined",
        "Replicas on this node that serve nothing, since they may differ from the others.",
        quarantined,
    );
    let help = "Unix time of the panic that ended the previous process of this node; 0 if none did.";
    page.gauge("fatal_panic_timestamp_seconds", help, super::panics::previous().map_or(0, |it| it.time_ms / 1000));
    page.gauge("cluster_epoch", "Version of the placement.", topology.epoch);
    losses(page, &state);
}

fn losses(page: &mut Page, state: &larder_metadata::MetadataState) {
    page.about(
        "partition_losses_total",
        "counter",
        "Partitions restarted in a new generation from a replica that may lack acknowledged writes.",
    );
    page.sample("partition_losses_total", &[], state.losses());
    let help = "Those of the possible losses that `larder acknowledge` has not covered yet.";
    page.gauge("partition_losses_unacknowledged", help, state.unacknowledged_losses());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_written_as_prometheus_reads_them() {
        let mut page = Page::default();
        page.gauge("keys", "Items.", 3);
        page.sample("commands_total", &[("command", "get"), ("odd", "a\"b\\c\nd")], 1.5);
        assert_eq!(
            page.0,
            "# HELP larder_keys Items.\n# TYPE larder_keys gauge\nlarder_keys 3\n\
             larder_commands_total{command=\"get\",odd=\"a\\\"b\\\\c\\nd\"} 1.5\n"
        );
    }
}
