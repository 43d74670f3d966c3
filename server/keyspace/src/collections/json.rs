//! JSON documents as values. A small one is its canonical text after the head of a small collection; a large one has
//! pages (see `larder_json`). An edit never makes a large document small. Commands cannot tell the two apart, so both
//! are encoded as the head and the text.

use super::{Edit, Large, StoredCollection, compact, form};
use crate::HashSeed;
use larder_json::{Change, Document, INLINE_BYTES_MAX, Parsed, Value};

/// The head of a small document, which counts as one element.
pub(super) const HEAD: [u8; compact::HEAD] = [form::JSON, 1, 0];

pub type JsonRef<'a> = Value<'a>;
pub(super) type Inverse = Change<'static>;

pub(super) fn compact_ref(bytes: &[u8]) -> JsonRef<'_> {
    Value::of_canonical(&bytes[compact::HEAD..])
}

fn stored(text: &[u8], seed: HashSeed) -> StoredCollection {
    if text.len() > INLINE_BYTES_MAX { large(text, seed) } else { StoredCollection::Compact([&HEAD, text].concat()) }
}

pub(super) fn large(text: &[u8], seed: HashSeed) -> StoredCollection {
    StoredCollection::Large(Box::new(Large::Json(Box::new(Document::new(text, seed.0)))))
}

pub(super) fn decode(bytes: &[u8], seed: HashSeed) -> Option<StoredCollection> {
    let text = bytes.strip_prefix(&HEAD)?;
    (Parsed::new(text).ok()?.text == text).then(|| stored(text, seed))
}

/// A document that a command is changing.
pub struct JsonMut<'a, 'b>(pub &'a mut Edit<'b>);

impl JsonMut<'_, '_> {
    /// Fills a new document.
    pub fn fill(&mut self, value: &Parsed) {
        (*self.0.stored, self.0.changed) = (stored(&value.text, self.0.seed), true);
    }

    pub fn apply(&mut self, change: &Change<'_>) {
        self.0.changed = true;
        self.0.limit_inverses();
        match &mut *self.0.stored {
            StoredCollection::Compact(bytes) => {
                *bytes = change.apply_to_text(&HEAD, &bytes[HEAD.len()..]);
                if bytes.len() - HEAD.len() > INLINE_BYTES_MAX {
                    *self.0.stored = large(&bytes[HEAD.len()..], self.0.seed);
                }
            }
            StoredCollection::Large(large) => {
                let Large::Json(document) = &mut **large else { unreachable!("the kind was checked") };
                self.0.recorder.record(|| change.inverse(document.root()));
                document.apply(change);
            }
        }
    }
}
