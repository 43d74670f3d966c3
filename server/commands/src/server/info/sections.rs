//! The sections of INFO, in Redis's order.

use crate::server::module;
use larder_base::clock;
use larder_config::setting;
use larder_engine::acl::denials::Reason;
use larder_engine::client::PortKind;
use larder_engine::cpu_time::cpu_times;
use larder_engine::node::{ConnectionContext, DatabaseMemory, FollowState, KeyspaceStats, NodeStats};
use larder_engine::scripts::vm::REDIS_VERSION;
use larder_engine::spec::table;
use larder_keyspace::{DatabaseStats, reclaim};
use std::fmt::{Display, Write};
use std::sync::atomic::Ordering::Relaxed;

/// A section of INFO.
pub(super) struct Section {
    /// Its name, as an argument of INFO.
    pub name: &'static str,
    /// Whether INFO without arguments leaves it out.
    pub on_request: bool,
    /// Writes its fields.
    pub write: fn(&ConnectionContext<'_>, &mut String),
}

const fn section(name: &'static str, write: fn(&ConnectionContext<'_>, &mut String)) -> Section {
    Section { name, on_request: false, write }
}

pub(super) static SECTIONS: &[Section] = &[
    section("server", server),
    section("clients", clients),
    section("memory", memory),
    section("persistence", persistence),
    section("stats", stats),
    section("replication", replication),
    section("cpu", cpu),
    section("modules", modules),
    section("search", search),
    Section { on_request: true, ..section("commandstats", command_stats) },
    section("errorstats", error_stats),
    Section { on_request: true, ..section("latencystats", latency_stats) },
    section("cluster", cluster),
    // Its stats may come from other nodes, so it is written last.
    section(KEYSPACE, |_, _| {}),
];

/// The name of the last section.
pub(super) const KEYSPACE: &str = "keyspace";

fn field(out: &mut String, name: &str, value: impl Display) {
    let _ = write!(out, "{name}:{value}\r\n");
}

/// Writes a size in bytes and its human-readable form.
fn bytes(out: &mut String, name: &str, bytes: u64) {
    field(out, name, bytes);
    field(out, &format!("{name}_human"), human(bytes));
}

/// Redis's `bytesToHuman`.
fn human(bytes: u64) -> String {
    let units = [(40, 'T'), (30, 'G'), (20, 'M'), (10, 'K')];
    match units.iter().find(|(shift, _)| bytes >= 1 << shift) {
        Some((shift, unit)) => format!("{:.2}{unit}", bytes as f64 / (1u64 << shift) as f64),
        None => format!("{bytes}B"),
    }
}

fn proc_text(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok().map(|text| text.trim().to_string())
}

fn server(context: &ConnectionContext<'_>, out: &mut String) {
    let (node, facts) = (context.node, context.node.facts());
    field(out, "redis_version", REDIS_VERSION);
    field(out, "larder_version", env!("CARGO_PKG_VERSION"));
    field(out, "redis_mode", context.session.port.redis_mode());
    let kernel = (proc_text("/proc/sys/kernel/ostype"), proc_text("/proc/sys/kernel/osrelease"));
    if let (Some(system), Some(release)) = kernel {
        field(out, "os", format_args!("{system} {release} {}", std::env::consts::ARCH));
    }
    field(out, "arch_bits", usize::BITS);
    field(out, "multiplexing_api", "epoll");
    field(out, "process_id", std::process::id());
    field(out, "run_id", &facts.run_id);
    field(out, "node_id", crate::cluster::my_name(&node.topology()));
    let port = match context.session.port {
        PortKind::Client | PortKind::Sentinel => facts.client_port,
        PortKind::Cluster => facts.cluster_port,
        PortKind::Replica => node.settings().number(setting!("replica-port")) as u16,
    };
    field(out, "tcp_port", port);
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    field(out, "server_time_usec", now.as_micros());
    let uptime = clock::boot_ns().saturating_sub(facts.started_boot_ns) / 1_000_000_000;
    field(out, "uptime_in_seconds", uptime);
    field(out, "uptime_in_days", uptime / 86_400);
    if let Ok(path) = std::env::current_exe() {
        field(out, "executable", path.display());
    }
    field(out, "config_file", node.settings().file().map(|path| path.display().to_string()).unwrap_or_default());
    field(out, "threads", larder_base::cpus::count());
    field(out, "availability_zone", larder_base::text::printable(&node.settings().get(setting!("zone"))));
    let ports = [facts.client_port, facts.cluster_port].into_iter().filter(|_| !node.settings().is_socket_only());
    let tcp = ports.map(|port| format!("name=tcp,bind={},port={port}", facts.bind.join(",bind=")));
    let unix = node.settings().text(setting!("unixsocket")).map(|path| format!("name=unix,bind={path}"));
    for (number, listener) in tcp.chain(unix).enumerate() {
        field(out, &format!("listener{number}"), listener);
    }
}

