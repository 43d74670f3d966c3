//! Scaling advice for operators and autoscalers: whether the cluster needs more nodes or could do with fewer.
//!
//! The thresholds have a wide hysteresis, so that a node that was just added is not removed again.

use crate::planning::plan;
use crate::stats::{AllStats, PeerStats};
use larder_base::topology::NodeState;
use larder_engine::node::plan::{Change, PlannedNode};
use larder_engine::node::{HitForecast, Scaling};
use larder_metadata::{MetadataState, NodeRecord};

/// Scale out if a node that does not evict uses more of its memory than this.
const FULL_PERCENT: u64 = 80;
/// Scale out if that would raise the hit ratio by this many points.
const GAIN_POINTS_MIN: f64 = 1.0;
/// Without a forecast of hits, scale out if a full node evicts keys that were idle for less than this.
const UNUSED_SECONDS_MIN: u64 = 600;
/// Scale out if the average CPU utilization exceeds this.
const BUSY_PERCENT: u64 = 75;
/// Scale in only if the remaining nodes stay within these percentages of memory and CPU.
const FULL_PERCENT_WITHOUT: u64 = 60;
const BUSY_PERCENT_WITHOUT: u64 = 50;

/// Returns the scaling advice; `None` while nodes are unreachable or rebalancing is in progress.
pub fn advise(state: &MetadataState, stats: &AllStats) -> Option<Scaling> {
    let up: Vec<&NodeRecord> = state.nodes.values().filter(|node| node.state == NodeState::Up).collect();
    let mut members = state.nodes.values().filter(|node| node.state != NodeState::Left);
    let is_settled = members.all(|node| node.state == NodeState::Up && state.is_settled(node.no));
    let known: Option<Vec<&PeerStats>> = up.iter().map(|node| stats.get(&node.no)).collect();
    let known = known.filter(|known| is_settled && !known.is_empty())?;
    let nodes = up.len();
    let advice = |wanted, reason: String| Some(Scaling { nodes, wanted, remove: None, reason });
    let busy_percent = known.iter().map(|one| one.busy_percent).sum::<u64>() / nodes as u64;
    // Up to the replication factor every node holds all data, so only a node beyond that relieves the others.
    let more = (nodes + 1).max(state.replicas() + 1);
    let forecast = HitForecast::sum(known.iter().filter_map(|one| one.report.hit_forecast.as_ref()));
    let memory_percent = (100 * more / (more - 1)) as u64;
    let hits = forecast.map(|forecast| (forecast.percent_at(100), forecast.percent_at(memory_percent)));
    for (node, one) in up.iter().zip(&known) {
        let full_percent = 100 * one.used_bytes / one.budget_bytes.max(1);
        let reason = match (hits, one.unused_seconds) {
            (Some((now, then)), _) if then >= now + GAIN_POINTS_MIN && full_percent > FULL_PERCENT => {
                format!("more memory would raise the hit ratio from {now:.1} to {then:.1} %")
            }
            (None, Some(seconds)) if seconds < UNUSED_SECONDS_MIN => {
                format!("{} evicts keys that were used {seconds} seconds ago", node.client)
            }
            (_, None) if !one.evicts && one.budget_bytes > 0 && full_percent > FULL_PERCENT => {
                format!("{} uses {full_percent} % of its memory", node.client)
            }
            _ => continue,
        };
        return match state.stays_single_partition() {
            true => {
                advice(nodes, format!("{reason}. Keys are together: more nodes help only after larder keys spread"))
            }
            false => advice(more, reason),
        };
    }
    if busy_percent > BUSY_PERCENT && !state.stays_single_partition() {
        return advice(nodes + 1, format!("the nodes use {busy_percent} % of their CPU"));
    }
    // The last one that joined: orchestrators remove that one first, too.
    let last = *up.last()?;
    let busy_percent_without = busy_percent * nodes as u64 / (nodes as u64 - 1).max(1);
    if nodes > state.replicas().max(1) && busy_percent_without <= BUSY_PERCENT_WITHOUT {
        let change = Change::Drain { node: last.name.to_string() };
        let without = plan(state, stats, &change, Some(last.no)).ok()?;
        let is_roomy = |node: &PlannedNode| {
            node.replicas_then == 0
                || node.budget_bytes > 0 && 100 * node.used_bytes_then <= FULL_PERCENT_WITHOUT * node.budget_bytes
        };
        if without.nodes.iter().all(is_roomy) {
            let reason = format!("the others have room for what {} holds", last.client);
            return Some(Scaling { nodes, wanted: nodes - 1, remove: Some(last.name.to_string()), reason });
        }
    }
    advice(nodes, "memory and CPU are sufficient, and no node can be spared".to_owned())
}
