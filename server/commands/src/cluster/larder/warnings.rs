//! The notes and warnings of LARDER STATUS.

use super::mirrors;
use super::status::{NodeStatus, Status};
use larder_base::feature_level::FeatureLevel;
use larder_base::topology::NOT_MEMBER;
use larder_engine::node::plan::{replicas as counted, size, time};
use larder_engine::node::{DatabaseMemory, FollowState, Repair, ReplicationSource};
use std::collections::BTreeSet;

impl Status {
    /// Describes the progress of an upgrade, if one is in progress.
    pub fn upgrade(&self) -> Option<String> {
        let members = || self.nodes.iter().filter(|node| !node.is_gone());
        let level_of = |node: &NodeStatus| FeatureLevel::of_version(&node.version);
        // The program that shows this may be newer than all nodes.
        let target = members().map(level_of).max()?;
        if self.level == 0 || self.level >= target.0 {
            return None;
        }
        let old: Vec<&str> = members().filter(|node| level_of(node) < target).map(|node| &*node.client).collect();
        Some(match old.is_empty() {
            true => {
                format!("all nodes are upgraded, and can still be rolled back{}", self.finishing_advice())
            }
            false => format!("an upgrade is under way: older versions run at {}", old.join(", ")),
        })
    }

    /// The sources of REPLICAOF, and the nodes that follow them.
    fn followed(&self) -> impl Iterator<Item = (&str, &ReplicationSource)> {
        self.nodes.iter().filter_map(|node| Some((&*node.client, node.load.as_ref()?.report.follows.as_ref()?)))
    }

    /// The problems that nodes report. One that several have, such as that of a feed, is named once.
    fn node_troubles(&self) -> Vec<String> {
        let mut nodes_by_trouble: Vec<(&String, Vec<&str>)> = self.trouble.iter().map(|own| (own, vec![""])).collect();
        for node in self.nodes.iter().filter(|node| node.id != self.me) {
            let Some(trouble) = node.load.as_ref().and_then(|load| load.report.trouble.as_ref()) else { continue };
            match nodes_by_trouble.iter_mut().find(|(known, _)| *known == trouble) {
                Some((_, nodes)) => nodes.push(&node.client),
                None => nodes_by_trouble.push((trouble, vec![&node.client])),
            }
        }
        let describe = |(trouble, nodes): (&String, Vec<&str>)| {
            let first = if nodes[0].is_empty() { "this node".to_owned() } else { format!("node {}", nodes[0]) };
            let others = if nodes.len() > 1 { format!(" (also at {})", nodes[1..].join(", ")) } else { String::new() };
            format!("{first} needs attention: {trouble}{others}")
        };
        nodes_by_trouble.into_iter().map(describe).collect()
    }

    /// The problems that make a cluster degraded, although its nodes are reachable.
    pub fn troubles(&self) -> Vec<String> {
        let slow = self.nodes.iter().filter_map(|it| Some(format!("node {} needs attention: {}", it.client, it.slow?)));
        let sources = self.followed().filter_map(|(node, ReplicationSource { host, port, trouble, .. })| {
            Some(format!("{node} follows {host}:{port} (REPLICAOF), and lacks some of its data: {}", trouble.as_ref()?))
        });
        self.node_troubles().into_iter().chain(slow).chain(sources).collect()
    }

    fn cordon_note(&self, node: &NodeStatus) -> String {
        let advice = self.command(&format!("uncordon {}", node.no));
        format!("node {} is cordoned, and leads only where no other node can: {advice} ends that", node.client)
    }

    /// Says if the loss of one node would stop writes, although there are several.
    fn redundancy_warning(&self) -> Option<String> {
        let text = match self.nodes.iter().filter(|node| node.state == "up").count() {
            _ if self.replicas == 2 => {
                "replicas is 2, which survives no failure: a write needs both replicas, however many nodes there \
                 are. Move the keys to a cluster that is founded with replicas 3"
            }
            2 => "two nodes need each other for writes; add a third to survive the loss of one",
            _ => return None,
        };
        Some(text.to_owned())
    }

    fn sentinel_warning(&self) -> Option<String> {
        let text = "StackExchange.Redis connects through Sentinel, and may not fail over while every node calls itself \
                    the master: CONFIG SET sentinel-replica-role slave";
        self.nodes
            .iter()
            .flat_map(|node| &node.load)
            .any(|load| load.report.needs_replica_role)
            .then(|| text.to_owned())
    }

    /// What nodes say of their cluster and Sentinel clients, each text once.
    fn client_notes(&self) -> BTreeSet<String> {
        self.nodes.iter().flat_map(|node| &node.load).flat_map(|load| load.report.client_notes.clone()).collect()
    }

    /// Says if `on-partition-loss miss` waits for more nodes.
    fn loss_note(&self) -> Option<String> {
        let is_small = self.nodes.iter().filter(|node| !node.is_gone()).count() < 3;
        (is_small && self.wants_misses()).then(|| "on-partition-loss miss needs at least three nodes".to_owned())
    }

    fn wants_misses(&self) -> bool {
        self.settings.values.get("on-partition-loss").is_some_and(|value| value == "miss")
    }