fn clients(context: &ConnectionContext<'_>, out: &mut String) {
    let clients = context.node.clients().list();
    field(out, "connected_clients", clients.len());
    field(out, "cluster_connections", context.node.links().len());
    field(out, "maxclients", context.node.settings().live().maxclients());
    field(out, "blocked_clients", clients.iter().filter(|client| client.is_blocked()).count());
    field(out, "tracking_clients", context.node.clients().tracking.stats()[0]);
    field(out, "pubsub_clients", clients.iter().filter(|client| client.is_subscribed()).count());
    let watched: Vec<u64> = clients.iter().map(|client| client.watching.load(Relaxed)).filter(|n| *n > 0).collect();
    field(out, "watching_clients", watched.len());
    field(out, "total_watched_keys", watched.iter().sum::<u64>());
    let (blocking, on_nokey) = context.stat(NodeStats::blocking_keys, |cached| &cached.blocking_keys);
    field(out, "total_blocking_keys", blocking);
    field(out, "total_blocking_keys_on_nokey", on_nokey);
}

fn memory(context: &ConnectionContext<'_>, out: &mut String) {
    let memory = context.memory();
    let live = context.node.settings().live();
    bytes(out, "used_memory", memory.used);
    if let Some(resident) = memory.resident {
        bytes(out, "used_memory_rss", resident);
    }
    bytes(out, "used_memory_peak", memory.peak);
    let percent = |part: u64, whole: u64| format!("{:.2}%", part as f64 * 100.0 / whole.max(1) as f64);
    field(out, "used_memory_peak_perc", percent(memory.used, memory.peak));
    field(out, "used_memory_overhead", memory.overhead());
    field(out, "used_memory_startup", memory.startup);
    field(out, "used_memory_dataset", memory.net_dataset());
    field(out, "used_memory_dataset_perc", percent(memory.net_dataset(), memory.net()));
    if let Some(machine) = memory.machine {
        bytes(out, "total_system_memory", machine);
    }
    bytes(out, "maxmemory", live.maxmemory());
    let databases = context.stat(NodeStats::database_memory, |cached| &cached.database_memory);
    // Job queues read this field to see whether their keys can be evicted.
    let selected = databases.iter().find(|one| one.database == context.session.database.0);
    field(out, "maxmemory_policy", selected.map_or(live.policy(), |one| &one.policy));
    for DatabaseMemory { database, used, max, policy } in databases {
        field(out, &format!("maxmemory_db{database}"), format_args!("used={used},max={max},policy={policy}"));
    }
    if let Some(resident) = memory.resident {
        field(out, "mem_fragmentation_ratio", format_args!("{:.2}", resident as f64 / memory.used.max(1) as f64));
        field(out, "mem_fragmentation_bytes", resident as i64 - memory.used as i64);
    }
    field(out, "mem_clients_normal", memory.clients);
    field(out, "mem_replication_backlog", memory.logs);
    field(out, "compressed_values", memory.compression.values);
    field(out, "compression_saved_bytes", memory.compression.saved_bytes);
    field(out, "compression_dictionaries", memory.compression.dictionaries);
    field(out, "mem_compression_dictionaries", memory.compression.dictionary_bytes);
    let (pending, freed) = reclaim::stats();
    field(out, "lazyfree_pending_objects", pending);
    field(out, "lazyfreed_objects", freed);
    let scripts = &context.node.clients().scripts;
    let (heap, functions) = (scripts.heap_bytes.load(Relaxed) as u64, scripts.functions());
    bytes(out, "used_memory_lua", heap);
    field(out, "used_memory_vm_eval", heap);
    bytes(out, "used_memory_vm_total", heap);
    field(out, "used_memory_scripts_eval", scripts.text_bytes());
    field(out, "used_memory_functions", functions.bytes());
    bytes(out, "used_memory_scripts", (scripts.text_bytes() + functions.bytes()) as u64);
    field(out, "number_of_cached_scripts", scripts.count());
    field(out, "number_of_functions", functions.count());
    field(out, "number_of_libraries", functions.libraries.len());
    field(out, "mem_allocator", "mimalloc");
}

