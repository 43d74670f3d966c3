//! The dashboard's data (`/status.json`): the status of the cluster as `larder status --json` has it, and the stats of
//! this node that INFO and `/metrics` have, too. Counters are since the start; the page makes rates of them.
//!
//! It names no clients and no arguments. Where [`names_keys`] allows that, it has the patterns of protected keys, and
//! hot and big keys are at `/keys.json`.

use larder_base::clock;
use larder_base::per_core::Counter;
use larder_commands::cluster::larder::{Status, Transactions};
use larder_config::{SavePoints, Settings, setting};
use larder_engine::node::{KeyspaceStats, MemoryStats, NodePort, PersistenceStats};
use larder_engine::spec::table;
use larder_telemetry::{CommandCounters, TransactionReport};
use serde_json::{Value, json};
use std::sync::Arc;

/// The node and its cluster at this moment. Only items that are here are counted: to ask the other nodes each second
/// would cost more than all the rest.
pub(super) async fn render(node: Arc<dyn NodePort>) -> String {
    let cluster = node.status().await;
    let status = Status::for_reader(&node.topology(), cluster, names_keys(node.settings()));
    let now_ns = clock::boot_ns();
    let overview = json!({
        "version": env!("CARGO_PKG_VERSION"),
        "run": node.facts().run_id,
        "now_ms": now_ns / 1_000_000,
        "uptime_seconds": now_ns.saturating_sub(node.facts().started_boot_ns) / 1_000_000_000,
        "warnings": status.warnings(),
        "notes": status.notes(),
        "cluster": status,
        "databases": databases(&node.keyspace()),
        "memory": memory(&*node),
        "clients": { "connected": node.clients().len(), "max": node.settings().live().maxclients() },
        "saves": persistence(&*node),
        "commands_per_second": node.stats().recent(),
        "counters": counters(&*node),
        "commands": commands(&*node),
        "transactions": transactions(&*node, now_ns),
        "names_keys": names_keys(node.settings()),
    });
    overview.to_string()
}

/// Whether the HTTP port names keys and their prefixes. They are user data, so by default they are shown only behind a
/// token.
pub(super) fn names_keys(settings: &Settings) -> bool {
    match &*settings.get(setting!("http-keys")) {
        "yes" => true,
        "no" => false,
        _ => !settings.get(setting!("http-token")).is_empty(),
    }
}

/// The distributed transactions that this node has coordinated. The example names no keys.
fn transactions(node: &dyn NodePort, now_ns: u64) -> Transactions {
    Transactions::new(TransactionReport::new(node.stats(), node.transaction_locks(), now_ns), |_| false)
}

fn databases(keyspace: &KeyspaceStats) -> Value {
    let each = keyspace.databases.iter();
    each.map(|(no, stats)| json!({ "database": no.0, "keys": stats.keys, "expires": stats.expires })).collect()
}

fn memory(node: &dyn NodePort) -> Value {
    let MemoryStats { used, peak, resident, machine, .. } = node.memory();
    let live = node.settings().live();
    json!({
        "used": used,
        "peak": peak,
        "max": live.maxmemory(),
        "policy": live.policy(),
        "resident": resident,
        "machine": machine,
    })
}

fn persistence(node: &dyn NodePort) -> Value {
    let PersistenceStats { since_ms, last_ms, has_failed, bytes, count, changes, loading, .. } =
        node.persistence_stats();
    let points = SavePoints::parse(&node.settings().get(setting!("save"))).unwrap_or_default();
    json!({
        "on": !points.is_empty(),
        "under_way": since_ms.is_some(),
        // Before the first checkpoint, `last_ms` is the start of the node.
        "seconds_ago": (count > 0).then(|| clock::unix_ms().saturating_sub(last_ms) / 1000),
        "failed": has_failed,
        "bytes": bytes,
        "changes": changes,
        "loaded_percent": loading.map(|loading| loading.loaded_bytes * 100 / loading.total_bytes.max(1)),
    })
}

