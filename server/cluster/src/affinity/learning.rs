//! Derives rules from the distributed transactions of the window.
//!
//! 1. A key is *hot* if it is frequent and a collection or used by scripts, or if it has a rule. Only transactions with
//!    a hot key count. Each belongs to its hottest key.
//! 2. Among the transactions of that key, frequent keys get a rule by name. The others get their longest frequent
//!    prefix.
//! 3. These rules join the group of the hot key, and groups that share a rule become one.

use super::{LEARNED_RULES_MAX, Learner, SAMPLES_MIN};
use larder_base::clock::UnixMs;
use larder_base::layout::{PATTERN_BYTES_MAX, Pattern, find_rule};
use larder_metadata::{Affinity, Evidence, Rule};
use larder_telemetry::operations::Operation;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// A prefix ends with one of these.
const DELIMITERS: &[u8] = b":-_.|/";
/// What is frequent occurs in this many rounds, unlike a burst or the keys of one job.
pub(crate) const ROUNDS_MIN: u32 = 3;
/// This many frequent patterns below a prefix are replaced by it.
const SIBLINGS_MIN: usize = 8;

/// One use of a key.
#[derive(Clone, Copy)]
struct Use<'a> {
    key: &'a [u8],
    is_collection: bool,
    operation: &'a Operation,
    /// The numbers of the operation and of its round.
    number: usize,
    round: usize,
}

/// The uses of a key or a pattern.
#[derive(Default, Clone)]
struct Tally {
    operations: BTreeMap<usize, u64>,
    rounds: u32,
    in_scripts: bool,
    has_collections: bool,
}

type Tallies = BTreeMap<Pattern, Tally>;

impl Tally {
    fn add(&mut self, one: &Use<'_>) {
        self.operations.insert(one.number, one.operation.weight);
        self.rounds |= 1 << one.round;
        self.in_scripts |= one.operation.is_script;
        self.has_collections |= one.is_collection;
    }

    fn absorb(&mut self, other: Self) {
        self.operations.extend(other.operations);
        self.rounds |= other.rounds;
        self.in_scripts |= other.in_scripts;
        self.has_collections |= other.has_collections;
    }

    fn is_frequent(&self) -> bool {
        self.operations.len() >= SAMPLES_MIN && self.rounds.count_ones() >= ROUNDS_MIN
    }

    fn has_strings(&self) -> bool {
        !self.in_scripts && !self.has_collections
    }
}

/// The longest prefix that is shorter than `bytes`.
fn parent(bytes: &[u8]) -> Option<&[u8]> {
    let end = bytes.split_last()?.1.iter().rposition(|byte| DELIMITERS.contains(byte))?;
    Some(&bytes[..=end])
}

