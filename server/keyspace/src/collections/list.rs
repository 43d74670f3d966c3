//! Lists: one buffer of listpack entries, or, if large, a deque of such buffers.

mod undo;

use super::inverse::Recorder;
use super::limits::NodeLimit;
use super::listpack::{self, Element, Elements, FRAME_BYTES, Needle};
pub use super::node::End;
use super::node::Node;
use super::small::SmallBytes;
use super::{Edit, Large, StoredCollection, compact, form};
use crate::ValueRef;
use std::collections::VecDeque;
use std::ops::Range;
pub(super) use undo::Inverse;

/// A list up to this size is a single buffer. Redis allows longer listpacks, but moving kilobytes at each push would be
/// slower than nodes. [`LargeList`] notes whether Redis would still use a listpack, since that is what commands report.
const COMPACT_BYTES_MAX: usize = 1024;

#[derive(Default)]
pub struct LargeList {
    nodes: VecDeque<Node>,
    length: usize,
    node_bytes: usize,
    /// Whether Redis would still store the list as a single listpack.
    listpack: bool,
}

impl LargeList {
    pub(super) fn new(listpack: bool) -> Self {
        Self { listpack, ..Self::default() }
    }

    pub(super) fn len(&self) -> usize {
        self.length
    }

    pub(super) fn is_listpack(&self) -> bool {
        self.listpack
    }

    pub(super) fn bytes(&self) -> usize {
        self.node_bytes + self.nodes.capacity() * size_of::<Node>()
    }

    pub(super) fn relocate(&mut self, part: usize) -> Option<usize> {
        self.nodes.get_mut(part).map(Node::relocate)
    }

    /// The size of all entries. Only called while they are few: when Redis would store them in one listpack.
    fn entry_bytes(&self) -> usize {
        self.nodes.iter().map(|node| node.entries().len()).sum()
    }

    pub(super) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// The number of entries of a node, and the entries themselves.
    pub(super) fn node(&self, number: usize) -> Option<(usize, &[u8])> {
        self.nodes.get(number).map(|node| (node.count(), node.entries()))
    }

    /// Appends a node with encoded entries.
    pub(super) fn push_node(&mut self, entries: &[u8], count: usize) {
        self.put_node(self.nodes.len(), Node::of(entries, count), &mut { Recorder::NONE });
    }

    fn node_at(&self, end: End) -> Option<&Node> {
        match end {
            End::Left => self.nodes.front(),
            End::Right => self.nodes.back(),
        }
    }

    /// Calls `change` to change a node, and updates the memory accounting.
    fn change<R>(&mut self, number: usize, recorder: &mut Recorder<'_>, change: impl FnOnce(&mut Node) -> R) -> R {
        recorder.before_change(ValueRef::List(ListRef::Large(self)), [number]);
        let node = &mut self.nodes[number];
        let (bytes, count) = (node.bytes(), node.count());
        let result = change(node);
        self.node_bytes = self.node_bytes - bytes + node.bytes();
        self.length = self.length - count + node.count();
        result
    }

    fn put_node(&mut self, number: usize, node: Node, recorder: &mut Recorder<'_>) {
        recorder.splice(number, 0, 1);
        if self.nodes.is_empty() {
            self.nodes.reserve_exact(1);
        }
        self.node_bytes += node.bytes();
        self.length += node.count();
        self.nodes.insert(number, node);
    }

    /// Removes several nodes at once, so that those behind them are moved only once.
    fn drop_nodes(&mut self, numbers: Range<usize>, recorder: &mut Recorder<'_>) {
        let first = numbers.start;
        recorder.before_change(ValueRef::List(ListRef::Large(self)), numbers.clone());
        recorder.splice(first, numbers.len(), 0);
        for node in self.nodes.drain(numbers) {
            self.node_bytes -= node.bytes();
            self.length -= node.count();
            recorder.record(|| Inverse::Dropped(first, node));
        }
        self.shrink();
    }

    fn shrink(&mut self) {
        if self.nodes.len() < self.nodes.capacity() / 4 {
            self.nodes.shrink_to(self.nodes.len() * 2);
        }
    }