fn counters(node: &dyn NodePort) -> Value {
    let (stats, count) = (node.stats(), Counter::get);
    json!({
        "commands": count(&stats.commands_processed),
        "hits": count(&stats.keyspace_hits),
        "misses": count(&stats.keyspace_misses),
        "evicted": count(&stats.evicted_keys),
        "expired": count(&stats.expired_keys),
        "errors": count(&stats.error_replies),
        "input_bytes": count(&stats.input_bytes),
        "output_bytes": count(&stats.output_bytes),
    })
}

/// The commands that were called, each with its latency histogram: pairs of an upper bound in nanoseconds and the calls
/// in that bucket.
fn commands(node: &dyn NodePort) -> Value {
    let all = table::named().iter().enumerate().map(|(ordinal, (name, _))| (name, node.stats().command(ordinal)));
    let called = all.filter(|(_, counters)| counters.calls.get() > 0);
    let shown = |(name, counters): (&String, &CommandCounters)| {
        json!({
            "name": name,
            "calls": counters.calls.get(),
            "failed": counters.failed_calls.get(),
            "times": counters.times.filled().collect::<Vec<_>>(),
        })
    };
    called.map(shown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use larder_commands::stub_node::{StubNode, topology};
    use larder_engine::client::PortKind;

    fn overview(node: &Arc<StubNode>) -> Value {
        let text = render(Arc::clone(node) as _).now_or_never().expect("the stub answers at once");
        serde_json::from_str(&text).unwrap()
    }

    #[test]
    fn it_has_the_status_and_the_stats_of_the_node() {
        let node = StubNode::new();
        let mut alone = topology(2, &[1, 2, 2]);
        alone.nodes[1].connected = false;
        *node.topology.lock() = Arc::new(alone);
        let ordinal = table::named().iter().position(|(name, _)| name == "get").unwrap();
        let get = node.stats.command(ordinal);
        get.calls.add(3);
        get.times.add(1000, 3);
        node.stats.keyspace_hits.add(2);
        node.stats.transaction_example.offer(0, || larder_telemetry::Example::new("mset", [(0, "secret")]));
        let shown = overview(&node);
        assert_eq!(shown["transactions"]["example"], "MSET");
        assert_eq!(shown["cluster"]["nodes"][1]["leads"], 2);
        let warnings = shown["warnings"].as_array().unwrap();
        assert!(warnings.iter().any(|text| text.as_str().unwrap().contains("6380) cannot be reached")), "{warnings:?}");
        assert_eq!(shown["databases"][1], json!({ "database": 5, "keys": 1, "expires": 0 }));
        assert_eq!((&shown["memory"]["used"], &shown["memory"]["max"]), (&json!(2048), &json!(0)));
        assert_eq!((&shown["counters"]["hits"], &shown["saves"]["on"]), (&json!(2), &json!(true)));
        assert_eq!(shown["commands"], json!([{ "name": "get", "calls": 3, "failed": 0, "times": [[1024, 3]] }]));
    }

    #[test]
    fn key_names_are_shown_only_with_a_token() {
        let settings = Settings::default();
        let set = |name: &str, value: &str| settings.set(&[(name.into(), value.into())]).unwrap();
        assert!(!names_keys(&settings));
        set("http-keys", "yes");
        assert!(names_keys(&settings));
        set("http-keys", "token");
        set("http-token", "open sesame");
        assert!(names_keys(&settings));
        set("http-keys", "no");
        assert!(!names_keys(&settings));
    }

    #[test]
    fn it_names_neither_keys_nor_clients() {
        let node = StubNode::new();
        let mut session = node.connect(PortKind::Client);
        node.run(&mut session, "CLIENT SETNAME somebody");
        node.run(&mut session, "ECHO secret");
        let shown = overview(&node).to_string();
        assert!(!["somebody", "secret", "50000"].iter().any(|word| shown.contains(word)), "{shown}");
    }
}