fn persistence(context: &ConnectionContext<'_>, out: &mut String) {
    let (persistence, now) = (context.persistence_stats(), clock::unix_ms());
    let seconds = |since_ms: Option<u64>| since_ms.map_or(-1, |since_ms| (now.saturating_sub(since_ms) / 1000) as i64);
    // A script holds the lock of its partition.
    let is_loading = persistence.loading.is_some() || context.session.in_script.is_none() && context.node.is_loading();
    field(out, "loading", u8::from(is_loading));
    field(out, "async_loading", 0);
    field(out, "rdb_changes_since_last_save", persistence.changes);
    field(out, "rdb_bgsave_in_progress", u8::from(persistence.since_ms.is_some()));
    field(out, "rdb_last_save_time", persistence.last_ms / 1000);
    field(out, "rdb_last_bgsave_status", if persistence.has_failed { "err" } else { "ok" });
    field(out, "rdb_last_bgsave_time_sec", persistence.last_seconds.map_or(-1, |seconds| seconds as i64));
    field(out, "rdb_current_bgsave_time_sec", seconds(persistence.since_ms));
    field(out, "rdb_saves", persistence.count);
    field(out, "aof_enabled", u8::from(persistence.log.is_some()));
    if let Some(log) = persistence.log {
        // An AOF rewrite corresponds to a checkpoint.
        field(out, "aof_rewrite_in_progress", u8::from(persistence.since_ms.is_some()));
        field(out, "aof_rewrite_scheduled", u8::from(log.has_gaps));
        field(out, "aof_last_bgrewrite_status", if persistence.has_failed { "err" } else { "ok" });
        field(out, "aof_last_write_status", if log.is_full { "err" } else { "ok" });
        field(out, "aof_current_size", persistence.bytes + log.bytes);
        field(out, "aof_base_size", persistence.bytes);
    } else {
        // Redis shows these without an AOF, too, and its dashboards read them.
        field(out, "aof_rewrite_in_progress", 0);
        field(out, "aof_rewrite_scheduled", 0);
        field(out, "aof_last_bgrewrite_status", "ok");
        field(out, "aof_last_write_status", "ok");
    }
    if let Some(loading) = persistence.loading {
        let (total, loaded) = (loading.total_bytes.max(1) as f64, loading.loaded_bytes as f64);
        let took = seconds(Some(loading.started_ms)) as f64;
        field(out, "loading_start_time", loading.started_ms / 1000);
        field(out, "loading_total_bytes", loading.total_bytes);
        field(out, "loading_loaded_bytes", loading.loaded_bytes);
        field(out, "loading_loaded_perc", format_args!("{:.2}", loaded * 100.0 / total));
        field(out, "loading_eta_seconds", ((total - loaded) * took / loaded.max(1.0)) as u64);
    }
}

