//! Replies of commands as Lua values.
//!
//! The frames were just written by this process and are complete. They are converted to Lua values in one pass, without
//! an intermediate tree.

use crate::stack::{Slot, Stack};
use larder_protocol::ProtocolVersion;

/// The text of a reply that is an error, without the leading `-`.
pub fn error_line(reply: &[u8]) -> Option<&[u8]> {
    Reader { bytes: reply.strip_prefix(b"-")?, has_nil: false }.line().ok()
}

/// Pushes one reply in a version of the protocol.
///
/// # Errors
/// If it is too large for Lua, or the bytes are no reply.
pub fn reply(stack: &mut Stack<'_>, bytes: &[u8], version: ProtocolVersion) -> mlua::Result<()> {
    Reader { bytes, has_nil: version == ProtocolVersion::Resp3 }.value(stack)
}

struct Reader<'a> {
    bytes: &'a [u8],
    /// Whether nulls become nil. The length of an array with such holes depends on how the table has grown, so it must
    /// grow here as it does in Redis.
    has_nil: bool,
}

/// Pushes a table whose only field is what `push` pushes.
fn tagged(
    stack: &mut Stack<'_>,
    name: &str,
    push: impl FnOnce(&mut Stack<'_>) -> mlua::Result<()>,
) -> mlua::Result<()> {
    stack.reserve(6)?;
    stack.push_table(0, 1);
    stack.push(Slot::Text(name.as_bytes()));
    push(stack)?;
    stack.set_pair()
}

/// [`tagged`] for a value that is already known.
fn wrapped(stack: &mut Stack<'_>, name: &str, value: Slot<'_>) -> mlua::Result<()> {
    tagged(stack, name, |stack| {
        stack.push(value);
        Ok(())
    })
}

impl<'a> Reader<'a> {
    /// Pushes the next value, for which there is room.
    fn value(&mut self, stack: &mut Stack<'_>) -> mlua::Result<()> {
        let (kind, rest) = self.bytes.split_first().ok_or_else(malformed)?;
        self.bytes = rest;
        let value = match kind {
            b'$' => match self.length()? {
                Some(length) => Slot::Text(self.take(length)?),
                None => Slot::Boolean(false),
            },
            b':' => Slot::Number(self.number()? as f64),
            b'*' | b'>' => match self.length()? {
                Some(length) => return self.array(stack, length),
                None => Slot::Boolean(false),
            },
            b'+' => return wrapped(stack, "ok", Slot::Text(self.line()?)),
            b'-' => return wrapped(stack, "err", Slot::Text(self.line()?)),
            b'(' => return wrapped(stack, "big_number", Slot::Text(self.line()?)),
            b'_' => self.line().map(|_| Slot::Nil)?,
            b'#' => Slot::Boolean(self.line()? == b"t"),
            b',' => {
                let text = std::str::from_utf8(self.line()?).map_err(|_| malformed())?;
                return wrapped(stack, "double", Slot::Number(text.parse().map_err(|_| malformed())?));
            }
            b'%' => return tagged(stack, "map", |stack| self.pairs(stack, true)),
            b'~' => return tagged(stack, "set", |stack| self.pairs(stack, false)),
            b'=' => return tagged(stack, "verbatim_string", |stack| self.verbatim(stack)),
            _ => return Err(malformed()),
        };
        stack.push(value);
        Ok(())
    }

    fn array(&mut self, stack: &mut Stack<'_>, length: usize) -> mlua::Result<()> {
        stack.reserve(2)?;
        stack.push_table(if self.has_nil { 0 } else { length }, 0);
        (1..=length).try_for_each(|number| {
            self.value(stack)?;
            stack.set_element(number)
        })
    }

    /// A map, or a set, whose members are keys with the value true.
    fn pairs(&mut self, stack: &mut Stack<'_>, has_values: bool) -> mlua::Result<()> {
        let length = self.length()?.unwrap_or(0);
        stack.push_table(0, length);
        (0..length).try_for_each(|_| {
            self.value(stack)?;
            match has_values {
                true => self.value(stack)?,
                false => stack.push(Slot::Boolean(true)),
            }
            stack.set_pair()
        })
    }

    fn verbatim(&mut self, stack: &mut Stack<'_>) -> mlua::Result<()> {
        let length = self.length()?.ok_or_else(malformed)?;
        let (format, string) = self.take(length)?.split_at_checked(4).ok_or_else(malformed)?;
        stack.push_table(0, 2);
        [(&b"format"[..], &format[..3]), (b"string", string)].into_iter().try_for_each(|(name, text)| {
            stack.push(Slot::Text(name));
            stack.push(Slot::Text(text));
            stack.set_pair()
        })
    }

    fn line(&mut self) -> mlua::Result<&'a [u8]> {
        let end = self.bytes.iter().position(|byte| *byte == b'\r').ok_or_else(malformed)?;
        let line = &self.bytes[..end];
        self.bytes = self.bytes.get(end + 2..).ok_or_else(malformed)?;
        Ok(line)
    }

    fn number(&mut self) -> mlua::Result<i64> {
        let line = self.line()?;
        let (negative, digits) = line.strip_prefix(b"-").map_or((false, line), |digits| (true, digits));
        let value = digits
            .iter()
            .fold(0i64, |value, digit| value.wrapping_mul(10).wrapping_add(i64::from(digit.wrapping_sub(b'0'))));
        Ok(if negative { value.wrapping_neg() } else { value })
    }

    fn length(&mut self) -> mlua::Result<Option<usize>> {
        Ok(usize::try_from(self.number()?).ok())
    }

    fn take(&mut self, length: usize) -> mlua::Result<&'a [u8]> {
        let taken = self.bytes.get(..length).ok_or_else(malformed)?;
        self.bytes = self.bytes.get(length + 2..).ok_or_else(malformed)?;
        Ok(taken)
    }
}

fn malformed() -> mlua::Error {
    mlua::Error::runtime("malformed reply")
}
