//! What LARDER STATUS says about settings on which nodes disagree.

use super::status::Status;
use larder_engine::node::plan::size;
use larder_engine::node::protection::{SPARED, SPARED_PERCENT_MAX};
use std::collections::BTreeMap;

impl Status {
    /// One line for each setting on which nodes disagree.
    pub(super) fn setting_notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        for (name, nodes) in &self.settings.disagreements {
            let shown =
                |value: &Option<String>| value.as_ref().map_or("the default".to_owned(), |one| format!("{one:?}"));
            let nodes = self.by_value(nodes.iter().map(|(no, value)| (*no, shown(value))));
            notes.push(match self.settings.values.get(name) {
                Some(value) => format!("{name} is {value:?} for the cluster; the file or flags say {nodes}"),
                None => format!("{name} differs since the upgrade: {nodes}. CONFIG SET gives all nodes one value"),
            });
        }
        let limits = self.nodes.iter().filter_map(|node| Some((node.no, node.load.as_ref()?.report.maxmemory?)));
        let limits: Vec<(u32, u64)> = limits.collect();
        if limits.windows(2).any(|pair| pair[0].1 != pair[1].1) {
            let shown = |limit| if limit == 0 { "no limit".to_owned() } else { size(limit) };
            let nodes = self.by_value(limits.into_iter().map(|(no, limit)| (no, shown(limit))));
            notes.push(format!("maxmemory differs: {nodes}"));
        }
        notes.extend(self.policy_note());
        notes
    }

    /// Says what the finish of an upgrade does to the default eviction policy, or has done.
    fn policy_note(&self) -> Option<String> {
        if self.settings.kept_defaults.iter().any(|name| name == "maxmemory-policy") {
            return Some(format!(
                "the upgrade has kept maxmemory-policy allkeys-lru, which evicts job queues, too: collections without a \
                 TTL took over half of maxmemory. Confirm that with CONFIG SET, or choose {SPARED}"
            ));
        }
        let percent = self.settings.spared_percent?;
        let outcome = if percent > SPARED_PERCENT_MAX { "stays allkeys-lru" } else { "becomes cache-lru" };
        Some(format!(
            "when the upgrade is finished, maxmemory-policy {outcome}: job queues and collections without a TTL, which \
             {SPARED} spares, take {percent} % of maxmemory"
        ))
    }

    /// Lists each value with the addresses of its nodes.
    fn by_value(&self, values: impl Iterator<Item = (u32, String)>) -> String {
        let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for (no, value) in values {
            groups
                .entry(value)
                .or_default()
                .extend(self.nodes.iter().find(|node| node.no == no).map(|node| &*node.client));
        }
        groups.iter().map(|(value, nodes)| format!("{value} at {}", nodes.join(", "))).collect::<Vec<_>>().join("; ")
    }
}