    fn number(&self, end: End) -> usize {
        match end {
            End::Left => 0,
            End::Right => self.nodes.len() - 1,
        }
    }

    fn push(&mut self, end: End, bytes: &[u8], limit: NodeLimit, recorder: &mut Recorder<'_>) {
        if self.node_at(end).is_none_or(|node| !node.has_room(bytes.len(), limit)) {
            if !self.nodes.is_empty() {
                let full = self.number(end);
                self.change(full, recorder, Node::seal);
            }
            let at = if end == End::Left { 0 } else { self.nodes.len() };
            self.put_node(at, Node::default(), recorder);
        }
        let number = self.number(end);
        self.change(number, recorder, |node| node.push(end, &listpack::entry(bytes)));
        recorder.record(|| Inverse::Pushed(end));
    }

    /// Removes the element at an end. The list must not be empty.
    fn pop(&mut self, end: End, recorder: &mut Recorder<'_>) {
        let number = self.number(end);
        if self.nodes[number].count() == 1 {
            return self.drop_nodes(number..number + 1, recorder);
        }
        recorder.record(|| Inverse::Popped(end, SmallBytes::new(self.nodes[number].entry_at(end))));
        self.change(number, recorder, |node| node.pop(end));
    }

    /// The node that has element `index`, and the element's index in it. Searches from the nearer end.
    fn locate(&self, mut index: usize) -> (usize, usize) {
        if index < self.length / 2 {
            for (number, node) in self.nodes.iter().enumerate() {
                if index < node.count() {
                    return (number, index);
                }
                index -= node.count();
            }
        } else {
            let mut after = self.length;
            for (number, node) in self.nodes.iter().enumerate().rev() {
                after -= node.count();
                if index >= after {
                    return (number, index - after);
                }
            }
        }
        unreachable!("the index is within the list")
    }

    fn set(&mut self, index: usize, bytes: &[u8], limit: NodeLimit, recorder: &mut Recorder<'_>) {
        let (number, place) = self.locate(index);
        let entry = listpack::entry(bytes);
        let fits = FRAME_BYTES + self.nodes[number].entries().len() + entry.len() <= limit.bytes;
        if fits || self.nodes[number].count() == 1 {
            self.edit(number, recorder, |node| node.replace(place, &entry));
        } else {
            self.insert(index, bytes, limit, recorder);
            self.remove(index + 1, 1, recorder);
        }
    }

    fn insert(&mut self, index: usize, bytes: &[u8], limit: NodeLimit, recorder: &mut Recorder<'_>) {
        if index == self.length {
            return self.push(End::Right, bytes, limit, recorder);
        }
        if index == 0 {
            return self.push(End::Left, bytes, limit, recorder);
        }
        let (number, place) = self.locate(index);
        let entry = listpack::entry(bytes);
        if self.nodes[number].has_room(bytes.len(), limit) {
            self.edit(number, recorder, |node| node.insert(place, &entry));
        } else if place == 0 && self.nodes[number - 1].has_room(bytes.len(), limit) {
            self.edit(number - 1, recorder, |node| node.push(End::Right, &entry));
        } else {
            if place > 0 {
                let rest = self.edit(number, recorder, |node| node.split_off(place));
                self.add_node(number + 1, rest, recorder);
            }
            let at = if place > 0 { number + 1 } else { number };
            if place > 0 && self.nodes[number].has_room(bytes.len(), limit) {
                self.edit(number, recorder, |node| node.push(End::Right, &entry));
            } else {
                self.add_node(at, Node::of(&entry, 1), recorder);
            }
        }
    }

