//! Command tips: how a cluster client may split a command, and whether the reply is the same each time
//! (<https://redis.io/docs/latest/develop/reference/command-tips/>).

use larder_engine::{CommandSpec, Fanout, Handler};

/// The reply may differ between calls, and between replicas.
pub const VARIES: &str = "nondeterministic_output";
/// The reply is the same except for the order of its elements.
pub const UNORDERED: &str = "nondeterministic_output_order";
/// To be sent to every node.
pub const ALL_NODES: &str = "request_policy:all_nodes";
/// To be sent to every node that leads slots.
pub const ALL_SHARDS: &str = "request_policy:all_shards";
/// The merged reply is OK if all replies are.
pub const ALL_SUCCEED: &str = "response_policy:all_succeeded";
/// The merged reply is the smallest one.
pub const LEAST: &str = "response_policy:agg_min";
/// Clients need to know the command to merge its replies.
pub const SPECIAL: &str = "response_policy:special";

/// The tips of a command: those of its row, or those that follow from how its keys are split.
pub fn of(spec: &CommandSpec) -> Vec<&'static str> {
    if let Some(tips) = spec.tips {
        return tips.to_vec();
    }
    let (request, fanout) = match spec.handler {
        Handler::ReadFanout(_, fanout) | Handler::WriteFanout(_, fanout) => ("request_policy:multi_shard", fanout),
        Handler::ReadAll(_, fanout) | Handler::WriteAll(_, fanout) => (ALL_SHARDS, fanout),
        Handler::Scan(..) => return vec![VARIES, "request_policy:special", SPECIAL],
        _ => return Vec::new(),
    };
    let mut tips = vec![request];
    match fanout {
        Fanout::Sum => tips.push("response_policy:agg_sum"),
        Fanout::AllOk | Fanout::StoredPairs => tips.push(ALL_SUCCEED),
        Fanout::Concat | Fanout::ListedKeys => tips.push(UNORDERED),
        Fanout::Any => tips.extend([VARIES, SPECIAL]),
        Fanout::PerKey => {}
    }
    tips
}
