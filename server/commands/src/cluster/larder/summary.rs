//! The beginning of LARDER STATUS: the cluster's health, its workload, and the table of nodes.

use super::{NodeStatus, Status};
use larder_engine::node::plan::size;
use larder_engine::node::{ClusterWorkload, Workload};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The health of a cluster, as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    /// `healthy`; `degraded` if something needs attention; `unavailable` if some keys cannot be written.
    pub state: String,
    /// How many nodes and partitions work.
    pub summary: String,
}

impl NodeStatus {
    /// Whether it was removed or has left.
    pub fn is_gone(&self) -> bool {
        matches!(self.state.as_str(), "down" | "left")
    }

    /// Its state, or what matters more: that it is `unreachable`, `slow` or `cordoned`.
    pub fn shown_state(&self) -> &str {
        match self.state.as_str() {
            _ if !self.connected && !self.is_gone() => "unreachable",
            "up" if self.slow.is_some() => "slow",
            "up" if self.cordoned => "cordoned",
            state => state,
        }
    }
}

/// A column: its title, whether it is aligned to the right, and a node's cell.
type Column<'a> = (&'static str, bool, &'a dyn Fn(&NodeStatus) -> String);

impl Status {
    /// Adds the workload, and the health for readers of the JSON.
    #[must_use]
    pub fn with_workload(mut self, workload: &ClusterWorkload) -> Self {
        self.nodes.iter_mut().for_each(|node| node.workload = workload.nodes.get(&node.no).copied());
        Self { health: Some(self.assess()), totals: Some(workload.totals), ..self }
    }

    /// Whether nothing needs an operator's attention.
    pub fn is_healthy(&self) -> bool {
        self.partitions.iter().all(|partition| partition.served)
            && self.nodes.iter().all(|node| node.connected || node.state == "left")
            && self.ready
            && self.troubles().is_empty()
    }

    fn assess(&self) -> Health {
        let (served, partitions) = (self.partitions.iter().filter(|one| one.served).count(), self.partitions.len());
        let members = || self.nodes.iter().filter(|node| !node.is_gone());
        let up = members().filter(|node| node.connected).count();
        let state = match () {
            () if served < partitions || served == 0 => "unavailable",
            () if self.is_healthy() => "healthy",
            () => "degraded",
        };
        let summary = match members().any(|node| node.no != 0) {
            true => format!("{up} of {} nodes up, {served} of {partitions} partitions served", members().count()),
            false => "this node has not joined a cluster yet".to_owned(),
        };
        Health { state: state.to_owned(), summary }
    }

    /// Writes the health and the totals, a line each.
    pub(super) fn write_summary(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Health { state, summary } = self.assess();
        let rebalancing = if self.moves.is_empty() && self.migration_percent.is_none() { "" } else { ", rebalancing" };
        let keys = match () {
            () if !f.alternate() => "",
            () if self.merged => ", keys together",
            () if self.colocating => ", keys are being brought together",
            () if self.stay_spread => ", keys stay spread",
            () => "",
        };
        writeln!(f, "{state}: {summary}{rebalancing}{keys}")?;
        // A node that is joining has no totals.
        if let Some(totals) = self.totals.filter(|totals| *totals != Workload::default()) {
            let [keys, memory, commands, hits] = cells(&totals);
            let reachable = || self.nodes.iter().filter(|node| node.connected);
            let limits = reachable().map(limit).try_fold(0, |sum, one| Some(one?.saturating_add(sum)));
            let is_silent = |node: &&NodeStatus| node.workload.is_none_or(|one| one.commands_per_second.is_none());
            let partial = match reachable().filter(is_silent).count() {
                0 => String::new(),
                silent => format!(" (without the commands of {silent} of the nodes)"),
            };
            writeln!(
                f,
                "keys {keys}, memory {memory}{}, commands/s {commands}, hit ratio {hits}{partial}",
                of(limits)
            )?;
        }
        if f.alternate() {
            writeln!(f, "epoch {}, level {}", self.epoch, self.level)?;
        }
        Ok(())
    }

    /// Writes what more memory, less memory or another policy would do to the hit ratio.
    pub(super) fn write_forecast(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some((forecast, limit)) = self.hit_forecast.as_ref().zip(self.nodes.iter().filter_map(limit).min()) else {
            return Ok(());
        };
        let ([half, now, twice], more) = ([50, 100, 200].map(|memory| forecast.percent_at(memory)), size(limit));
        write!(f, "{more} more on each node: hits from {now:.1} to {twice:.1} %; half the memory: {half:.1} %")?;
        match forecast.auto_percent() {
            auto if auto >= now + 0.5 => writeln!(f, "; allkeys-auto: {auto:.1} %"),
            _ => writeln!(f),
        }
    }

