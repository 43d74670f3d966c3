//! Reading JSON.

use super::settings::Settings;
use crate::library::fault::Fault;
use crate::library::item::{self, Source};
use crate::library::number;
use crate::stack::{Slot, Stack};
use std::borrow::Cow;

/// Pushes the value that a text stands for.
pub(super) fn read(stack: &mut Stack<'_>, text: &[u8], settings: &Settings) -> Result<(), Fault> {
    if text.len() > 1 && (text[0] == 0 || text[1] == 0) {
        return Err(Fault::text("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut reader = Reader { text, at: 0, settings, depth: 0 };
    item::read(stack, &mut reader)?;
    match reader.next_byte() {
        END => Ok(()),
        _ => Err(reader.unexpected("the end")),
    }
}

/// Stands for the end of the text. A NUL ends it, too.
const END: u8 = 0;

struct Reader<'a> {
    text: &'a [u8],
    at: usize,
    settings: &'a Settings,
    depth: usize,
}

/// Whether no item of an array or object has been read.
struct IsFirst(bool);

impl Source for Reader<'_> {
    type Nest = IsFirst;

    #[inline]
    fn start(&mut self, stack: &mut Stack<'_>) -> Result<Option<(bool, IsFirst)>, Fault> {
        match self.next_byte() {
            b'"' => stack.push(Slot::Text(&self.string().map_err(|bad| bad.instead_of("value"))?)),
            first @ (b'{' | b'[') => {
                (self.depth, self.at) = (self.depth + 1, self.at + 1);
                if self.depth > self.settings.decode_depth_max as usize {
                    return Err(self.too_deep(first == b'{'));
                }
                stack.push(Slot::Table);
                return Ok(Some((first == b'{', IsFirst(true))));
            }
            _ => {
                let value = self.scalar().map_err(|bad| bad.instead_of("value"))?;
                stack.push(value.ok_or_else(|| self.unexpected("value"))?);
            }
        }
        Ok(None)
    }

    fn too_deep(&self, _: bool) -> Fault {
        Fault::text(format!("Found too many nested data structures ({}) at character {}", self.depth, self.at))
    }

    #[inline]
    fn next_item(&mut self, first: &mut IsFirst) -> Result<bool, Fault> {
        let is_first = std::mem::take(&mut first.0);
        match self.next_byte() {
            b']' => {
                self.leave();
                return Ok(false);
            }
            _ if is_first => {}
            b',' => self.at += 1,
            _ => return Err(self.unexpected("comma or array end")),
        }
        Ok(true)
    }

    #[inline]
    fn next_key(&mut self, first: &mut IsFirst, stack: &mut Stack<'_>) -> Result<bool, Fault> {
        let is_first = std::mem::take(&mut first.0);
        match self.next_byte() {
            b'}' => {
                self.leave();
                return Ok(false);
            }
            _ if is_first => {}
            b',' => {
                self.at += 1;
                self.next_byte();
            }
            _ => return Err(self.unexpected("comma or object end")),
        }
        if self.byte() != b'"' {
            return Err(self.unexpected("object key string"));
        }
        let key = self.string().map_err(|bad| bad.instead_of("object key string"))?;
        if self.next_byte() != b':' {
            return Err(self.unexpected("colon"));
        }
        self.at += 1;
        stack.push(Slot::Text(&key));
        Ok(true)
    }
}

/// Why a token cannot be read, and where.
struct BadToken(&'static str, usize);

impl<'a> Reader<'a> {
    fn byte(&self) -> u8 {
        self.text.get(self.at).copied().unwrap_or(END)
    }

    /// The first byte of the next token.
    fn next_byte(&mut self) -> u8 {
        while matches!(self.byte(), b' ' | b'\t' | b'\n' | b'\r') {
            self.at += 1;
        }
        self.byte()
    }

    /// A number, true, false or null, if one is next.
    fn scalar(&mut self) -> Result<Option<Slot<'static>>, BadToken> {
        let rest = &self.text[self.at.min(self.text.len())..];
        let (value, length) = match rest {
            [b't', b'r', b'u', b'e', ..] => (Slot::Boolean(true), 4),
            [b'f', b'a', b'l', b's', b'e', ..] => (Slot::Boolean(false), 5),
            [b'n', b'u', b'l', b'l', ..] => (Slot::Null, 4),
            [b'0'..=b'9' | b'-', ..] => return self.number(rest).map(Some),
            _ if !self.settings.decode_invalid_numbers => return Ok(None),
            [b'+', ..] => return self.number(rest).map(Some),
            [b'i' | b'I' | b'n' | b'N', ..] => match number::read(rest) {
                Some((number, length)) => (Slot::Number(number), length),
                None => return Ok(None),
            },
            _ => return Ok(None),
        };
        self.at += length;
        Ok(Some(value))
    }

    fn number(&mut self, text: &[u8]) -> Result<Slot<'static>, BadToken> {
        const BAD: &str = "invalid number";
        // Nearly all numbers are short integers.
        let (mut value, mut length) = (0, 0);
        while let Some(digit @ b'0'..=b'9') = text.get(length) {
            value = value * 10 + i64::from(digit - b'0');
            length += 1;
            if length > 15 {
                break;
            }
        }
        let is_plain =
            (1..=15).contains(&length) && !matches!(text.get(length), Some(b'.' | b'e' | b'E' | b'x' | b'X'));
        if is_plain && (text[0] != b'0' || length == 1) {
            self.at += length;
            return Ok(Slot::Number(value as f64));
        }
        if !self.settings.decode_invalid_numbers {
            let unsigned = text.strip_prefix(b"-").unwrap_or(text);
            if matches!(unsigned, [b'0', b'0'..=b'9' | b'x' | b'X', ..] | [b'i' | b'I' | b'n' | b'N', ..]) {
                return Err(BadToken(BAD, self.at));
            }
        }
        let (number, length) = number::read(text).ok_or(BadToken(BAD, self.at))?;
        self.at += length;
        Ok(Slot::Number(number))
    }

    fn leave(&mut self) {
        self.depth -= 1;
        self.at += 1;
    }

    /// The string that begins here.
    fn string(&mut self) -> Result<Cow<'a, [u8]>, BadToken> {
        self.at += 1;
        let start = self.at;
        self.skip_plain();
        if self.byte() == b'"' {
            self.at += 1;
            return Ok(Cow::Borrowed(&self.text[start..self.at - 1]));
        }
        let mut text = self.text[start..self.at].to_vec();
        loop {
            match self.byte() {
                b'"' => break,
                b'\\' => self.escape(&mut text)?,
                _ => return Err(BadToken("unexpected end of string", self.at)),
            }
            let from = self.at;
            self.skip_plain();
            text.extend_from_slice(&self.text[from..self.at]);
        }
        self.at += 1;
        Ok(Cow::Owned(text))
    }

    fn skip_plain(&mut self) {
        let rest = &self.text[self.at..];
        self.at += rest.iter().position(|byte| matches!(byte, b'"' | b'\\' | 0)).unwrap_or(rest.len());
    }

    fn escape(&mut self, text: &mut Vec<u8>) -> Result<(), BadToken> {
        let byte = match self.text.get(self.at + 1) {
            Some(byte @ (b'"' | b'\\' | b'/')) => *byte,
            Some(b'b') => 0x08,
            Some(b'f') => 0x0c,
            Some(b'n') => b'\n',
            Some(b'r') => b'\r',
            Some(b't') => b'\t',
            Some(b'u') => {
                let (character, length) =
                    character(&self.text[self.at..]).ok_or(BadToken("invalid unicode escape code", self.at))?;
                self.at += length;
                text.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                return Ok(());
            }
            _ => return Err(BadToken("invalid escape code", self.at)),
        };
        self.at += 2;
        text.push(byte);
        Ok(())
    }

    #[cold]
    fn unexpected(&mut self, wanted: &str) -> Fault {
        let at = self.at;
        let found = match self.byte() {
            END => Ok("T_END"),
            b'{' => Ok("T_OBJ_BEGIN"),
            b'}' => Ok("T_OBJ_END"),
            b'[' => Ok("T_ARR_BEGIN"),
            b']' => Ok("T_ARR_END"),
            b',' => Ok("T_COMMA"),
            b':' => Ok("T_COLON"),
            b'"' => self.string().map(|_| "T_STRING"),
            _ => self.scalar().map(|value| match value {
                None => "invalid token",
                Some(Slot::Boolean(_)) => "T_BOOLEAN",
                Some(Slot::Null) => "T_NULL",
                Some(_) => "T_NUMBER",
            }),
        };
        found.map_or_else(|bad| bad, |name| BadToken(name, at)).instead_of(wanted)
    }
}

impl BadToken {
    fn instead_of(self, wanted: &str) -> Fault {
        let Self(found, at) = self;
        Fault::text(format!("Expected {wanted} but found {found} at character {}", at + 1))
    }
}

/// The character that a text begins with as `\uXXXX`, or as two of them, and the length of that.
fn character(text: &[u8]) -> Option<(char, usize)> {
    let first = unit(text)?;
    if let Some(character) = char::from_u32(first) {
        return Some((character, 6));
    }
    let second = unit(&text[6..])?;
    let is_pair = first < 0xdc00 && (0xdc00..0xe000).contains(&second);
    let code = 0x1_0000 + ((first & 0x3ff) << 10 | second & 0x3ff);
    char::from_u32(code).filter(|_| is_pair).map(|character| (character, 12))
}

fn unit(text: &[u8]) -> Option<u32> {
    let digits = text.strip_prefix(b"\\u")?.get(..4)?;
    digits.iter().try_fold(0, |code, digit| Some(code << 4 | char::from(*digit).to_digit(16)?))
}
