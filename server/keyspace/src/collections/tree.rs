//! A counted B+ tree: sorted entries, found by rank or by bounds in O(log n).
//!
//! ```text
//! inner node: children, each with its first entry and how many entries are below it
//! leaf:       up to 64 entries: score, and the index of the member that has it
//! ```
//! Members with equal scores are sorted by their bytes, which the tree does not know. So callers pass a comparison with
//! an entry, or a predicate that holds for all entries before a certain point and for none after it.

use crate::compaction::relocate;
use crate::memory::prefetch::prefetch_line;
use std::cmp::Ordering;
use std::ops::Range;

const FANOUT: usize = 64;

/// A score, as an integer with the same order (upper half first), and the index of the member.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct TreeEntry {
    score: [u32; 2],
    pub(super) place: u32,
}

impl TreeEntry {
    pub(super) fn new(score: f64, place: u32) -> Self {
        let bits = order_bits(score);
        Self { score: [(bits >> 32) as u32, bits as u32], place }
    }

    /// An integer that has the same order as the score.
    #[inline]
    pub(super) fn bits(self) -> u64 {
        u64::from(self.score[0]) << 32 | u64::from(self.score[1])
    }

    /// The score. A negative zero was changed to a positive one.
    #[inline]
    pub(super) fn score(self) -> f64 {
        let bits = self.bits();
        f64::from_bits(if bits >> 63 == 1 { bits & !(1 << 63) } else { !bits })
    }
}