    /// Removes `count` elements from number `index` on.
    fn remove(&mut self, index: usize, mut count: usize, recorder: &mut Recorder<'_>) {
        if count == 0 {
            return;
        }
        let (mut number, place) = self.locate(index);
        if place > 0 {
            let here = (self.nodes[number].count() - place).min(count);
            self.edit(number, recorder, |node| node.remove(place, here));
            (number, count) = (number + 1, count - here);
        }
        let mut end = number;
        while let Some(node) = self.nodes.get(end).filter(|node| node.count() <= count) {
            (end, count) = (end + 1, count - node.count());
        }
        self.drop_nodes(number..end, recorder);
        if count > 0 {
            self.edit(number, recorder, |node| node.remove(0, count));
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn check(&self) {
        assert_eq!(self.nodes.iter().map(Node::bytes).sum::<usize>(), self.node_bytes);
        assert_eq!(self.nodes.iter().map(Node::count).sum::<usize>(), self.length);
        for node in &self.nodes {
            assert_eq!(listpack::check(node.entries()), Some(node.count()));
            assert!(node.count() > 0);
        }
    }
}

#[derive(Clone, Copy)]
pub enum ListRef<'a> {
    Compact(&'a [u8]),
    Large(&'a LargeList),
}

impl<'a> ListRef<'a> {
    /// The number of elements.
    #[expect(clippy::len_without_is_empty, reason = "an empty collection does not exist")]
    pub fn len(&self) -> usize {
        match self {
            Self::Compact(bytes) => compact::count(bytes),
            Self::Large(list) => list.len(),
        }
    }

    /// The elements from number `index` on, in order.
    pub fn from(&self, index: usize) -> ListIter<'a> {
        let mut iter = match *self {
            Self::Compact(bytes) => ListIter { elements: compact::elements(bytes), nodes: None },
            Self::Large(_) if index >= self.len() => return ListIter::empty(),
            Self::Large(list) => {
                let (number, place) = list.locate(index);
                let node = &list.nodes[number];
                let elements = Elements::new(node.whole(), node.offset(place));
                return ListIter { elements, nodes: Some((list, number)) };
            }
        };
        if index > 0 {
            iter.nth(index - 1);
        }
        iter
    }

    /// The elements from number `index` back to the first.
    pub fn back_from(&self, index: usize) -> ListBackIter<'a> {
        match *self {
            Self::Compact(bytes) => {
                let end = listpack::nth(bytes, compact::HEAD, index + 1);
                ListBackIter { elements: Elements::new(&bytes[..end], compact::HEAD), nodes: None }
            }
            Self::Large(list) => {
                let (number, place) = list.locate(index);
                let node = &list.nodes[number];
                let end = node.offset(place + 1);
                let elements = Elements::new(&node.whole()[..end], node.offset(0));
                ListBackIter { elements, nodes: Some((list, number)) }
            }
        }
    }

    pub fn at(&self, index: usize) -> Option<Element<'a>> {
        if index >= self.len() {
            return None;
        }
        Some(match *self {
            Self::Compact(bytes) => listpack::read(bytes, listpack::nth(bytes, compact::HEAD, index)).0,
            Self::Large(list) => {
                let (number, place) = list.locate(index);
                list.nodes[number].at(place)
            }
        })
    }

    /// The encoding's name in Redis.
    pub fn encoding(&self) -> &'static str {
        match self {
            Self::Large(list) if !list.listpack => "quicklist",
            _ => "listpack",
        }
    }
}

pub struct ListIter<'a> {
    elements: Elements<'a>,
    nodes: Option<(&'a LargeList, usize)>,
}

impl ListIter<'_> {
    fn empty() -> Self {
        Self { elements: Elements::new(&[], 0), nodes: None }
    }
}

impl<'a> Iterator for ListIter<'a> {
    type Item = Element<'a>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if let Some(element) = self.elements.next() {
            return Some(element);
        }
        let (list, number) = self.nodes.as_mut()?;
        *number += 1;
        self.elements = list.nodes.get(*number)?.elements();
        self.elements.next()
    }
}

/// The elements of a list, from the last to the first.
pub struct ListBackIter<'a> {
    elements: Elements<'a>,
    nodes: Option<(&'a LargeList, usize)>,
}

