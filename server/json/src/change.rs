//! The changes from which all commands are made, their inverses, and their effect on text.
//!
//! A document counts as the only element of an array, so that its root is changed like any other member.

use crate::location::Step;
use crate::text::{Run, string_end};
use crate::{Location, Value};
use smallvec::SmallVec;
use std::borrow::Cow;

/// A change of one array or object. Its location must exist, and its texts must be canonical.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change<'a> {
    pub at: Location,
    pub operation: Operation<'a>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation<'a> {
    /// Gives the member another value.
    Replace(Cow<'a, [u8]>),
    /// Inserts before the member: elements with commas between them, or one new key with its value.
    Insert(Cow<'a, [u8]>),
    /// Removes so many elements from this one on, or one key with its value.
    Remove(usize),
}

impl<'a> Change<'a> {
    pub fn replace(at: Location, value: impl Into<Cow<'a, [u8]>>) -> Self {
        Self { at, operation: Operation::Replace(value.into()) }
    }

    pub fn remove(at: Location, count: usize) -> Self {
        Self { at, operation: Operation::Remove(count) }
    }

    /// Adds a key at the end of an object that does not have it.
    pub fn add(object: &Location, key: &[u8], value: &[u8]) -> Self {
        Self { at: object.then(Step::End), operation: Operation::Insert([key, b":", value].concat().into()) }
    }

    /// Orders changes that were made from the same state of a document, so that none moves the target of a later one.
    pub fn order(changes: &mut [Self]) {
        changes.sort_by(|one, other| other.at.cmp(&one.at));
    }

    /// The bytes of its text.
    pub fn text_bytes(&self) -> usize {
        match &self.operation {
            Operation::Replace(text) | Operation::Insert(text) => text.len(),
            Operation::Remove(_) => 0,
        }
    }

    pub fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.at.bytes() + self.text_bytes()
    }

    /// The steps from the array around the root.
    pub(crate) fn steps(&self) -> SmallVec<Step<'_>, 8> {
        [Step::Index(0)].into_iter().chain(self.at.steps()).collect()
    }

    /// The change that will undo this one, given the document before it.
    pub fn inverse(&self, root: Value<'_>) -> Change<'static> {
        let steps: SmallVec<Step<'_>, 8> = self.at.steps().collect();
        let Some((&step, outer)) = steps.split_last() else {
            return Change::replace(Location::default(), root.text().into_owned());
        };
        let container = outer.iter().try_fold(root, |value, step| value.get(*step)).expect("the location exists");
        let beside = |step| outer.iter().copied().chain([step]).collect();
        let mut members = container.members_from(step);
        match (&self.operation, step) {
            (Operation::Replace(_), _) => {
                Change::replace(self.at.clone(), members.next().expect("the location exists").1.text().into_owned())
            }
            (Operation::Insert(text), Step::Index(_)) => {
                Change::remove(self.at.clone(), Run { text, is_object: false }.spans().count())
            }
            (Operation::Insert(text), _) => Change::remove(beside(Step::Key(&text[..string_end(text, 0)])), 1),
            (Operation::Remove(count), _) => {
                let mut text = Vec::new();
                for (key, value) in members.by_ref().take(*count) {
                    text.extend(text.first().map(|_| b','));
                    text.extend_from_slice(key);
                    text.extend(key.first().map(|_| b':'));
                    value.write(&mut text);
                }
                let at = match step {
                    Step::Key(_) => beside(members.next().map_or(Step::End, |(key, _)| Step::Key(key))),
                    _ => self.at.clone(),
                };
                Change { at, operation: Operation::Insert(text.into()) }
            }
        }
    }

    /// Applies it to a document that is canonical text, and returns the new text with `head` before it.
    pub fn apply_to_text(&self, head: &[u8], text: &[u8]) -> Vec<u8> {
        Run { text, is_object: false }.edited(head, &self.steps(), &self.operation)
    }
}

impl Run<'_> {
    /// `head`, and the text after an operation on the member at `steps`.
    pub(crate) fn edited(self, head: &[u8], steps: &[Step<'_>], operation: &Operation<'_>) -> Vec<u8> {
        let (&last, outer) = steps.split_last().expect("there is a step");
        let (mut run, mut offset) = (self, 0);
        let span = |run: Run<'_>, step| run.find(step).and_then(|at| run.span_at(at)).expect("the location exists");
        for step in outer {
            let span = span(run, *step);
            (run, offset) = (Run::inside(&run.text[span.value..span.end]), offset + span.value + 1);
        }
        let length = run.text.len();
        let (start, end, new): (_, _, [&[u8]; 2]) = match operation {
            Operation::Replace(value) => {
                let span = span(run, last);
                (span.value, span.end, [value, b""])
            }
            Operation::Insert(members) => match run.find(last) {
                Some(start) => (start, start, [members, b","]),
                None => (length, length, [if length == 0 { b"" } else { b"," }, members]),
            },
            Operation::Remove(count) => {
                let start = run.find(last).expect("the location exists");
                match (Run { text: &run.text[start..], ..run }).find_index(*count) {
                    Some(next) => (start, start + next, [b"", b""]),
                    None => (start.saturating_sub(1), length, [b"", b""]),
                }
            }
        };
        [head, &self.text[..offset + start], new[0], new[1], &self.text[offset + end..]].concat()
    }
}
