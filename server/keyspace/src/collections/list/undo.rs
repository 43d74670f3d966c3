//! The inverses of a large list's changes.

use super::LargeList;
use crate::collections::inverse::{Recorder, Splice};
use crate::collections::node::{End, Node};
use crate::collections::small::SmallBytes;

pub(in crate::collections) enum Inverse {
    Pushed(End),
    /// This entry was removed from a node that has others.
    Popped(End, SmallBytes),
    /// The entries of a node were changed. It had `count` of them.
    Changed {
        number: usize,
        count: usize,
        splice: Splice,
    },
    /// The node with this number was added.
    Added(usize),
    /// The node with this number was removed.
    Dropped(usize, Node),
    /// The former value of [`LargeList::is_listpack`].
    Listpack(bool),
}

impl Inverse {
    pub(in crate::collections) fn heap_bytes(&self) -> usize {
        match self {
            Self::Popped(_, entry) => entry.heap_bytes(),
            Self::Changed { splice, .. } => splice.heap_bytes(),
            Self::Dropped(_, node) => node.bytes(),
            Self::Pushed(_) | Self::Added(_) | Self::Listpack(_) => 0,
        }
    }
}

impl LargeList {
    /// [`LargeList::change`] that records the inverse.
    pub(super) fn edit<R>(
        &mut self,
        number: usize,
        recorder: &mut Recorder<'_>,
        edit: impl FnOnce(&mut Node) -> R,
    ) -> R {
        let old = recorder.is_on().then(|| self.nodes[number].clone());
        let result = self.change(number, recorder, edit);
        if let Some(old) = old {
            let splice = Splice::between(old.entries(), self.nodes[number].entries());
            recorder.record(|| Inverse::Changed { number, count: old.count(), splice });
        }
        result
    }

    /// [`LargeList::put_node`] that records the inverse.
    pub(super) fn add_node(&mut self, number: usize, node: Node, recorder: &mut Recorder<'_>) {
        self.put_node(number, node, recorder);
        recorder.record(|| Inverse::Added(number));
    }

    pub(super) fn set_listpack(&mut self, listpack: bool, recorder: &mut Recorder<'_>) {
        if std::mem::replace(&mut self.listpack, listpack) != listpack {
            recorder.record(|| Inverse::Listpack(!listpack));
        }
    }

    pub(in crate::collections) fn undo(&mut self, inverse: Inverse, recorder: &mut Recorder<'_>) {
        match inverse {
            Inverse::Pushed(end) => self.pop(end, recorder),
            Inverse::Popped(end, entry) => {
                self.change(self.number(end), recorder, |node| node.push(end, entry.bytes()))
            }
            Inverse::Changed { number, count, splice } => self.change(number, recorder, |node| {
                let mut entries = node.entries().to_vec();
                splice.apply(&mut entries, 0);
                *node = Node::of(&entries, count);
            }),
            Inverse::Added(number) => self.drop_nodes(number..number + 1, recorder),
            Inverse::Dropped(number, node) => self.put_node(number, node, recorder),
            Inverse::Listpack(listpack) => self.listpack = listpack,
        }
    }
}