impl<'a> Iterator for ListBackIter<'a> {
    type Item = Element<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(element) = self.elements.next_back() {
            return Some(element);
        }
        let (list, number) = self.nodes.as_mut()?;
        *number = number.checked_sub(1)?;
        self.elements = list.nodes[*number].elements();
        self.elements.next_back()
    }
}

/// A list that a command is changing.
pub struct ListMut<'a, 'b>(pub &'b mut Edit<'a>);

impl<'a> ListMut<'a, '_> {
    pub fn read(&self) -> ListRef<'_> {
        match &*self.0.stored {
            StoredCollection::Compact(bytes) => ListRef::Compact(bytes),
            StoredCollection::Large(large) => match &**large {
                Large::List(list) => ListRef::Large(list),
                _ => unreachable!("the kind was checked"),
            },
        }
    }

    fn limit(&self) -> NodeLimit {
        self.0.limits.list_node()
    }

    /// Announces that `elements` elements with `bytes` bytes in all are about to be added, which may change the
    /// encoding (Redis: `listTypeTryConversionAppend`).
    pub fn expect(&mut self, elements: usize, bytes: usize) {
        let held = match &*self.0.stored {
            StoredCollection::Compact(held) => held.len() - compact::HEAD,
            StoredCollection::Large(large) => match &**large {
                Large::List(list) if list.listpack => list.entry_bytes(),
                _ => return,
            },
        };
        let length = self.read().len();
        if self.limit().is_exceeded(FRAME_BYTES + held + bytes, length + elements) {
            let (list, recorder) = self.large();
            list.set_listpack(false, recorder);
        }
    }

    pub fn push(&mut self, end: End, bytes: &[u8]) {
        self.0.changed = true;
        if let StoredCollection::Compact(held) = &mut *self.0.stored {
            let entry = listpack::entry(bytes);
            if held.len() + entry.len() <= COMPACT_BYTES_MAX {
                match end {
                    End::Right => compact::push(held, &[&entry]),
                    End::Left => {
                        let count = compact::count(held);
                        listpack::insert(held, compact::HEAD, &entry);
                        compact::set_count(held, count + 1);
                    }
                }
                return;
            }
        }
        let limit = self.limit();
        let (list, recorder) = self.large();
        recorder.splice_elements(if end == End::Left { 0 } else { list.length }, 0, 1);
        list.push(end, bytes, limit, recorder);
    }

    /// Passes the element at an end to `show`, then removes it. The list must not be empty.
    pub fn pop<R>(&mut self, end: End, show: impl FnOnce(Element<'_>) -> R) -> R {
        self.0.changed = true;
        let last = self.read().len() - 1;
        let element = self.read().at(if end == End::Left { 0 } else { last }).expect("list is not empty");
        let shown = show(element);
        match &mut *self.0.stored {
            StoredCollection::Compact(held) => {
                let at = match end {
                    End::Left => compact::HEAD,
                    End::Right => listpack::previous(held, held.len()),
                };
                compact::remove(held, at, 1);
            }
            StoredCollection::Large(_) => {
                let (list, recorder) = self.large();
                recorder.splice_elements(if end == End::Left { 0 } else { last }, 1, 0);
                list.pop(end, recorder);
            }
        }
        shown
    }

    pub fn set(&mut self, index: usize, bytes: &[u8]) {
        self.0.changed = true;
        let limit = self.limit();
        self.0.recorder.splice_elements(index, 1, 1);
        self.rearrange(|list, recorder| list.set(index, bytes, limit, recorder));
    }

    /// Inserts an element before element number `index`.
    pub fn insert(&mut self, index: usize, bytes: &[u8]) {
        self.0.changed = true;
        let limit = self.limit();
        self.0.recorder.splice_elements(index, 0, 1);
        self.rearrange(|list, recorder| list.insert(index, bytes, limit, recorder));
    }

    /// Removes `count` elements from number `index` on.
    pub fn remove(&mut self, index: usize, count: usize) {
        if count > 0 {
            self.0.changed = true;
            self.0.recorder.splice_elements(index, count, 0);
            self.rearrange(|list, recorder| list.remove(index, count, recorder));
        }
    }

    /// Removes elements that equal `needle`, at most `limit` of them, beginning at one end; returns how many.
    pub fn remove_equal(&mut self, needle: &Needle<'_>, limit: usize, from: End) -> usize {
        let (list, length) = (self.read(), self.read().len());
        let mut found: Vec<usize> = match from {
            End::Left => {
                let matching = list.from(0).enumerate().filter(|(_, element)| needle.is(*element));
                matching.map(|(index, _)| index).take(limit).collect()
            }
            End::Right => {
                let matching = list.back_from(length - 1).enumerate().filter(|(_, element)| needle.is(*element));
                matching.map(|(index, _)| length - 1 - index).take(limit).collect()
            }
        };
        if found.is_empty() {
            return 0;
        }
        found.sort_unstable();
        self.0.changed = true;
        found.iter().rev().for_each(|index| self.0.recorder.splice_elements(*index, 1, 0));
        self.rearrange(|list, recorder| list.remove_all(&found, recorder));
        found.len()
    }

    /// Must be called after elements were removed or replaced (Redis: `listTypeTryConversion`). A list counts as a
    /// listpack again if it fits into half of the allowed size.
    pub fn shrunk(&mut self) {
        let limit = self.limit().half();
        if let StoredCollection::Large(large) = &mut *self.0.stored
            && let Large::List(list) = &mut **large
            && list.nodes.len() == 1
            && !limit.is_exceeded(FRAME_BYTES + list.entry_bytes(), list.length)
        {
            list.set_listpack(true, &mut self.0.recorder);
        }
    }

    /// Calls `change` to change the list in its large form. A small list becomes small again afterwards if it still
    /// fits.
    fn rearrange(&mut self, change: impl FnOnce(&mut LargeList, &mut Recorder<'_>)) {
        let small = matches!(self.0.stored, StoredCollection::Compact(_));
        let (list, recorder) = self.large();
        change(list, recorder);
        if !small {
            return;
        }
        if compact::HEAD + list.entry_bytes() <= COMPACT_BYTES_MAX {
            let mut bytes = compact::new(form::LIST);
            list.nodes.iter().for_each(|node| bytes.extend_from_slice(node.entries()));
            compact::set_count(&mut bytes, list.length);
            *self.0.stored = StoredCollection::Compact(bytes);
        }
    }

    /// The list in its large form, and the recorder for its changes. Converts the list if it is small.
    fn large(&mut self) -> (&mut LargeList, &mut Recorder<'a>) {
        if let StoredCollection::Compact(bytes) = &*self.0.stored {
            let mut list = LargeList::new(true);
            if compact::count(bytes) > 0 {
                list.push_node(&bytes[compact::HEAD..], compact::count(bytes));
            }
            *self.0.stored = StoredCollection::Large(Box::new(Large::List(list)));
        }
        match &mut *self.0.stored {
            StoredCollection::Large(large) => match &mut **large {
                Large::List(list) => (list, &mut self.0.recorder),
                _ => unreachable!("the kind was checked"),
            },
            StoredCollection::Compact(_) => unreachable!("it was made large"),
        }
    }
}

impl LargeList {
    /// Removes the elements with these numbers, which must be sorted. Each node is rebuilt only once.
    fn remove_all(&mut self, indexes: &[usize], recorder: &mut Recorder<'_>) {
        let mut indexes = indexes.iter().copied().peekable();
        let mut first = 0;
        for number in 0..self.nodes.len() {
            let Some(next) = indexes.peek().copied() else { break };
            let end = first + self.nodes[number].count();
            if next < end {
                self.edit(number, recorder, |node| node.retain(|place| indexes.next_if_eq(&(first + place)).is_none()));
            }
            first = end;
        }
        // Empty nodes hold no memory, so the account need not be updated.
        let mut kept = 0;
        self.nodes.retain(|node| {
            if node.count() == 0 {
                recorder.splice(kept, 1, 0);
                recorder.record(|| Inverse::Dropped(kept, Node::default()));
                return false;
            }
            kept += 1;
            true
        });
        self.shrink();
    }
}
