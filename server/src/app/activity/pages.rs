//! The cluster-wide data of the dashboard: `/cluster.json`, `/history.json` and `/events.json`. They name no keys and
//! no clients.

use super::exchange::{self, Report};
use super::{Node, workload};
use crate::app::node::index_usage;
use larder_base::clock;
use larder_base::ids::NodeNo;
use larder_commands::cluster::larder::{NodeStatus, Status};
use larder_telemetry::ClusterPage;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The JSON of a page, from what this node knows already.
pub fn page(node: &Node, page: ClusterPage) -> String {
    match page {
        ClusterPage::Cluster => cluster(node).to_string(),
        ClusterPage::History => {
            let history = node.activity.0.lock().history.to_json(clock::unix_ms());
            history.to_string()
        }
        ClusterPage::Events => serde_json::to_string(&super::events(node)).unwrap_or_default(),
    }
}

fn cluster(node: &Node) -> Value {
    let reports = exchange::reports(node);
    let workload = workload::of_cluster(node, &reports);
    let status = Status::new(&node.cluster.routes().topology(), node.cluster_status()).with_workload(&workload);
    let budgets = status.nodes.iter().filter_map(|node| Some(node.load.as_ref()?.budget_bytes));
    let reporting = status.nodes.iter().filter(|node| node.connected && reports.contains_key(&NodeNo(node.no)));
    let totals = json!({
        "budget_bytes": budgets.reduce(u64::saturating_add).filter(|bytes| *bytes > 0),
        "nodes": status.nodes.len(),
        "nodes_reporting": reporting.count(),
    });
    json!({
        "now_ms": clock::unix_ms(),
        "me": node.cluster.no(),
        "health": status.health,
        "totals": joined(totals, json!(workload.totals)),
        "nodes": status.nodes.iter().map(|node| node_json(node, reports.get(&NodeNo(node.no)))).collect::<Value>(),
        "links": links(&status, &reports),
        "indexes": index_usage::for_http(node, workload.indexes),
    })
}

/// An object with the fields of both.
fn joined(mut object: Value, more: Value) -> Value {
    if let (Value::Object(fields), Value::Object(more)) = (&mut object, more) {
        fields.extend(more);
    }
    object
}

fn node_json(node: &NodeStatus, report: Option<&Report>) -> Value {
    let load = node.load.as_ref();
    let described = json!({
        "no": node.no,
        "id": node.id,
        "client": node.client,
        "zone": node.zone.as_deref().unwrap_or_default(),
        "state": node.shown_state(),
        "dashboard": report.and_then(|report| report.dashboard.as_deref()),
        "leads": node.leads,
        "replicas": node.replicas,
        "budget_bytes": load.map(|load| load.budget_bytes).filter(|bytes| *bytes > 0),
        "cpu_percent": load.map(|load| load.busy_percent),
        "uptime_seconds": report.map(|report| report.uptime_seconds),
    });
    joined(described, json!(node.workload.unwrap_or_default()))
}

fn links(status: &Status, reports: &BTreeMap<NodeNo, Report>) -> Vec<Value> {
    let members = || status.nodes.iter().filter(|node| !node.is_gone()).map(|node| node.no);
    let pairs = members().flat_map(|from| members().filter(move |to| *to != from).map(move |to| (from, to)));
    let shown = |(from, to)| {
        let link = reports.get(&NodeNo(from)).and_then(|report| report.links.get(&to));
        let state = link.map_or("unknown", |link| if link.is_up { "up" } else { "down" });
        json!({ "from": from, "to": to, "state": state, "rtt_us": link.and_then(|link| link.rtt_us) })
    };
    pairs.map(shown).collect()
}
