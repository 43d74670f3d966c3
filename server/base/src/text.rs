//! User-supplied text: how JSON stores arbitrary bytes, and how logs and terminals show them safely.

use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// Arbitrary bytes. JSON stores each byte as the character with the same code point.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Text(pub Vec<u8>);

impl From<Text> for String {
    fn from(text: Text) -> Self {
        text.0.into_iter().map(char::from).collect()
    }
}

impl TryFrom<String> for Text {
    type Error = std::char::TryFromCharError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.chars().map(u8::try_from).collect::<Result<_, _>>().map(Self)
    }
}

/// `text` on one line, with escape sequences for the characters that a terminal would act on instead of showing them.
pub fn printable(text: &str) -> Cow<'_, str> {
    escaped(text, |_| false)
}

/// [`printable`] for a text of several lines, which keeps its line feeds and tabs.
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    escaped(text, |character| matches!(character, '\n' | '\t'))
}

fn escaped(text: &str, is_kept: fn(char) -> bool) -> Cow<'_, str> {
    // Besides control characters: the separators of lines and paragraphs, and what changes the direction of text.
    let is_active = |character: char| {
        (character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'))
            && !is_kept(character)
    };
    if !text.contains(is_active) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len());
    for character in text.chars() {
        match is_active(character) {
            // As JSON has them, so that output in that format stays valid.
            true if !matches!(character, '\n' | '\r' | '\t') => shown += &format!("\\u{:04x}", u32::from(character)),
            true => shown.extend(character.escape_default()),
            false => shown.push(character),
        }
    }
    Cow::Owned(shown)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_shown() {
        let text = "é\u{1b}[2J\r\n\u{9b}\u{202e}";
        assert_eq!(printable(text), r"é\u001b[2J\r\n\u009b\u202e");
        assert_eq!(printable_lines(text), "é\\u001b[2J\\r\n\\u009b\\u202e");
    }

    #[test]
    fn any_bytes_come_back() {
        let text = Text((0..=255).collect());
        let json = serde_json::to_string(&text).unwrap();
        assert_eq!(serde_json::from_str::<Text>(&json).unwrap(), text);
        assert!(serde_json::from_str::<Text>("\"\u{100}\"").is_err());
    }
}
