//! What LARDER STATUS says about protected keys, and about evicted queues.

use larder_base::topology::Topology;
use larder_config::protection::{QUEUES, SETTING, describe_mistake, likely_mistakes};
use larder_engine::node::ClusterStatus;
use larder_engine::node::plan::size;
use larder_engine::node::protection::{BLESSED, EvictedQueues, ProtectedKeys, ProtectedSize, SPARED};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Stands for a pattern if the reader may not see the names of keys.
const HIDDEN: &str = "[hidden]";
/// The text names the largest rules.
const RULES_SHOWN: usize = 8;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProtectionStatus {
    /// Estimates for one replica of each key.
    pub rules: BTreeMap<String, ProtectedSize>,
    /// The limits of which protected keys take half or more, with that share in percent.
    pub crowded: BTreeMap<String, u64>,
    pub evicted_queues: EvictedQueues,
    /// Warnings about patterns that probably protect less than was meant.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub likely_mistakes: Vec<String>,
}

impl ProtectionStatus {
    /// Takes the nodes' reports out of `cluster`. Unless it `names_keys`, no pattern is left in either.
    pub(super) fn take(topology: &Topology, cluster: &mut ClusterStatus, names_keys: bool) -> Self {
        let may_show = |rule: &str| names_keys || rule.starts_with('@') || [BLESSED, SPARED].contains(&rule);
        let shown = |rule: &str| if may_show(rule) { rule } else { HIDDEN }.to_owned();
        let describe = |(word, intent): (&str, String)| match may_show(&intent) {
            true => describe_mistake(word, &intent),
            false => format!("a pattern of {SETTING} probably protects less than was meant: the log names it"),
        };
        let mistakes = cluster.settings.values.get(SETTING).into_iter().flat_map(|value| likely_mistakes(value));
        let mut likely_mistakes = Vec::from_iter(mistakes.map(describe));
        likely_mistakes.dedup();
        let configured = cluster.settings.disagreements.get_mut(SETTING).into_iter().flat_map(|it| it.values_mut());
        for value in configured.flatten().chain(cluster.settings.values.get_mut(SETTING)) {
            *value = value.split_whitespace().map(shown).collect::<Vec<_>>().join(" ");
        }
        let mut status = Self { likely_mistakes, ..Self::default() };
        let mut partitions = BTreeMap::<u16, ProtectedKeys>::new();
        for report in cluster.loads.values_mut().map(|load| std::mem::take(&mut load.report.protection)) {
            partitions.extend(report.protected);
            let EvictedQueues { keys, rule } = &mut status.evicted_queues;
            *keys += report.evicted_queues.keys;
            *rule = rule.take().or(report.evicted_queues.rule.filter(|rule| may_show(rule)));
        }
        for (rule, size) in partitions.values().flat_map(|protected| &protected.by_rule) {
            *status.rules.entry(shown(rule)).or_default() += *size;
        }
        for node in &topology.nodes {
            let is_held =
                |id: u16| topology.owners.get(usize::from(id)).is_some_and(|it| it.replicas.contains(&node.no));
            let held = || partitions.iter().filter(|(id, _)| is_held(**id)).map(|(_, protected)| protected);
            let limit = cluster.loads.get(&node.no.0).and_then(|load| load.report.maxmemory).unwrap_or(0);
            status.compare("a node's maxmemory".to_owned(), held().map(ProtectedKeys::bytes).sum(), limit);
            for quota in &cluster.databases {
                let bytes = held().filter_map(|protected| protected.bytes_by_database.get(&quota.database)).sum();
                status.compare(format!("the quota of database {}", quota.database), bytes, quota.max);
            }
        }
        status
    }

    fn compare(&mut self, name: String, bytes: u64, limit: u64) {
        if let Some(percent @ 50..) = (100 * bytes).checked_div(limit) {
            let highest = self.crowded.entry(name).or_default();
            *highest = percent.max(*highest);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(super) fn notes(&self, prefers_misses: bool) -> Vec<String> {
        let mut rules = Vec::from_iter(&self.rules);
        rules.sort_by_key(|(_, it)| std::cmp::Reverse(it.bytes));
        let largest =
            rules.iter().take(RULES_SHOWN).map(|(rule, it)| format!("{rule} {} ({})", it.keys, size(it.bytes)));
        let rest = (rules.len() > RULES_SHOWN).then(|| format!("and {} more", rules.len() - RULES_SHOWN));
        let sizes = format!("protected keys: {}", Vec::from_iter(largest.chain(rest)).join(", "));
        let loss =
            "protection is not durability: with on-partition-loss miss, a lost partition restarts without its keys";
        std::iter::once(sizes).chain(prefers_misses.then(|| loss.to_owned())).filter(|_| !rules.is_empty()).collect()
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        let alternative = match self.rules.contains_key(SPARED) {
            true => ". If the collections without a TTL are a cache, maxmemory-policy allkeys-lru evicts them",
            false => "",
        };
        let crowded = self.crowded.iter().map(move |(limit, percent)| {
            format!(
                "protected keys take {percent} % of {limit}. Writes get OOM, also those of workers, before that reaches \
                 100 %: stop the producers while workers can still drain the queues, or raise maxmemory on every node\
                 {alternative}"
            )
        });
        let EvictedQueues { keys, rule } = &self.evicted_queues;
        self.likely_mistakes.iter().cloned().chain(crowded).chain((*keys > 0).then(|| {
            let rule = rule.as_ref().map_or(format!("their prefix or {QUEUES}"), |rule| format!("'{rule}'"));
            format!(
                "lists, streams or jobs were evicted ({keys} in the last hour): if they belong to a queue, add {rule} \
                 to {SETTING}"
            )
        }))
    }
}
