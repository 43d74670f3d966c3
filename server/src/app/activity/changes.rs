//! The events that follow from two states of the metadata, and from changed settings.

use super::event_log::Observation;
use larder_base::ids::NodeNo;
use larder_base::text::printable;
use larder_base::topology::NodeState;
use larder_config::{Kind, Setting, find};
use larder_engine::node::plan::replicas;
use larder_metadata::{LayoutPlan, MetadataState, NodeRecord, PartitionRecord};
use std::collections::BTreeSet;

/// A number that grows with the changes of the metadata.
pub(super) fn version(state: &MetadataState) -> u64 {
    state.epoch + state.revision()
}

/// How events name a node.
pub(super) fn name(node: &NodeRecord) -> String {
    format!("node {} ({})", node.no, printable(&node.client.to_string()))
}

/// What has happened between two states.
pub(super) fn between(before: &MetadataState, now: &MetadataState) -> Vec<Observation> {
    let mut seen = Vec::new();
    for node in now.nodes.values() {
        let was = before.nodes.get(&node.no);
        if was.is_none_or(|was| was.incarnation != node.incarnation) {
            seen.push(start(node, was.is_some()));
        }
        seen.extend(lifecycle(node, was.map_or(NodeState::Joining, |was| was.state), node.state));
        if was.is_some_and(|was| was.cordoned != node.cordoned) {
            let message = format!("{} was {}", name(node), if node.cordoned { "cordoned" } else { "uncordoned" });
            seen.push(
                Observation::new("cordon", format!("cordon/{}", node.no), node.cordoned, message).about(node.no.0),
            );
        }
        if was.is_some_and(|was| was.away != node.away) && !node.state.is_gone() {
            let text = match node.away {
                true if now.has_forfeited(node.no) => "has lost its lease: its partitions restart empty on others",
                true => "is away for longer than repair-after: its replicas are rebuilt on others",
                false => "gets replicas again",
            };
            let (subject, message) = (format!("away/{}", node.no), format!("{} {text}", name(node)));
            seen.push(
                Observation::new("rebalance", subject, node.away, message).about(node.no.0).warning_if(node.away),
            );
        }
    }
    let forgotten = before.nodes.values().filter(|node| !now.nodes.contains_key(&node.no));
    seen.extend(forgotten.filter_map(|node| lifecycle(node, node.state, NodeState::Left)));
    seen.extend(of_partitions(before, now));
    for (name, value) in &now.shared_settings {
        if let Some((_, setting)) = find(name).filter(|_| before.shared_settings.get(name) != Some(value)) {
            let message = format!("{} on all nodes", setting_change(setting, value));
            seen.push(Observation::new("setting", format!("setting/{name}"), value, message));
        }
    }
    if now.users.version != before.users.version {
        let message = "ACL users or passwords were changed".to_owned();
        seen.push(Observation::new("setting", "users", now.users.version, message));
    }
    if now.level != before.level {
        let message = format!("the upgrade is finished: the feature level is {}", now.level);
        seen.push(Observation::new("upgrade", "level", now.level, message));
    }
    seen
}

/// The first or a later start of a node.
pub(super) fn start(node: &NodeRecord, is_restart: bool) -> Observation {
    let (kind, verb) = if is_restart { ("restart", "restarted") } else { ("join", "joined") };
    let message = format!("{} {verb}, with version {}", name(node), printable(&node.version));
    Observation::new(kind, format!("start/{}/{}", node.no, node.incarnation.0), "", message).about(node.no.0)
}

fn lifecycle(node: &NodeRecord, from: NodeState, to: NodeState) -> Option<Observation> {
    let (kind, text) = match to {
        _ if from == to => return None,
        NodeState::Draining => ("drain", "is being drained"),
        NodeState::Up if from == NodeState::Draining => ("drain", "stays: its drain was cancelled"),
        NodeState::Joining | NodeState::Up => return None,
        NodeState::Down => ("remove", "was removed"),
        NodeState::Left => ("leave", "has left the cluster"),
    };
    let seen = Observation::new(kind, format!("state/{}", node.no), text, format!("{} {text}", name(node)));
    Some(seen.about(node.no.0).warning_if(to == NodeState::Down))
}

/// The number of replicas that are yet to be moved, added or dropped.
fn replicas_to_move(state: &MetadataState) -> usize {
    let of_partition = |record: &PartitionRecord| {
        let holders: Vec<NodeNo> = record.voters.iter().map(|replica| replica.node).collect();
        let lacking = |some: &[NodeNo], others: &[NodeNo]| some.iter().filter(|no| !others.contains(no)).count();
        lacking(&record.target, &holders).max(lacking(&holders, &record.target))
    };
    // A partition without voters is being founded.
    state.partitions.iter().filter(|record| !record.voters.is_empty()).map(of_partition).sum()
}

