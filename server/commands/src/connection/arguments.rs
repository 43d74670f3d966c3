//! Helpers that read arguments.

use larder_engine::CommandError;
use std::borrow::Cow;

/// Whether `argument` is `word`, in any case.
pub(crate) fn is(argument: &[u8], word: &str) -> bool {
    argument.eq_ignore_ascii_case(word.as_bytes())
}

/// `argument` as text, for messages and for names that are text anyway.
pub(crate) fn text(argument: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(argument)
}

/// ON or OFF.
pub(crate) fn on_or_off(argument: &[u8]) -> Result<bool, CommandError> {
    match argument {
        word if is(word, "ON") => Ok(true),
        word if is(word, "OFF") => Ok(false),
        _ => Err(CommandError::Syntax),
    }
}