    /// Writes the table of nodes.
    pub(super) fn write_nodes(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let figure = |node: &NodeStatus, at: usize| {
            let used_bytes = node.load.as_ref().map(|load| load.used_bytes);
            cells(&node.workload.unwrap_or(Workload { used_bytes, ..Workload::default() }))[at].clone()
        };
        let columns: [Column<'_>; 14] = [
            // The number that appears in the log; a node that does not belong to a cluster yet has none.
            ("NO", true, &|node| if node.no == 0 { "-".to_owned() } else { node.no.to_string() }),
            ("NODE", false, &|node| format!("{:.8}{}", node.id, if node.id == self.me { "*" } else { "" })),
            ("STATE", false, &|node| node.shown_state().to_owned()),
            ("CLIENT", false, &|node| node.client.clone()),
            ("KEYS", true, &|node| figure(node, 0)),
            ("MEMORY", true, &|node| figure(node, 1) + &of(limit(node))),
            ("COMMANDS/S", true, &|node| figure(node, 2)),
            ("HIT RATIO", true, &|node| figure(node, 3)),
            ("LEADS", true, &|node| node.leads.to_string()),
            ("COPIES", true, &|node| node.replicas.to_string()),
            ("VERSION", false, &|node| node.version.clone()),
            ("CLUSTER", false, &|node| node.cluster.clone()),
            ("PEER", false, &|node| node.peer.clone()),
            ("ZONE", false, &|node| node.zone.clone().unwrap_or_else(|| "-".to_owned())),
        ];
        let is_shown = |title| match title {
            "VERSION" => f.alternate() || self.nodes.windows(2).any(|pair| pair[0].version != pair[1].version),
            "CLUSTER" | "PEER" => f.alternate(),
            "ZONE" => self.nodes.iter().any(|node| node.zone.is_some()),
            _ => true,
        };
        let mut lines = vec![String::new(); 1 + self.nodes.len()];
        for (title, is_right, cell) in columns.into_iter().filter(|(title, ..)| is_shown(*title)) {
            let texts: Vec<String> = std::iter::once(title.to_owned()).chain(self.nodes.iter().map(cell)).collect();
            let width = texts.iter().map(|text| text.chars().count()).max().unwrap_or(0);
            for (line, text) in lines.iter_mut().zip(texts) {
                *line += &if is_right { format!("{text:>width$}  ") } else { format!("{text:<width$}  ") };
            }
        }
        lines.iter().try_for_each(|line| writeln!(f, "{}", line.trim_end()))
    }
}

/// The node's `maxmemory`, if it has one.
fn limit(node: &NodeStatus) -> Option<u64> {
    node.load.as_ref()?.report.maxmemory.filter(|bytes| *bytes > 0)
}

fn of(limit: Option<u64>) -> String {
    limit.map(|bytes| format!(" of {}", size(bytes))).unwrap_or_default()
}

/// Keys, memory, commands a second and hit ratio; `-` for what is not known.
fn cells(workload: &Workload) -> [String; 4] {
    let cells = [
        workload.held_keys.or(workload.keys).map(|keys| keys.to_string()),
        workload.used_bytes.map(size),
        workload.commands_per_second.map(|commands| commands.to_string()),
        workload.hit_ratio.map(|ratio| format!("{:.1} %", 100.0 * ratio)),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stub_node::topology;
    use larder_engine::node::ClusterStatus;

    #[test]
    fn health_and_totals_come_first_and_epochs_only_on_request() {
        let (keys, used_bytes, commands_per_second) = (Some(7), Some(2048), Some(120));
        let one = Workload { keys, used_bytes, commands_per_second, hit_ratio: Some(0.75), ..Workload::default() };
        let workload = ClusterWorkload { totals: one, nodes: [(1, one), (2, one)].into(), indexes: Vec::new() };
        let shown = |unreachable: usize| {
            let mut topology = topology(3, &[1, 1]);
            topology
                .owners
                .iter_mut()
                .for_each(|owners| owners.replicas = topology.nodes.iter().map(|n| n.no).collect());
            topology.nodes[3 - unreachable..].iter_mut().for_each(|node| node.connected = false);
            Status::new(&topology, ClusterStatus::default()).with_workload(&workload)
        };
        let text = shown(1).to_string();
        let lines: Vec<String> = text.lines().map(|line| Vec::from_iter(line.split_whitespace()).join(" ")).collect();
        assert_eq!(lines[0], "degraded: 2 of 3 nodes up, 2 of 2 partitions served");
        assert_eq!(lines[1], "keys 7, memory 2.0 KiB, commands/s 120, hit ratio 75.0 %");
        assert!(lines[4].ends_with("* up 127.0.0.1:6379 7 2.0 KiB 120 75.0 % 2 2"), "{text}");
        assert!(lines[6].ends_with(" unreachable 127.0.0.1:6381 - - - - 0 2"), "{text}");
        assert!(!text.contains("epoch") && format!("{:#}", shown(1)).contains("\nepoch 3, level 0\n"));
        assert!(shown(0).to_string().starts_with("healthy: ") && shown(2).to_string().starts_with("unavailable: "));
        assert!(shown(0).to_string().contains("(without the commands of 1 of the nodes)"));
    }

    #[test]
    fn a_recovering_node_degrades_the_cluster_before_its_first_report() {
        let mut topology = topology(3, &[1]);
        topology.owners[0].replicas = topology.nodes.iter().map(|node| node.no).collect();
        let is_healthy =
            |recovering| Status::new(&topology, ClusterStatus { recovering, ..Default::default() }).is_healthy();
        assert_eq!([vec![], vec![2]].map(is_healthy), [true, false]);
    }
}