    /// What an operator may want to know, although nothing is wrong.
    pub fn notes(&self) -> Vec<String> {
        let note = |(node, followed): (&str, &ReplicationSource)| {
            let state = match (followed.state, followed.behind_bytes()) {
                (FollowState::Connecting, _) => "not connected".to_owned(),
                (FollowState::Copying, _) => format!("{} % of its items are copied", followed.copied_percent),
                (FollowState::Connected, 0) => "in step".to_owned(),
                (FollowState::Connected, bytes) => format!("{} behind", size(bytes)),
            };
            format!("{node} follows {}:{} (REPLICAOF): {state}", followed.host, followed.port)
        };
        self.followed()
            .filter(|(_, followed)| followed.trouble.is_none())
            .map(note)
            .chain(self.nodes.iter().filter(|node| node.cordoned).map(|node| self.cordon_note(node)))
            .chain(self.setting_notes())
            .chain(self.client_notes())
            .chain(self.rollout_note())
            .chain(self.loss_note())
            .chain(self.protection.notes(self.wants_misses()))
            .chain(self.recovery_point.map(|point| match point.age_seconds {
                Some(seconds) => format!("a crash of all nodes would return to the state of {} ago", time(seconds)),
                None => "a crash of all nodes would lose all keys".to_owned(),
            }))
            .chain(self.spreads_soon.then(|| "rebalancing begins once the cluster has changed to sharded mode".into()))
            .chain(self.migration_percent.map(|percent| format!("keys are migrating between partitions: {percent} %")))
            .collect()
    }

    /// Whether the node that answers has been told that it is no longer a member.
    pub fn is_forgotten(&self) -> bool {
        self.reason.as_ref().is_some_and(|reason| reason.contains(NOT_MEMBER))
    }

    /// What an operator should attend to.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        warnings.extend(self.reason.iter().map(|reason| format!("this node is not ready: {reason}")));
        // Members refuse the links of a forgotten node, so its view of them is stale and no basis for advice.
        if self.is_forgotten() {
            return warnings;
        }
        let unreachable = self.nodes.iter().filter(|node| !node.connected && node.state != "left");
        warnings.extend(unreachable.map(|node| self.unreachable_warning(node)));
        let unserved: Vec<String> =
            self.partitions.iter().filter(|p| !p.served).map(|p| p.partition.to_string()).collect();
        if !unserved.is_empty() {
            let partitions = unserved.join(", ");
            warnings
                .push(format!("no writes to partition {partitions}: the leader or most replicas cannot be reached"));
        }
        if self.losses > 0 {
            let (losses, advice) = (self.losses, self.command("acknowledge"));
            let parts = match self.may_have_partial_transactions {
                true => "Transactions, scripts and commands on keys of several partitions may have survived in part. ",
                false => "",
            };
            warnings.push(format!(
                "acknowledged writes may be lost: partitions have restarted empty or from an older state ({losses} in all). \
                 {parts}{advice} ends this warning"
            ));
        }
        warnings.extend(self.upgrade());
        warnings.extend(self.troubles());
        warnings.extend(self.protection.warnings());
        warnings.extend(self.credential_warnings());
        warnings.extend(self.mirrors.iter().flat_map(mirrors::warnings));
        warnings.extend(self.hot_spots.iter().map(ToString::to_string));
        for node in &self.nodes {
            let unloaded = node.load.iter().flat_map(|load| &load.report.unloaded);
            warnings.extend(unloaded.map(|text| format!("node {}: {text}", node.client)));
        }
        // Until rebalancing has ended, it is not known which nodes get no replica.
        let is_placed = self.merged && self.moves.is_empty() && !self.spreads_soon;
        for node in self.nodes.iter().filter(|node| is_placed && node.state == "up" && node.replicas == 0) {
            warnings.push(format!(
                "node {} holds no keys: they are together, on as many nodes as there are replicas{}",
                node.client,
                self.spreading_advice()
            ));
        }
        // Deleting a little frees only a little, so the warning stays until there is real headroom. A small database
        // may be a few percent below its limit after it has refused a write.
        let is_full =
            |one: &&DatabaseMemory| one.policy == "noeviction" && one.max > 0 && one.used >= one.max / 100 * 90;
        for DatabaseMemory { database, .. } in self.databases.iter().filter(is_full) {
            warnings.push(format!(
                "database {database} is full or nearly so, and refuses writes beyond its limit: delete keys, or let it take \
                 more (maxmemory-databases)"
            ));
        }
        warnings.extend(self.sentinel_warning());
        warnings.extend(self.redundancy_warning());
        warnings
    }

    /// Names an unreachable node, and says what happens to its replicas.
    fn unreachable_warning(&self, node: &NodeStatus) -> String {
        let id = node.id.get(..8).unwrap_or(&node.id);
        if node.state == "down" {
            return format!("node {id} ({}) is removed, and listed until its replicas are replaced", node.client);
        }
        let repair = match node.repair {
            _ if node.awaited => format!(
                ". Partitions wait for it, since it may have their latest items: start it, or go on without them by {}",
                self.removal_advice(id)
            ),
            None | Some(Repair::Never) => String::new(),
            Some(Repair::TooFewNodes) => ". There are too few other nodes to rebuild its replicas".to_owned(),
            Some(Repair::NoMemory) => ". The others have no room for its replicas".to_owned(),
            Some(Repair::Due { in_seconds }) => {
                format!(". Its replicas are rebuilt on others in {}", time(in_seconds))
            }
            Some(Repair::Begun) if node.replicas > 0 => format!(
                ". It has been away for longer than repair-after: {} are still to be rebuilt on others",
                counted(node.replicas)
            ),
            Some(Repair::Begun) if self.wants_misses() && self.partitions.iter().all(|it| it.replicas.len() == 1) => {
                ". Its partitions have restarted empty on others; it gets partitions again when it is back".to_owned()
            }
            Some(Repair::Begun) => {
                ". Its replicas were rebuilt on others; it gets replicas again when it is back".to_owned()
            }
        };
        let (client, peer) = (&node.client, &node.peer);
        format!("node {id} ({client}) cannot be reached at its peer address {peer}{repair}")
    }
}
