//! User-supplied text: how Redis delimits it, how JSON stores it, and how logs and terminals show it safely.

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

/// `bytes` up to the first NUL. Redis treats some arguments as C strings, and so ignores the rest.
#[inline]
pub fn until_nul(bytes: &[u8]) -> &[u8] {
    bytes.split(|byte| *byte == 0).next().unwrap_or_default()
}

/// Splits a line of a `redis.conf` or an AOF manifest into words. A word in double quotes may have Redis's escapes, one
/// in single quotes `\'`. `None` if a quote does not end. A comment has no words.
pub fn split_words(line: &str) -> Option<Vec<String>> {
    let line = line.trim();
    let (mut words, mut rest) = (Vec::new(), line.chars().peekable());
    if line.starts_with('#') {
        return Some(words);
    }
    while rest.peek().is_some() {
        let mut word = Vec::new();
        let quote = rest.next_if(|c| matches!(c, '"' | '\''));
        loop {
            match (rest.next(), quote) {
                (None, None) => break,
                (None, Some(_)) => return None,
                (Some(c), None) if c.is_whitespace() => break,
                (Some(c), Some(quote)) if c == quote => {
                    // A word ends with its quote.
                    if rest.next().is_some_and(|c| !c.is_whitespace()) {
                        return None;
                    }
                    break;
                }
                (Some('\\'), Some('\'')) if rest.peek() == Some(&'\'') => word.extend(rest.next().map(|c| c as u8)),
                (Some('\\'), Some('"')) => match rest.next()? {
                    'n' => word.push(b'\n'),
                    'r' => word.push(b'\r'),
                    't' => word.push(b'\t'),
                    'b' => word.push(8),
                    'a' => word.push(7),
                    'x' => {
                        let digits: String = [rest.next()?, rest.next()?].iter().collect();
                        word.push(u8::from_str_radix(&digits, 16).ok()?);
                    }
                    other => word.extend(other.encode_utf8(&mut [0; 4]).bytes()),
                },
                (Some(c), _) => word.extend(c.encode_utf8(&mut [0; 4]).bytes()),
            }
        }
        while rest.next_if(|c| c.is_whitespace()).is_some() {}
        words.push(String::from_utf8(word).ok()?);
    }
    Some(words)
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

/// A path as text without control characters, quoted for a shell where it needs that.
pub fn shown(path: &std::path::Path) -> String {
    let bytes = path.as_os_str().as_encoded_bytes();
    match bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"/._-+:@,".contains(byte)) {
        true => bytes.escape_ascii().to_string(),
        false => format!("$'{}'", bytes.escape_ascii()),
    }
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
    fn words_are_unquoted() {
        assert_eq!(split_words(r#" a  "b \x41\t" 'c\'' "#).unwrap(), ["a", "b A\t", "c'"]);
        assert_eq!(split_words("# a").unwrap().len(), 0);
        assert_eq!([split_words("\"a"), split_words("\"a\"b")], [None, None]);
    }

    #[test]
    fn any_bytes_come_back() {
        let text = Text((0..=255).collect());
        let json = serde_json::to_string(&text).unwrap();
        assert_eq!(serde_json::from_str::<Text>(&json).unwrap(), text);
        assert!(serde_json::from_str::<Text>("\"\u{100}\"").is_err());
    }
}
