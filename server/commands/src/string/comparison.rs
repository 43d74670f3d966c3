//! Conditions on the current value: IFEQ, IFNE, IFDEQ and IFDNE of SET and DELEX.

use super::digest::digest;
use larder_engine::CommandError;

/// A condition with the value or digest that it names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Comparison<'a> {
    /// IFEQ: the value equals the argument.
    Equal(&'a [u8]),
    /// IFNE: the value differs, or the key does not exist.
    Unequal(&'a [u8]),
    /// IFDEQ: the value's [`digest`] equals the argument.
    DigestEqual(&'a [u8]),
    /// IFDNE: the digest differs, or the key does not exist.
    DigestUnequal(&'a [u8]),
}

impl<'a> Comparison<'a> {
    /// Recognizes the word of a condition.
    pub fn parse(word: &[u8], argument: &'a [u8]) -> Option<Self> {
        let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        match () {
            () if is("IFEQ") => Some(Self::Equal(argument)),
            () if is("IFNE") => Some(Self::Unequal(argument)),
            () if is("IFDEQ") => Some(Self::DigestEqual(argument)),
            () if is("IFDNE") => Some(Self::DigestUnequal(argument)),
            () => None,
        }
    }

    /// Whether it holds for the value of a key, if it has one.
    ///
    /// # Errors
    /// If the given digest is malformed. It is not checked if the key does not exist.
    pub fn holds(self, value: Option<&[u8]>) -> Result<bool, CommandError> {
        let Some(value) = value else { return Ok(matches!(self, Self::Unequal(_) | Self::DigestUnequal(_))) };
        let has_digest = |wanted: &[u8]| match wanted.len() {
            16 => Ok(digest(value).eq_ignore_ascii_case(wanted)),
            _ => Err(CommandError::text("ERR must be exactly 16 hexadecimal characters")),
        };
        match self {
            Self::Equal(other) => Ok(value == other),
            Self::Unequal(other) => Ok(value != other),
            Self::DigestEqual(other) => has_digest(other),
            Self::DigestUnequal(other) => has_digest(other).map(|equal| !equal),
        }
    }
}
