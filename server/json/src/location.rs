//! The address of one value in a document.

use crate::text::string_end;
use smallvec::SmallVec;

const INDEX: u8 = 0;
const END: u8 = 1;

/// The way from an array or object to one of its members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step<'a> {
    Index(usize),
    /// In canonical text, with its quotes.
    Key(&'a [u8]),
    /// The place after the last member.
    End,
}

/// The steps from the root to a value. In their order, a value comes before those inside it, and the elements of an
/// array ascend.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location(SmallVec<u8, 16>);

impl Location {
    pub(crate) fn push(&mut self, step: Step<'_>) {
        match step {
            Step::Index(index) => {
                self.0.push(INDEX);
                self.0.extend_from_slice_copy(&(index as u32).to_be_bytes());
            }
            Step::Key(key) => self.0.extend_from_slice_copy(key),
            Step::End => self.0.push(END),
        }
    }

    /// The length of its steps.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn truncate(&mut self, bytes: usize) {
        self.0.truncate(bytes);
    }

    pub(crate) fn then(&self, step: Step<'_>) -> Self {
        let mut longer = self.clone();
        longer.push(step);
        longer
    }

    /// The location of an element of this array. The index may be its length.
    pub fn element(&self, index: usize) -> Self {
        self.then(Step::Index(index))
    }

    pub(crate) fn steps(&self) -> impl Iterator<Item = Step<'_>> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let (step, length) = match *rest {
                [] => return None,
                [INDEX, a, b, c, d, ..] => (Step::Index(u32::from_be_bytes([a, b, c, d]) as usize), 5),
                [END, ..] => (Step::End, 1),
                _ => {
                    let end = string_end(rest, 0);
                    (Step::Key(&rest[..end]), end)
                }
            };
            rest = &rest[length..];
            Some(step)
        })
    }

    /// How many arrays and objects are around the value.
    pub fn depth(&self) -> usize {
        self.steps().count()
    }

    /// Whether the value is the other one, or inside it.
    pub fn is_within(&self, other: &Self) -> bool {
        self.0.starts_with(&other.0)
    }

    /// Whether the value is an element of an array.
    pub fn has_index(&self) -> bool {
        matches!(self.steps().last(), Some(Step::Index(_)))
    }

    /// Whether the value is a member of an object.
    pub fn has_key(&self) -> bool {
        matches!(self.steps().last(), Some(Step::Key(_)))
    }
}

impl<'a> FromIterator<Step<'a>> for Location {
    fn from_iter<I: IntoIterator<Item = Step<'a>>>(steps: I) -> Self {
        let mut location = Self::default();
        steps.into_iter().for_each(|step| location.push(step));
        location
    }
}
