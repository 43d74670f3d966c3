//! Learns affinity rules from samples of operations, and drops those that do not pay. No clock and no I/O are used
//! here.

mod learning;
#[cfg(test)]
mod tests;

use larder_base::clock::UnixMs;
use larder_base::layout::{Pattern, RULES_MAX, find_rule};
use larder_metadata::{Affinity, Evidence, Rule};
use larder_telemetry::operations::{Operation, Samples};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The interval at which samples are collected, and how many such rounds are kept.
pub const ROUND: Duration = Duration::from_secs(2);
const WINDOW_ROUNDS: usize = 30;
/// Nothing is concluded from fewer samples.
const SAMPLES_MIN: usize = 20;
/// The rest is left to operators.
const LEARNED_RULES_MAX: usize = RULES_MAX - 32;
/// A group is idle after an hour without use, or after two minutes while rules are scarce.
const IDLE_ROUNDS: u64 = 1800;
const SCARCE_IDLE_ROUNDS: u64 = 60;
/// An idle group with more memory is a queue with a backlog, and stays.
const IDLE_BYTES_MAX: u64 = 16 << 20;
/// Keys that were too many for a new rule are measured again after this time: a backlog may have drained.
const POSTPONEMENT: Duration = Duration::from_secs(600);

/// What the learner needs to know besides the samples.
#[derive(Debug, Default)]
pub struct Facts {
    pub now: UnixMs,
    /// The memory of the smallest node.
    pub node_bytes: u64,
    /// The memory of each rule's keys, where it is known.
    pub rule_bytes: BTreeMap<Pattern, u64>,
    /// The rules of a migration that has run out of memory.
    pub stalled: BTreeSet<Pattern>,
}

impl Facts {
    /// The most memory that the keys of a rule may take.
    pub fn bytes_max(&self, evidence: Option<&Evidence>) -> u64 {
        self.node_bytes / if evidence.is_some_and(|evidence| evidence.has_strings) { 16 } else { 2 }
    }

    /// The memory of those of `rules` that are in a group.
    pub fn group_bytes(&self, rules: &[(Pattern, Rule)], group: &str) -> u64 {
        rules.iter().filter(|(_, rule)| rule.group == group).filter_map(|(it, _)| self.rule_bytes.get(it)).sum()
    }

    /// Checks newly learned rules before any key moves. Those of a group must be within half the limit together.
    /// Returns `learned`, or else `before` with the largest of them postponed.
    pub fn admit(&self, before: &Affinity, learned: Affinity) -> Affinity {
        let mut new = learned.rules.clone();
        new.retain(|(pattern, _)| before.rules.iter().all(|(old, _)| old != pattern));
        let is_too_large = |(pattern, rule): &&(Pattern, Rule)| {
            self.group_bytes(&new, &rule.group) > self.bytes_max(None) / 2
                || self.rule_bytes.get(pattern) > Some(&(self.bytes_max(rule.evidence.as_ref()) / 2))
        };
        let largest = new.iter().filter(is_too_large).max_by_key(|(pattern, _)| self.rule_bytes.get(pattern));
        let Some((pattern, _)) = largest else { return learned };
        let mut kept = before.clone();
        kept.ban_for(pattern, self.now, POSTPONEMENT);
        kept
    }
}

/// The uses of a rule's keys within the window.
#[derive(Default)]
struct Usage<'a> {
    /// In operations that need a group.
    joint: u64,
    all: u64,
    distinct: BTreeSet<&'a [u8]>,
}

#[derive(Debug, Default)]
pub struct Learner {
    window: VecDeque<Samples>,
    round: u64,
    /// The last round in which each group was used, or first seen.
    used_at: BTreeMap<String, u64>,
}

impl Learner {
    /// Takes the samples of a round, and changes the rules. Returns the dropped ones, with the reasons.
    pub fn observe(
        &mut self,
        samples: Samples,
        affinity: &mut Affinity,
        facts: &Facts,
    ) -> Vec<(Pattern, &'static str)> {
        self.round += 1;
        let groups = affinity.rules.iter().map(|(_, rule)| &rule.group);
        self.used_at = groups.map(|group| (group.clone(), *self.used_at.get(group).unwrap_or(&self.round))).collect();
        for (key, _) in
            [&samples.distributed, &samples.grouped, &samples.commands].into_iter().flatten().flat_map(|one| &one.keys)
        {
            let group = find_rule(&affinity.rules, key).and_then(|(_, rule)| self.used_at.get_mut(&rule.group));
            group.into_iter().for_each(|round| *round = self.round);
        }
        let has_news = !samples.distributed.is_empty();
        self.window.truncate(WINDOW_ROUNDS - 1);
        self.window.push_front(samples);
        let dropped = self.drop_rules(affinity, facts);
        if has_news && dropped.is_empty() {
            self.learn(affinity, facts.now);
        }
        dropped
    }