fn stats(context: &ConnectionContext<'_>, out: &mut String) {
    let stats = context.node.stats();
    field(out, "total_connections_received", stats.connections_received.get());
    field(out, "total_commands_processed", stats.commands_processed.get());
    let rates = stats.rates();
    field(out, "instantaneous_ops_per_sec", rates.commands);
    field(out, "total_net_input_bytes", stats.input_bytes.get());
    field(out, "total_net_output_bytes", stats.output_bytes.get());
    let kibibytes = |bytes: u64| format!("{:.2}", bytes as f64 / 1024.0);
    field(out, "instantaneous_input_kbps", kibibytes(rates.input_bytes));
    field(out, "instantaneous_output_kbps", kibibytes(rates.output_bytes));
    field(out, "rejected_connections", stats.connections_rejected.get());
    field(out, "expired_subkeys", stats.expired_fields.get());
    field(out, "expired_keys", stats.expired_keys.get());
    let (overdue, expires) =
        (context.stat(NodeStats::overdue_items, |cached| &cached.overdue_items), context.keyspace().total().expires);
    field(out, "expired_stale_perc", format_args!("{:.2}", overdue as f64 * 100.0 / (expires as f64).max(1.0)));
    field(out, "cache_leases", stats.cache_leases.get());
    field(out, "cache_early_refreshes", stats.cache_early_refreshes.get());
    field(out, "cache_computations_saved", stats.cache_computations_saved.get());
    field(out, "cache_void_tokens", larder_telemetry::VOID_TOKENS.load(Relaxed));
    field(out, "cache_invalidations", stats.cache_invalidations.get());
    field(out, "cache_waiters", stats.cache_waiters.load(Relaxed));
    field(out, "evicted_keys", stats.evicted_keys.get());
    let in_script = context.session.in_script.as_ref().map(|cached| cached.keyspace.total().blessed);
    field(out, "blessed_keys", in_script.unwrap_or_else(|| context.node.blessed_keys(context.session.port)));
    field(out, "evicted_clients", stats.evicted_clients.get());
    field(out, "keyspace_hits", stats.keyspace_hits.get());
    field(out, "keyspace_misses", stats.keyspace_misses.get());
    field(out, "evicted_scripts", context.node.clients().scripts.evicted.load(Relaxed));
    let [channels, patterns, shard_channels] = context.node.clients().subscriptions.counts();
    field(out, "pubsub_channels", channels);
    field(out, "pubsub_patterns", patterns);
    field(out, "pubsubshard_channels", shard_channels);
    let [_, keys, items, prefixes] = context.node.clients().tracking.stats();
    field(out, "tracking_total_keys", keys);
    field(out, "tracking_total_items", items);
    field(out, "tracking_total_prefixes", prefixes);
    field(out, "total_error_replies", stats.error_replies.get());
    field(out, "client_output_buffer_limit_disconnections", stats.output_limit_disconnections.get());
    let denials = &context.node.clients().access.denials;
    for (name, reason) in [
        ("auth", Reason::Auth),
        ("cmd", Reason::Command),
        ("key", Reason::Key),
        ("channel", Reason::Channel),
        ("db", Reason::Database),
        ("tls_cert", Reason::TlsCert),
    ] {
        field(out, &format!("acl_access_denied_{name}"), denials.count(reason));
    }
    distributed_transactions(context, out);
}

/// Larder's own fields of the section `stats`.
fn distributed_transactions(context: &ConnectionContext<'_>, out: &mut String) {
    let stats = context.node.stats();
    field(out, "distributed_transactions", stats.transactions_committed.get());
    field(out, "distributed_transactions_retried", stats.transactions_retried.get());
    field(out, "distributed_transaction_conflicts", stats.transaction_conflicts.get());
    field(out, "distributed_transaction_usec", stats.transaction_microseconds.get());
    for (name, percent) in [("distributed_transaction_p50_usec", 50.0), ("distributed_transaction_p99_usec", 99.0)] {
        field(out, name, stats.transaction_latency.percentile(percent).div_ceil(1000));
    }
    let locks = context.stat(NodeStats::transaction_locks, |cached| &cached.transaction_locks);
    field(out, "distributed_transaction_locks", locks);
    field(out, "distributed_transaction_locks_resolved", stats.transactions_resolved.get());
    field(out, "distributed_reads", stats.distributed_reads.get());
    field(out, "distributed_reads_repeated", stats.distributed_reads_repeated.get());
    field(out, "migrated_keys", stats.migrated_keys.get());
    field(out, "migrated_bytes", stats.migrated_bytes.get());
}

/// See ROLE: every node takes writes, and replicas belong to partitions, not to nodes.
fn replication(context: &ConnectionContext<'_>, out: &mut String) {
    let is_following = u8::from(context.node.clients().following.is_active((context.node.env().boot_ns)()));
    match context.node.followed() {
        None => match crate::server::role::read_master(context) {
            None => field(out, "role", "master"),
            Some(master) => {
                field(out, "role", "slave");
                field(out, "master_host", master.host);
                field(out, "master_port", master.port);
                field(out, "master_link_status", "up");
                field(out, "master_sync_in_progress", 0);
                field(out, "slave_repl_offset", 0);
                field(out, "slave_read_only", is_following);
            }
        },
        Some(followed) => {
            field(out, "role", "slave");
            field(out, "master_host", followed.host);
            field(out, "master_port", followed.port);
            let is_up = followed.state == FollowState::Connected;
            field(out, "master_link_status", if is_up { "up" } else { "down" });
            if let Some(trouble) = followed.trouble {
                field(out, "master_last_error", trouble.replace(['\r', '\n'], " "));
            }
            field(out, "master_sync_in_progress", u8::from(followed.state == FollowState::Copying));
            field(out, "slave_read_repl_offset", followed.received);
            field(out, "slave_repl_offset", followed.repeated);
            field(out, "slave_read_only", is_following);
        }
    }
    field(out, "following", is_following);
    field(out, "connected_slaves", 0);
    field(out, "master_failover_state", "no-failover");
    field(out, "master_replid", &context.node.facts().run_id);
    field(out, "master_repl_offset", context.stat(NodeStats::log_position, |cached| &cached.log_position));
    field(out, "second_repl_offset", -1);
}