/// The frequent patterns of some uses. A prefix counts only what its frequent descendants leave over: these are
/// hierarchical heavy hitters (Cormode, Korn, Muthukrishnan, Srivastava 2003).
fn frequent_patterns(uses: &[Use<'_>], affinity: &Affinity) -> Tallies {
    let mut found: Tallies = BTreeMap::new();
    for one in uses {
        let rule = find_rule(&affinity.rules, one.key).map(|(pattern, _)| pattern.clone());
        found.entry(rule.unwrap_or_else(|| Pattern::name(one.key))).or_default().add(one);
    }
    let has_rule = |pattern: &Pattern| find_rule(&affinity.rules, &pattern.bytes).is_some();
    // By length, so that the longest is taken first; with the frequent patterns below it.
    let mut open: BTreeMap<(usize, Vec<u8>), (Tally, Tallies)> = BTreeMap::new();
    let mut names = found.extract_if(.., |pattern, _| !has_rule(pattern)).collect::<Vec<_>>().into_iter();
    found.retain(|_, tally| tally.is_frequent());
    // The learned rules of these groups are siblings, too. Otherwise each new worker's key would get a rule.
    let groups: BTreeSet<_> =
        affinity.rules.iter().filter(|(it, _)| found.contains_key(it)).map(|(_, rule)| &rule.group).collect();
    for (pattern, _) in
        affinity.rules.iter().filter(|(_, rule)| rule.evidence.is_some() && groups.contains(&rule.group))
    {
        if let Some(prefix) = parent(&pattern.bytes) {
            open.entry((prefix.len(), prefix.to_vec())).or_default().1.insert(pattern.clone(), Tally::default());
        }
    }
    loop {
        let (pattern, (mut tally, mut below)) = match names.next() {
            Some((name, tally)) => (name, (tally, Tallies::new())),
            None => match open.pop_last() {
                Some(((_, prefix), counts)) => (Pattern::prefix(&prefix), counts),
                None => return found,
            },
        };
        if below.len() >= SIBLINGS_MIN {
            std::mem::take(&mut below).into_values().for_each(|one| tally.absorb(one));
        }
        let is_taken = tally.is_frequent() && pattern.bytes.len() <= PATTERN_BYTES_MAX;
        found.extend(is_taken.then(|| (pattern.clone(), tally.clone())));
        if let Some(prefix) = parent(&pattern.bytes) {
            let (rest, children) = open.entry((prefix.len(), prefix.to_vec())).or_default();
            if is_taken {
                children.insert(pattern, tally);
            } else {
                rest.absorb(tally);
                children.extend(below);
            }
        }
    }
}

impl Learner {
    pub(crate) fn learn(&self, affinity: &mut Affinity, now: UnixMs) {
        for uses in self.uses_by_hot_key(affinity).values() {
            let mut patterns = frequent_patterns(uses, affinity);
            let has_rule = |pattern: &Pattern| affinity.rules.iter().any(|(other, _)| other == pattern);
            let is_banned = |pattern: &Pattern| {
                let overlaps = |banned: &Pattern| banned.matches(&pattern.bytes) || pattern.matches(&banned.bytes);
                affinity.bans.iter().any(|(banned, until)| now < *until && overlaps(banned))
            };
            let refused: Vec<Pattern> = patterns
                .keys()
                .filter(|pattern| {
                    !has_rule(pattern) && (is_banned(pattern) || pattern.is_prefix && !self.pays(pattern))
                })
                .cloned()
                .collect();
            patterns.retain(|pattern, _| !refused.contains(pattern));
            // Rules help only if they make transactions local, which the hot keys of a cache would not.
            let is_covered = |one: &Use<'_>| patterns.keys().any(|pattern| pattern.matches(one.key));
            let local = uses.chunk_by(|one, next| one.number == next.number).filter(|all| all.iter().all(is_covered));
            if local.count() >= SAMPLES_MIN / 2 {
                join(affinity, patterns);
            }
        }
    }

    /// Whether at least a quarter of the uses of a prefix are in operations that need a group.
    fn pays(&self, prefix: &Pattern) -> bool {
        self.usage(&[(prefix.clone(), ())]).values().all(|usage| 4 * usage.joint >= usage.all)
    }

    /// The keys of the transactions that the rules do not make local yet, by their hottest key or rule.
    fn uses_by_hot_key(&self, affinity: &Affinity) -> BTreeMap<Vec<u8>, Vec<Use<'_>>> {
        let rule_of = |key: &[u8]| find_rule(&affinity.rules, key);
        let is_local = |operation: &Operation| {
            let places = operation.keys.iter().map(|(key, _)| rule_of(key).map(|(_, rule)| &rule.group).ok_or(key));
            BTreeSet::from_iter(places).len() <= 1
        };
        let all =
            self.window.iter().enumerate().flat_map(|(round, it)| it.distributed.iter().map(move |one| (round, one)));
        let uses =
            all.filter(|(_, operation)| !is_local(operation)).enumerate().flat_map(|(number, (round, operation))| {
                operation.keys.iter().map(move |(key, is_collection)| Use {
                    key,
                    is_collection: *is_collection,
                    operation,
                    number,
                    round,
                })
            });
        let uses: Vec<_> =
            uses.map(|one| (rule_of(one.key).map_or(one.key, |(pattern, _)| &pattern.bytes), one)).collect();
        let mut tallies: BTreeMap<&[u8], Tally> = BTreeMap::new();
        uses.iter().for_each(|(name, one)| tallies.entry(name).or_default().add(one));
        tallies.retain(|name, tally| tally.is_frequent() && (!tally.has_strings() || rule_of(name).is_some()));
        let mut by_key: BTreeMap<Vec<u8>, Vec<Use<'_>>> = BTreeMap::new();
        for operation in uses.chunk_by(|one, next| one.1.number == next.1.number) {
            let hot = operation.iter().filter_map(|(name, _)| Some((tallies.get(name)?.operations.len(), *name)));
            if let Some((_, hottest)) = hot.max() {
                by_key.entry(hottest.to_vec()).or_default().extend(operation.iter().map(|(_, one)| *one));
            }
        }
        by_key
    }
}

/// Puts patterns into one group, together with the learned rules of the groups that some of them are in.
fn join(affinity: &mut Affinity, patterns: Tallies) {
    let mut by_use: Vec<&Pattern> = patterns.keys().collect();
    by_use.sort_by_key(|pattern| Reverse(patterns[*pattern].operations.len()));
    let met = affinity.rules.iter().filter(|(pattern, _)| patterns.contains_key(pattern));
    let groups: BTreeSet<String> = met.map(|(_, rule)| rule.group.clone()).collect();
    let members = affinity.rules.iter().filter(|(_, rule)| groups.contains(&rule.group));
    // An operator's rule stays in its group.
    let kept = members.max_by_key(|(pattern, rule)| (rule.evidence.is_none(), pattern.is_prefix));
    let widest = by_use.iter().min_by_key(|pattern| (pattern.bytes.is_empty(), pattern.bytes.len()));

    let Some(group) = kept.map(|(_, rule)| rule.group.clone()).or_else(|| widest.map(|pattern| pattern.group_name()))
    else {
        return;
    };
    let mut next = affinity.clone();
    for (_, rule) in next.rules.iter_mut().filter(|(_, rule)| rule.evidence.is_some() && groups.contains(&rule.group)) {
        rule.group.clone_from(&group);
    }
    for (pattern, tally) in patterns.iter().filter(|(new, _)| !affinity.rules.iter().any(|(old, _)| old == *new)) {
        let partner = by_use.iter().copied().find(|other| *other != pattern).unwrap_or(pattern).clone();
        let (transactions, in_scripts) = (tally.operations.values().sum(), tally.in_scripts);
        let evidence = Some(Evidence { transactions, partner, in_scripts, has_strings: tally.has_strings() });
        next.insert(pattern.clone(), Rule { group: group.clone(), evidence });
    }
    // A learned rule is redundant if the next wider one has the same group.
    let all = next.rules.clone();
    next.rules.retain(|(pattern, rule)| {
        let wider = all.iter().rfind(|(other, _)| other.is_prefix && other != pattern && other.matches(&pattern.bytes));
        rule.evidence.is_none() || wider.is_none_or(|(_, other)| other.group != rule.group)
    });
    if next.rules.len() <= LEARNED_RULES_MAX.max(affinity.rules.len()) {
        *affinity = next;
    }
}