    /// Whether it has had the rounds to learn the rules of a busy queue, or has found that there is none.
    pub fn has_seen_enough(&self) -> bool {
        self.round >= learning::ROUNDS_MIN.into() || self.round > 0 && self.joint().next().is_none()
    }

    /// The operations that need a group.
    fn joint(&self) -> impl Iterator<Item = &Operation> {
        self.window.iter().flat_map(|round| round.distributed.iter().chain(&round.grouped))
    }

    /// The usage of rules, which are sorted by pattern.
    fn usage<'a, T>(&'a self, rules: &'a [(Pattern, T)]) -> BTreeMap<&'a Pattern, Usage<'a>> {
        let mut all: BTreeMap<_, Usage<'_>> = BTreeMap::new();
        let commands = self.window.iter().flat_map(|round| &round.commands);
        for (operation, is_joint) in self.joint().map(|one| (one, true)).chain(commands.map(|one| (one, false))) {
            for (key, _) in &operation.keys {
                let Some((pattern, _)) = find_rule(rules, key) else { continue };
                let usage = all.entry(pattern).or_default();
                *(if is_joint { &mut usage.joint } else { &mut usage.all }) += operation.weight;
                usage.distinct.extend((!is_joint).then_some(&key[..]));
            }
        }
        all
    }

    fn drop_rules(&self, affinity: &mut Affinity, facts: &Facts) -> Vec<(Pattern, &'static str)> {
        const TOO_LARGE: &str = "its keys take too much of a node's memory";
        let (rules, usage) = (&affinity.rules, self.usage(&affinity.rules));
        let idle_rounds = if rules.len() > LEARNED_RULES_MAX * 3 / 4 { SCARCE_IDLE_ROUNDS } else { IDLE_ROUNDS };
        let bytes_of = |pattern: &Pattern| facts.rule_bytes.get(pattern).copied().unwrap_or(0);
        let reason = |pattern: &Pattern, group: &String, evidence: &Evidence| {
            let members = || rules.iter().filter(|(_, rule)| rule.group == *group).map(|(pattern, _)| pattern);
            // The keys that scripts use in their own partition are not sampled, so those of the whole group count.
            let relevant = members().filter(|other| *other == pattern || evidence.in_scripts);
            let joint: u64 = relevant.filter_map(|other| usage.get(other)).map(|usage| usage.joint).sum();
            // Workers that poll an empty queue use only a few keys.
            let is_solitary = |usage: &Usage<'_>| usage.distinct.len() >= SAMPLES_MIN && 8 * joint < usage.all;
            // A small rule is not what has filled a node.
            let has_filled_node = facts.stalled.contains(pattern) && bytes_of(pattern) > facts.node_bytes / 64;
            if has_filled_node || pattern.is_prefix && bytes_of(pattern) > facts.bytes_max(Some(evidence)) {
                Some(TOO_LARGE)
            } else if self.window.len() == WINDOW_ROUNDS && usage.get(pattern).is_some_and(is_solitary) {
                Some("its keys are mostly used alone")
            } else if !pattern.is_prefix && members().count() == 1 {
                Some("it is the last key of its group")
            } else {
                let is_idle = self.round - self.used_at[group] >= idle_rounds;
                (is_idle && members().map(bytes_of).sum::<u64>() <= IDLE_BYTES_MAX).then_some("its group is idle")
            }
        };
        let learned = rules.iter().filter_map(|(pattern, rule)| Some((pattern, &rule.group, rule.evidence.as_ref()?)));
        let dropped: Vec<_> = learned
            .filter_map(|(pattern, group, evidence)| Some((pattern.clone(), reason(pattern, group, evidence)?)))
            .collect();
        for (pattern, reason) in &dropped {
            affinity.rules.retain(|(other, _)| other != pattern);
            // The samples would suggest it again at once.
            if *reason == TOO_LARGE {
                affinity.ban(pattern, facts.now);
            }
        }
        dropped
    }
}