/// Converts a score to an integer with the same order. Both zeros give the same one.
#[inline]
pub(super) fn order_bits(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

struct Child {
    first: TreeEntry,
    count: u32,
    node: Node,
}

/// A node is stored inline in its parent's vector, and its entries or children in one more vector. So a search has one
/// cache miss per level.
enum Node {
    Leaf(Vec<TreeEntry>),
    Inner(Vec<Child>),
}

/// Returns whether an entry comes before the point in question.
type Before<'a> = &'a dyn Fn(TreeEntry) -> bool;

pub(super) struct Tree {
    root: Node,
    length: usize,
    nodes: Nodes,
}

/// The number of nodes, for the memory accounting.
#[derive(Default, Clone, Copy, PartialEq, Eq, Debug)]
struct Nodes {
    leaves: usize,
    inners: usize,
}

/// The index in a leaf of the first entry that does not compare as less.
#[inline]
fn place_in(entries: &[TreeEntry], compare: &impl Fn(TreeEntry) -> Ordering) -> usize {
    // Prefetches all of the leaf's cache lines at once, so that the search does not wait for one after the other.
    const LINE_ENTRIES: usize = 64 / size_of::<TreeEntry>();
    entries.iter().step_by(LINE_ENTRIES).for_each(prefetch_line);
    entries.partition_point(|other| compare(*other).is_lt())
}

/// The child to which an entry belongs: the last one whose first entry does not compare as greater.
#[inline]
fn child_of(children: &[Child], compare: &impl Fn(TreeEntry) -> Ordering) -> usize {
    children.partition_point(|child| compare(child.first).is_le()).saturating_sub(1)
}

impl Node {
    fn leaf(nodes: &mut Nodes) -> Vec<TreeEntry> {
        nodes.leaves += 1;
        Vec::with_capacity(FANOUT)
    }

    fn inner(nodes: &mut Nodes) -> Vec<Child> {
        nodes.inners += 1;
        Vec::with_capacity(FANOUT)
    }

    fn first(&self) -> TreeEntry {
        match self {
            Self::Leaf(entries) => entries[0],
            Self::Inner(children) => children[0].first,
        }
    }

    fn count(&self) -> u32 {
        match self {
            Self::Leaf(entries) => entries.len() as u32,
            Self::Inner(children) => children.iter().map(|child| child.count).sum(),
        }
    }

    /// Moves the nodes whose first entries have these ranks. Its own first entry has the rank `first`.
    fn relocate(&mut self, mut first: usize, ranks: &Range<usize>) {
        match self {
            Self::Leaf(entries) if ranks.contains(&first) => _ = relocate(entries),
            Self::Leaf(_) => {}
            Self::Inner(children) => {
                if ranks.contains(&first) {
                    relocate(children);
                }
                for child in children {
                    let end = first + child.count as usize;
                    if first < ranks.end && ranks.start < end {
                        child.node.relocate(first, ranks);
                    }
                    first = end;
                }
            }
        }
    }

    /// The number of children or entries.
    fn width(&self) -> usize {
        match self {
            Self::Leaf(entries) => entries.len(),
            Self::Inner(children) => children.len(),
        }
    }

    fn into_child(self) -> Child {
        Child { first: self.first(), count: self.count(), node: self }
    }

    /// Inserts an entry behind those that compare as less. If the node was full, it is split, and its new right
    /// neighbour is returned.
    fn insert(
        &mut self,
        entry: TreeEntry,
        compare: &impl Fn(TreeEntry) -> Ordering,
        nodes: &mut Nodes,
    ) -> Option<Self> {
        match self {
            Self::Leaf(entries) => {
                let at = place_in(entries, compare);
                if entries.len() < FANOUT {
                    entries.insert(at, entry);
                    return None;
                }
                // At the end, an empty leaf is begun instead of a half-full one, so that entries added in order leave
                // full leaves behind.
                let middle = if at == FANOUT { FANOUT } else { FANOUT / 2 };
                let mut right = Self::leaf(nodes);
                right.extend_from_slice(&entries[middle..]);
                entries.truncate(middle);
                if at < middle || (at == middle && middle < FANOUT) {
                    entries.insert(at, entry);
                } else {
                    right.insert(at - middle, entry);
                }
                Some(Self::Leaf(right))
            }
            Self::Inner(children) => {
                let at = child_of(children, compare);
                let child = &mut children[at];
                let Some(new) = child.node.insert(entry, compare, nodes) else {
                    child.count += 1;
                    if compare(child.first).is_gt() {
                        child.first = entry;
                    }
                    return None;
                };
                child.refresh();
                let new = new.into_child();
                if children.len() < FANOUT {
                    children.insert(at + 1, new);
                    return None;
                }
                let middle = if at + 1 == FANOUT { FANOUT } else { FANOUT / 2 };
                let mut right = Self::inner(nodes);
                right.extend(children.drain(middle..));
                if at < middle && middle < FANOUT {
                    children.insert(at + 1, new);
                } else {
                    right.insert(at + 1 - middle, new);
                }
                Some(Self::Inner(right))
            }
        }
    }

    /// Removes the entry that compares as equal. It must exist.
    fn remove(&mut self, compare: &impl Fn(TreeEntry) -> Ordering, nodes: &mut Nodes) -> TreeEntry {
        match self {
            Self::Leaf(entries) => {
                let at = place_in(entries, compare);
                entries.remove(at)
            }
            Self::Inner(children) => {
                let at = child_of(children, compare);
                let child = &mut children[at];
                let removed = child.node.remove(compare, nodes);
                if child.node.width() == 0 {
                    nodes.leaves -= usize::from(matches!(child.node, Self::Leaf(_)));
                    nodes.inners -= usize::from(matches!(child.node, Self::Inner(_)));
                    children.remove(at);
                    return removed;
                }
                child.count -= 1;
                child.first = child.node.first();
                for left in [at, at.wrapping_sub(1)] {
                    if let Some([one, other]) = children.get(left..left.wrapping_add(2).max(left))
                        && one.node.width() + other.node.width() <= FANOUT / 2
                    {
                        let other = children.remove(left + 1);
                        children[left].node.append(other.node, nodes);
                        children[left].count += other.count;
                        break;
                    }
                }
                removed
            }
        }
    }

    fn append(&mut self, other: Self, nodes: &mut Nodes) {
        match (self, other) {
            (Self::Leaf(entries), Self::Leaf(more)) => {
                nodes.leaves -= 1;
                entries.extend(more);
            }
            (Self::Inner(children), Self::Inner(more)) => {
                nodes.inners -= 1;
                children.extend(more);
            }
            _ => unreachable!("neighbours are of one level"),
        }
    }
}

impl Child {
    fn refresh(&mut self) {
        self.first = self.node.first();
        self.count = self.node.count();
    }
}

impl Tree {
    pub(super) fn new() -> Self {
        let mut nodes = Nodes::default();
        Self { root: Node::Leaf(Node::leaf(&mut nodes)), length: 0, nodes }
    }

    /// Moves the nodes that begin at these ranks to [new blocks](crate::compaction).
    pub(super) fn relocate(&mut self, ranks: Range<usize>) {
        self.root.relocate(0, &ranks);
    }

    pub(super) fn bytes(&self) -> usize {
        self.nodes.leaves * FANOUT * size_of::<TreeEntry>() + self.nodes.inners * FANOUT * size_of::<Child>()
    }

    /// Inserts an entry. `compare` compares other entries with it; none may be equal.
    pub(super) fn insert(&mut self, entry: TreeEntry, compare: &impl Fn(TreeEntry) -> Ordering) {
        self.length += 1;
        if let Some(right) = self.root.insert(entry, compare, &mut self.nodes) {
            let children = Node::inner(&mut self.nodes);
            let left = std::mem::replace(&mut self.root, Node::Inner(children));
            if let Node::Inner(children) = &mut self.root {
                children.extend([left.into_child(), right.into_child()]);
            }
        }
    }

    /// Removes the entry that compares as equal. It must exist.
    pub(super) fn remove(&mut self, compare: &impl Fn(TreeEntry) -> Ordering) -> TreeEntry {
        self.length -= 1;
        let removed = self.root.remove(compare, &mut self.nodes);
        while let Node::Inner(children) = &mut self.root
            && children.len() == 1
            && let Some(only) = children.pop()
        {
            self.nodes.inners -= 1;
            self.root = only.node;
        }
        removed
    }

    /// Changes the index in the entry that compares as equal. It must exist.
    pub(super) fn set_place(&mut self, compare: &impl Fn(TreeEntry) -> Ordering, place: u32) {
        fn set(node: &mut Node, compare: &impl Fn(TreeEntry) -> Ordering, place: u32) {
            match node {
                Node::Leaf(entries) => {
                    let at = place_in(entries, compare);
                    entries[at].place = place;
                }
                Node::Inner(children) => {
                    let at = child_of(children, compare);
                    set(&mut children[at].node, compare, place);
                    children[at].first = children[at].node.first();
                }
            }
        }
        set(&mut self.root, compare, place);
    }

    /// The number of entries before a point.
    pub(super) fn count_before(&self, before: Before<'_>) -> usize {
        let (mut node, mut rank) = (&self.root, 0);
        loop {
            match node {
                Node::Leaf(entries) => return rank + entries.partition_point(|other| before(*other)),
                Node::Inner(children) => {
                    let at = children.partition_point(|child| before(child.first)).saturating_sub(1);
                    rank += children[..at].iter().map(|child| child.count as usize).sum::<usize>();
                    node = &children[at].node;
                }
            }
        }
    }

    /// Visits up to `count` entries, starting at rank `from`. With `reverse`, they are visited in descending order;
    /// `from` still counts from the lowest score.
    pub(super) fn visit(&self, from: usize, count: usize, reverse: bool, visit: &mut dyn FnMut(TreeEntry)) {
        fn walk(node: &Node, skip: &mut usize, left: &mut usize, reverse: bool, visit: &mut dyn FnMut(TreeEntry)) {
            match node {
                Node::Leaf(entries) => {
                    let count = entries.len().saturating_sub(*skip).min(*left);
                    for number in *skip..*skip + count {
                        visit(entries[if reverse { entries.len() - 1 - number } else { number }]);
                    }
                    *skip = skip.saturating_sub(entries.len());
                    *left -= count;
                }
                Node::Inner(children) => {
                    for number in 0..children.len() {
                        let child = &children[if reverse { children.len() - 1 - number } else { number }];
                        if *left == 0 {
                            return;
                        } else if *skip >= child.count as usize {
                            *skip -= child.count as usize;
                        } else {
                            walk(&child.node, skip, left, reverse, visit);
                        }
                    }
                }
            }
        }
        if from < self.length {
            let mut skip = if reverse { self.length - 1 - from } else { from };
            let mut left = count;
            walk(&self.root, &mut skip, &mut left, reverse, visit);
        }
    }
}

#[cfg(any(test, feature = "testing"))]
impl Tree {
    /// Checks the counts and first entries of all nodes, and returns the entries.
    pub(super) fn check(&self) -> Vec<TreeEntry> {
        fn walk(node: &Node, root: bool, nodes: &mut Nodes, out: &mut Vec<TreeEntry>) {
            assert!(root || node.width() > 0);
            assert!(node.width() <= FANOUT);
            match node {
                Node::Leaf(entries) => {
                    nodes.leaves += 1;
                    assert_eq!(entries.capacity(), FANOUT);
                    out.extend(entries);
                }
                Node::Inner(children) => {
                    nodes.inners += 1;
                    assert_eq!(children.capacity(), FANOUT);
                    for child in children {
                        let begin = out.len();
                        walk(&child.node, false, nodes, out);
                        assert_eq!(out[begin], child.first);
                        assert_eq!(out.len() - begin, child.count as usize);
                    }
                }
            }
        }
        let (mut nodes, mut out) = Default::default();
        walk(&self.root, true, &mut nodes, &mut out);
        assert_eq!(nodes, self.nodes);
        assert_eq!(out.len(), self.length);
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn bits_order_as_scores() {
        let scores = [f64::NEG_INFINITY, f64::MIN, -1.5, -0.0, f64::MIN_POSITIVE, 1.0, 1.5, f64::MAX, f64::INFINITY];
        assert!(scores.map(order_bits).is_sorted_by(|a, b| a < b));
        assert_eq!(order_bits(-0.0), order_bits(0.0));
        assert!(scores.into_iter().all(|score| TreeEntry::new(score, 0).score() == score));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]
        #[test]
        fn it_is_a_sorted_vector(seed in any::<u64>(), ordered in any::<bool>(), most in 10..6000usize) {
            let (mut tree, mut model) = (Tree::new(), Vec::<(u64, u32)>::new());
            let key = |entry: TreeEntry| (entry.bits(), entry.place);
            let mut state = seed | 1;
            let mut rng = move || {
                state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                (state >> 33) as usize
            };
            for step in 0..most * 2 {
                if step < most && (rng() % 8 != 0 || model.is_empty()) {
                    let score = if ordered { step as f64 } else { (rng() % 100) as f64 };
                    let entry = TreeEntry::new(score, step as u32);
                    let at = model.partition_point(|other| *other < key(entry));
                    model.insert(at, key(entry));
                    tree.insert(entry, &|other| key(other).cmp(&key(entry)));
                } else if !model.is_empty() {
                    let target = model.remove(rng() % model.len());
                    prop_assert_eq!(key(tree.remove(&|other| key(other).cmp(&target))), target);
                }
                if step % 101 == 0 {
                    prop_assert_eq!(&tree.check().into_iter().map(key).collect::<Vec<_>>(), &model);
                    let point = (order_bits((rng() % 100) as f64), 0);
                    let rank = tree.count_before(&|other| key(other) < point);
                    prop_assert_eq!(rank, model.partition_point(|other| *other < point));
                    let (mut seen, from, count) = (Vec::new(), rng() % (model.len() + 1), rng() % 300);
                    tree.visit(from, count, false, &mut |entry| seen.push(key(entry)));
                    prop_assert!(seen.iter().eq(model.iter().skip(from).take(count)));
                    seen.clear();
                    tree.visit(from, count, true, &mut |entry| seen.push(key(entry)));
                    let expected: Vec<_> = model.iter().take(from + 1).rev().take(count).copied().collect();
                    prop_assert!(from >= model.len() || seen == expected);
                }
            }
            tree.check();
        }
    }
}
