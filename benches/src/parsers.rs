//! Parsers for the values of options.

use std::num::ParseIntError;
use std::str::FromStr;
use std::time::Duration;

/// A count of at least 1.
///
/// # Errors
/// If the text is none.
pub fn positive<T: FromStr + PartialOrd + Default>(text: &str) -> Result<T, &'static str> {
    text.parse().ok().filter(|count| *count > T::default()).ok_or("expected a positive integer")
}

pub(crate) fn seconds(text: &str) -> Result<Duration, ParseIntError> {
    text.parse().map(Duration::from_secs)
}
