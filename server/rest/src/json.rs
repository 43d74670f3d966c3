//! Reads commands in JSON: an array of strings, numbers and booleans, or an array of such arrays.
//!
//! No tree is built, and nothing recurses, so deeper nesting is refused at its first byte. A number becomes an argument
//! as it was written, which a parser that converts numbers could not ensure.

use crate::Commands;
use larder_telemetry::Refusal;
use std::borrow::Cow;

/// Reads a body that is one command.
pub(crate) fn one(body: &[u8], commands: &mut Commands) -> Result<(), Refusal> {
    let mut reader = Reader::new(body)?;
    reader.command(commands)?;
    reader.end()
}

/// Reads a body that is an array of commands.
pub(crate) fn several(body: &[u8], commands: &mut Commands) -> Result<(), Refusal> {
    let mut reader = Reader::new(body)?;
    reader.array(|reader| reader.command(commands))?;
    reader.end()
}

#[derive(Clone, Copy)]
struct Reader<'a> {
    text: &'a str,
    at: usize,
}

impl<'a> Reader<'a> {
    fn new(body: &'a [u8]) -> Result<Self, Refusal> {
        let text = str::from_utf8(body).map_err(|_| Refusal::new(400, "ERR the JSON is not UTF-8"))?;
        Ok(Self { text, at: 0 })
    }

    fn expected(&self, what: &str) -> Refusal {
        Refusal::new(400, format!("ERR expected {what} at byte {} of the JSON", self.at))
    }

    /// Skips whitespace, and returns the rest.
    fn rest(&mut self) -> &'a str {
        let rest = self.text[self.at..].trim_start_matches([' ', '\t', '\r', '\n']);
        self.at = self.text.len() - rest.len();
        rest
    }

    fn take(&mut self, sign: char) -> bool {
        let is_next = self.rest().starts_with(sign);
        self.at += usize::from(is_next);
        is_next
    }

    fn end(&mut self) -> Result<(), Refusal> {
        if self.rest().is_empty() { Ok(()) } else { Err(self.expected("the end")) }
    }

    /// Reads an array that is not empty, and returns its length.
    fn array(&mut self, mut element: impl FnMut(&mut Self) -> Result<(), Refusal>) -> Result<usize, Refusal> {
        if !self.take('[') {
            return Err(self.expected("an array"));
        }
        let mut length = 0;
        while length == 0 || self.take(',') {
            element(self)?;
            length += 1;
        }
        if self.take(']') { Ok(length) } else { Err(self.expected("a comma or the end of the array")) }
    }

    /// Counts the arguments first: RESP begins with their number, and the limits apply before memory is taken.
    fn command(&mut self, commands: &mut Commands) -> Result<(), Refusal> {
        let mut ahead = *self;
        commands.begin(ahead.array(|reader| reader.word().map(drop))?)?;
        self.array(|reader| reader.argument().map(|argument| commands.push_argument(argument.as_bytes())))?;
        Ok(())
    }

    /// The next string, number or boolean as it is written. It is not validated.
    fn word(&mut self) -> Result<&'a str, Refusal> {
        let rest = self.rest();
        let length = match rest.as_bytes() {
            bytes @ [b'"', ..] => string_length(bytes).ok_or_else(|| self.expected("a complete string"))?,
            bytes => bytes.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte)).count(),
        };
        if length == 0 {
            return Err(self.expected(ARGUMENT));
        }
        self.at += length;
        Ok(&rest[..length])
    }

    fn argument(&mut self) -> Result<Cow<'a, str>, Refusal> {
        let word = self.word()?;
        let argument = if word.starts_with('"') {
            // Only a string without escapes can be borrowed.
            match memchr::memchr(b'\\', word.as_bytes()) {
                None => serde_json::from_str::<&str>(word).ok().map(Cow::Borrowed),
                Some(_) => serde_json::from_str::<String>(word).ok().map(Cow::Owned),
            }
        } else {
            let is_valid = matches!(word, "true" | "false") || word.parse::<serde_json::Number>().is_ok();
            is_valid.then_some(Cow::Borrowed(word))
        };
        argument.ok_or_else(|| Self { at: self.at - word.len(), ..*self }.expected(ARGUMENT))
    }
}

const ARGUMENT: &str = "a string, a number or a boolean";

/// The length of the string at the beginning of `bytes`, with both quotes.
fn string_length(bytes: &[u8]) -> Option<usize> {
    let mut at = 1;
    loop {
        at += memchr::memchr2(b'"', b'\\', bytes.get(at..)?)?;
        if bytes[at] == b'"' {
            return Some(at + 1);
        }
        at += 2;
    }
}