fn cpu(_: &ConnectionContext<'_>, out: &mut String) {
    if let Some([user, system, children_user, children_system]) = cpu_times() {
        for (name, time) in [
            ("used_cpu_sys", system),
            ("used_cpu_user", user),
            ("used_cpu_sys_children", children_system),
            ("used_cpu_user_children", children_user),
        ] {
            field(out, name, format_args!("{}.{:02}0000", time / 100, time % 100));
        }
    }
}

fn search(context: &ConnectionContext<'_>, out: &mut String) {
    let usage = context.node.index_usage();
    field(out, "search_number_of_indexes", context.node.search_catalog().iter().count());
    field(out, "search_documents", usage.documents);
    bytes(out, "search_used_memory_indexes", usage.bytes);
    field(out, "search_errors_indexing_failures", usage.failures);
    field(out, "search_indexing_backlog", usage.backlog);
}

fn modules(context: &ConnectionContext<'_>, out: &mut String) {
    for name in module::built_in(context.node.level()) {
        let rest = "api=1,filters=0,usedby=[],using=[],options=[]";
        field(out, "module", format_args!("name={name},ver={},{rest}", module::VERSION));
    }
}

fn command_stats(context: &ConnectionContext<'_>, out: &mut String) {
    for (ordinal, (name, _)) in table::named().iter().enumerate() {
        let counters = context.node.stats().command(ordinal);
        let [calls, usec, rejected, failed] =
            [&counters.calls, &counters.microseconds, &counters.rejected_calls, &counters.failed_calls]
                .map(|counter| counter.get());
        // A container itself never runs, but a call without a valid subcommand counts as rejected.
        if calls + rejected == 0 {
            continue;
        }
        let per_call = usec as f64 / calls.max(1) as f64;
        let stats = format!(
            "calls={calls},usec={usec},usec_per_call={per_call:.2},rejected_calls={rejected},failed_calls={failed}"
        );
        field(out, &format!("cmdstat_{name}"), stats);
    }
}

/// Percentiles of the time that calls took, in microseconds.
fn latency_stats(context: &ConnectionContext<'_>, out: &mut String) {
    for (ordinal, (name, _)) in table::named().iter().enumerate() {
        let counters = context.node.stats().command(ordinal);
        if counters.calls.get() > 0 {
            let [half, most, nearly_all] =
                [50.0, 99.0, 99.9].map(|percent| counters.times.percentile(percent) as f64 / 1000.0);
            let stats = format_args!("p50={half:.3},p99={most:.3},p99.9={nearly_all:.3}");
            field(out, &format!("latency_percentiles_usec_{name}"), stats);
        }
    }
}

fn error_stats(context: &ConnectionContext<'_>, out: &mut String) {
    for (prefix, count) in context.node.stats().errors() {
        field(out, &format!("errorstat_{prefix}"), format_args!("count={count}"));
    }
}

fn cluster(context: &ConnectionContext<'_>, out: &mut String) {
    field(out, "cluster_enabled", u8::from(context.session.port.is_cluster()));
}

/// The fields of the last section.
pub(super) fn keyspace(keyspace: &KeyspaceStats, out: &mut String) {
    for (database, stats) in &keyspace.databases {
        let DatabaseStats { keys, expires, subexpiry, .. } = stats;
        let average_ttl_ms = stats.average_ttl_ms();
        let stats = format_args!("keys={keys},expires={expires},avg_ttl={average_ttl_ms},subexpiry={subexpiry}");
        field(out, &format!("db{database}"), stats);
    }
}

#[cfg(test)]
mod tests {
    use super::human;

    #[test]
    fn sizes_read_as_in_redis() {
        assert_eq!(human(0), "0B");
        assert_eq!(human(1023), "1023B");
        assert_eq!(human(1_113_816), "1.06M");
        assert_eq!(human(25_276_502_016), "23.54G");
    }
}