fn of_partitions(before: &MetadataState, now: &MetadataState) -> Vec<Observation> {
    let mut seen = Vec::new();
    let moving = replicas_to_move(now);
    if (moving > 0) != (replicas_to_move(before) > 0) {
        let message = match moving {
            0 if now.plan.as_ref().is_some_and(|plan| !plan.is_reached) => {
                "all replicas are in place, and keys are still migrating".to_owned()
            }
            0 => "rebalancing finished".to_owned(),
            _ => format!("rebalancing started: {} to move", replicas(moving)),
        };
        seen.push(Observation::new("rebalance", "rebalance", moving > 0, message));
    }
    for (partition, (was, record)) in before.partitions.iter().zip(&now.partitions).enumerate() {
        if record.losses > was.losses {
            let message = match record.emptied == Some(record.generation) {
                true => format!("partition {partition} has restarted empty"),
                false => format!("partition {partition} lost its majority, and may lack acknowledged writes"),
            };
            seen.push(
                Observation::new("failover", format!("loss/{partition}"), record.losses, message).warning_if(true),
            );
        }
    }
    let map_epoch = now.keys.settled();
    if map_epoch != before.keys.settled() {
        let text =
            if map_epoch.is_single_partition() { "merged into one partition" } else { "spread over all partitions" };
        seen.push(Observation::new("keys", "keys", map_epoch.0, format!("the keys were {text}")));
    }
    seen.extend(migration(before.plan.as_ref(), now.plan.as_ref()));
    seen
}

/// The start or the end of a split, a merge, or a change of affinity rules.
fn migration(before: Option<&LayoutPlan>, now: Option<&LayoutPlan>) -> Option<Observation> {
    let stage = |plan: &LayoutPlan| (plan.version, plan.is_reached);
    let plan = now.filter(|now| before.map(stage) != Some(stage(now)))?;
    let verb = if plan.is_reached { "have migrated" } else { "are migrating" };
    let message = match plan.layout.partitions().collect::<BTreeSet<_>>().len() {
        1 => format!("keys {verb} to one partition"),
        count => format!("keys {verb} to a layout of {count} partitions"),
    };
    Some(Observation::new("keys", "migration", format!("{:?}", stage(plan)), message))
}

/// Describes a new value. Free text is left out like a secret: it may name keys, users or files, and the HTTP port
/// shows events without a login.
pub(super) fn setting_change(setting: &Setting, value: &str) -> String {
    let is_text =
        matches!(setting.kind, Kind::Text | Kind::Words | Kind::KeyPatterns | Kind::HostPort | Kind::Networks);
    match setting.is_secret || is_text {
        true => format!("{} was changed", setting.name),
        false => format!("{} was set to \"{}\"", setting.name, printable(value)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::ids::{Incarnation, NodeName, ReplicaId};
    use larder_base::layout::Layout;
    use larder_base::topology::HostPort;
    use larder_config::SETTINGS;
    use larder_metadata::{MetadataCommand, Settings};

    fn cluster(nodes: &[(u32, NodeState)]) -> MetadataState {
        let address = HostPort { host: "h".into(), port: 1 };
        let record = |(no, (incarnation, state)): (u32, &(u32, NodeState))| NodeRecord {
            no: NodeNo(no),
            name: NodeName::default(),
            incarnation: Incarnation(*incarnation),
            token: 0,
            state: *state,
            client: address.clone(),
            cluster: address.clone(),
            replica: None,
            peer: address.clone(),
            weight: 1,
            zone: None,
            version: "0.3.0".into(),
            replaced: false,
            away: false,
            resuming: false,
            stopped: false,
            cordoned: false,
            lease: Default::default(),
        };
        MetadataState {
            nodes: (1..).zip(nodes).map(record).map(|node| (node.no, node)).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn each_step_in_the_life_of_a_node_is_an_event() {
        use NodeState::{Down, Draining, Joining, Left, Up};
        let kinds = |before: &[_], now: &[_]| -> Vec<_> {
            between(&cluster(before), &cluster(now)).into_iter().map(|seen| seen.kind).collect()
        };
        assert_eq!(kinds(&[(1, Up)], &[(2, Up), (1, Joining)]), ["restart", "join"]);
        assert_eq!(
            kinds(&[(1, Up), (1, Draining), (1, Up)], &[(1, Draining), (1, Up), (1, Down)]),
            ["drain", "drain", "remove"]
        );
        assert_eq!(kinds(&[(1, Draining), (1, Draining), (1, Left)], &[(1, Left)]), ["leave", "leave"]);
        assert!(kinds(&[(1, Joining), (1, Up)], &[(1, Up), (1, Up)]).is_empty());
    }

    #[test]
    fn rebalancing_has_not_finished_while_keys_migrate() {
        let (mut before, voter) = (MetadataState::default(), ReplicaId::default());
        let settings = Settings { partitions: 1, replicas: 1, hash_seed: [1; 16] };
        before.apply(MetadataCommand::CreateCluster { id: [9; 20], settings }).unwrap();
        before.partitions[0].voters = vec![voter];
        let mut now = before.clone();
        now.partitions[0].target = vec![voter.node];
        assert_eq!(between(&before, &now)[0].message, "rebalancing finished");
        let (layout, groups, load_splits) = (Layout::initial(1), Default::default(), Vec::new());
        now.plan = Some(LayoutPlan { version: 1, is_reached: false, layout, groups, load_splits });
        assert!(between(&before, &now)[0].message.ends_with("keys are still migrating"));
    }

    #[test]
    fn secrets_and_free_text_are_left_out() {
        let shown = |name, value| setting_change(find(name).unwrap().1, value);
        assert_eq!(shown("timeout", "30"), "timeout was set to \"30\"");
        assert_eq!(shown("notify-keyspace-stream", "a:key"), "notify-keyspace-stream was changed");
        let secrets: Vec<_> = SETTINGS.iter().filter(|setting| setting.is_secret).collect();
        assert!(!secrets.is_empty() && secrets.iter().all(|one| !setting_change(one, "sesame").contains("sesame")));
    }
}
