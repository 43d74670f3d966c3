//! Keys that are never evicted: those that match a pattern of `maxmemory-protect`, blessed ones, and those that the
//! policy `cache-lru` spares.
//!
//! Patterns and policies are settings of the node, which only the choice of victims reads. Blessings are replicated
//! state.

use larder_base::layout::Pattern;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The memory of a blessing in a B-tree that is half full.
const BLESSING_BYTES: usize = 24;

static HAS_BLESSED: AtomicBool = AtomicBool::new(false);

/// False until a key of this process is blessed, so that writes need not look for blessings.
#[inline]
pub fn may_have_blessings() -> bool {
    HAS_BLESSED.load(Relaxed)
}

/// Named patterns in a radix tree. The cost of a match does not depend on their number.
#[derive(Debug, PartialEq, Eq)]
pub struct ProtectionRules {
    /// The root is the last.
    nodes: Vec<Node>,
    pub(crate) patterns: BTreeSet<Pattern>,
}

#[derive(Debug, PartialEq, Eq)]
struct Node {
    /// The bytes that follow the one by which the parent branches.
    label: Box<[u8]>,
    /// The rule of the key that ends here, and whether it covers longer keys, too.
    rule: Option<(Box<str>, bool)>,
    /// The index of the child for each byte, or `u16::MAX`. Empty in a leaf.
    children: Box<[u16]>,
}

impl ProtectionRules {
    /// `None` without patterns.
    pub fn new(mut rules: Vec<(&str, Pattern)>) -> Option<Arc<Self>> {
        rules.sort_by(|(_, one), (_, other)| one.bytes.cmp(&other.bytes).then(other.is_prefix.cmp(&one.is_prefix)));
        let mut tree = Self { nodes: Vec::new(), patterns: rules.iter().map(|(_, it)| it.clone()).collect() };
        tree.add(&rules, 0).map(|_| Arc::new(tree))
    }

    /// Adds the node for sorted rules that agree in their first `depth` bytes.
    fn add(&mut self, rules: &[(&str, Pattern)], depth: usize) -> Option<u16> {
        let ((name, first), (_, last)) = rules.first().zip(rules.last())?;
        let end = first.bytes.iter().zip(&last.bytes).take_while(|(one, other)| one == other).count();
        let longer = &rules[rules.partition_point(|(_, pattern)| pattern.bytes.len() == end)..];
        let mut children = vec![u16::MAX; if longer.is_empty() { 0 } else { 256 }];
        for branch in longer.chunk_by(|(_, one), (_, other)| one.bytes[end] == other.bytes[end]) {
            children[usize::from(branch[0].1.bytes[end])] = self.add(branch, end + 1)?;
        }
        let rule = (first.bytes.len() == end).then(|| ((*name).into(), first.is_prefix));
        self.nodes.push(Node { label: first.bytes[depth..end].into(), rule, children: children.into() });
        Some(self.nodes.len() as u16 - 1)
    }

    /// The name of the shortest pattern that matches.
    #[inline]
    pub fn rule_of(&self, mut key: &[u8]) -> Option<&str> {
        let mut node = self.nodes.last()?;
        loop {
            if !node.label.is_empty() {
                key = key.strip_prefix(&*node.label)?;
            }
            match &node.rule {
                Some((name, is_prefix)) if *is_prefix || key.is_empty() => return Some(name),
                _ => node = self.nodes.get(usize::from(*node.children.get(usize::from(*key.split_off_first()?))?))?,
            }
        }
    }
}

/// What protects the items of one database.
#[derive(Default)]
pub(crate) struct Protection {
    pub rules: Option<Arc<ProtectionRules>>,
    /// See [`Policies::queues`](crate::Policies::queues).
    pub queues: Option<Arc<ProtectionRules>>,
    /// Whether the policy is [`CacheLru`](crate::EvictionPolicy::CacheLru).
    pub spares: bool,
    /// The hashes of the blessed keys, and so in the order of SCAN.
    blessed: BTreeSet<u64>,
    /// The share of protected items in the latest sample.
    pub percent: usize,
}

impl Protection {
    #[inline]
    pub fn is_empty(&self) -> bool {
        !self.spares && !self.has_rules()
    }

    /// Whether any pattern or blessing is in force.
    #[inline]
    pub fn has_rules(&self) -> bool {
        self.rules.is_some() || !self.blessed.is_empty()
    }

    #[inline]
    pub fn bytes(&self) -> usize {
        self.blessed.len() * BLESSING_BYTES
    }

    /// Whether `key` matches a pattern, or is blessed.
    #[inline]
    pub fn covers(&self, key: &[u8], hash: impl FnOnce() -> u64) -> bool {
        self.rules.as_ref().is_some_and(|rules| rules.rule_of(key).is_some()) || self.is_blessed(hash)
    }

    #[inline]
    pub fn is_queue(&self, key: &[u8]) -> bool {
        self.queues.as_ref().is_some_and(|queues| queues.rule_of(key).is_some())
    }

    #[inline]
    pub fn is_blessed(&self, hash: impl FnOnce() -> u64) -> bool {
        !self.blessed.is_empty() && self.blessed.contains(&hash())
    }

    pub fn blessed(&self) -> &BTreeSet<u64> {
        &self.blessed
    }

    pub fn set_blessed(&mut self, hash: u64, is_blessed: bool) {
        if is_blessed {
            HAS_BLESSED.store(true, Relaxed);
            self.blessed.insert(hash);
        } else {
            self.blessed.remove(&hash);
        }
    }
}

#[cfg(test)]
#[path = "protection_tests.rs"]
mod tests;
