//! Patterns of SORT: `weight_*`, `object_*->field`, `#`.

use larder_base::text::until_nul;
use larder_engine::{CommandError, Context};
use larder_keyspace::ValueRef;
use larder_keyspace::collections::listpack::Element;
use larder_protocol::slot_of;
use std::borrow::Cow;

/// A BY or GET pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Pattern<'a> {
    text: &'a [u8],
    /// Position of the `*`, which the element replaces.
    star: Option<usize>,
    /// Position of `->field`.
    arrow: Option<usize>,
}

/// The error for a pattern whose keys may be in other slots.
pub(super) fn denied(option: &str) -> CommandError {
    let text = format!(
        "ERR {option} option of SORT denied in Cluster mode when keys formed by the pattern may be in different slots."
    );
    CommandError::Other(text.into())
}

impl<'a> Pattern<'a> {
    pub(super) fn new(text: &'a [u8]) -> Self {
        // Redis treats patterns as C strings, which end at the first NUL.
        let visible = until_nul(text);
        let star = visible.iter().position(|byte| *byte == b'*');
        let arrow = star.and_then(|star| {
            let found = visible[star + 1..].windows(2).position(|pair| pair == b"->")?;
            Some(star + 1 + found).filter(|arrow| arrow + 2 < visible.len())
        });
        Self { text, star, arrow }
    }

    /// Whether it yields the same key for all elements, so that there is nothing to sort by.
    pub(super) fn is_constant(&self) -> bool {
        self.star.is_none()
    }

    /// Whether it is `#`: the element itself.
    pub(super) fn is_element(&self) -> bool {
        until_nul(self.text) == b"#"
    }

    /// Whether all keys that it can form are in the slot of `key`, by the rule of Redis 7.4 (`patternHashSlot`): that
    /// is certain if a hash tag is complete before the first special character.
    pub(super) fn is_in_slot_of(&self, key: &[u8]) -> bool {
        let fixed = self.text.iter().position(|byte| matches!(byte, b'*' | b'?' | b'[' | b'\\'));
        let fixed = &self.text[..fixed.unwrap_or(self.text.len())];
        let tag_is_whole = fixed.iter().position(|byte| *byte == b'{').is_some_and(|open| {
            let length = fixed[open + 1..].iter().position(|byte| *byte == b'}');
            length.is_some_and(|length| length > 0)
        });
        (tag_is_whole || fixed.len() == self.text.len()) && slot_of(fixed) == slot_of(key)
    }

    /// The key for an element, unless the pattern is constant.
    pub(super) fn key(&self, element: &[u8]) -> Option<Vec<u8>> {
        let (star, key_end) = (self.star?, self.arrow.unwrap_or(self.text.len()));
        Some([&self.text[..star], element, &self.text[star + 1..key_end]].concat())
    }

    pub(super) fn field(&self) -> Option<&'a [u8]> {
        self.arrow.map(|arrow| &self.text[arrow + 2..])
    }

    /// The value for an element: a string, or a field of a hash.
    pub(super) fn value<'k>(&self, context: &'k Context<'_>, element: &[u8]) -> Option<Cow<'k, [u8]>> {
        if self.is_element() {
            return Some(Cow::Owned(element.to_vec()));
        }
        let item = context.keyspace.peek(&self.key(element)?, context.now)?;
        match item.plain() {
            Some(value) => self.select(value),
            None => Some(Cow::Owned(self.select(item.read(&mut Vec::new()).value)?.into_owned())),
        }
    }

    fn select<'k>(&self, value: ValueRef<'k>) -> Option<Cow<'k, [u8]>> {
        match (value, self.field()) {
            (ValueRef::Hash(hash), Some(field)) => hash.get(field).map(|value| match value {
                Element::Bytes(bytes) => Cow::Borrowed(bytes),
                Element::Integer(_) => Cow::Owned(value.to_vec()),
            }),
            (ValueRef::String(value), None) => Some(Cow::Borrowed(value)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_before_the_star_names_the_slot() {
        let allowed = |pattern: &str| Pattern::new(pattern.as_bytes()).is_in_slot_of(b"{t}key");
        for pattern in ["{t}*", "x{t}y*->f", "{t}[*", "t"] {
            assert!(allowed(pattern), "{pattern}");
        }
        for pattern in ["*{t}", "{t*}", "{}{t}*", "{u}*", "*", "\\{t}*", "#"] {
            assert!(!allowed(pattern), "{pattern}");
        }
    }

    #[test]
    fn an_arrow_needs_a_field() {
        assert_eq!(Pattern::new(b"h_*->").arrow, None);
        assert_eq!(Pattern::new(b"h->_*->f").arrow, Some(5));
        assert_eq!(Pattern::new(b"h->f").arrow, None);
        assert!(Pattern::new(b"#").is_element() && !Pattern::new(b"##").is_element());
    }
}
