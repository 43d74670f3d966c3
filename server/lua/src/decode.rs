//! Replies of commands as Lua values.
//!
//! The frames were just written by this process and are complete. They are converted to Lua values in one pass, without
//! an intermediate tree.

use crate::stack::{Slot, Stack};
use larder_protocol::ProtocolVersion;
use larder_protocol::scan::{Body, Token};

/// The text of a reply that is an error, without the leading `-`.
pub fn error_line(mut reply: &[u8]) -> Option<&[u8]> {
    if reply.starts_with(b"-") { Token::take(&mut reply).ok().map(|token| token.text) } else { None }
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

impl Reader<'_> {
    /// Pushes the next value, for which there is room.
    fn value(&mut self, stack: &mut Stack<'_>) -> mlua::Result<()> {
        let token @ Token { kind, text, body } = Token::take(&mut self.bytes).map_err(|_| malformed())?;
        let value = match (kind, body) {
            (b'$' | b'*', Body::None) => Slot::Boolean(false),
            (b'$', _) => Slot::Text(text),
            (b':', _) => Slot::Number(token.integer().map_err(|_| malformed())? as f64),
            (b'*' | b'>', Body::Replies(count)) => return self.array(stack, count as usize),
            (b'+', _) => return wrapped(stack, "ok", Slot::Text(text)),
            (b'-', _) => return wrapped(stack, "err", Slot::Text(text)),
            (b'(', _) => return wrapped(stack, "big_number", Slot::Text(text)),
            (b'_', _) => Slot::Nil,
            (b'#', _) => Slot::Boolean(text == b"t"),
            (b',', _) => return wrapped(stack, "double", Slot::Number(double(text)?)),
            (b'%', Body::Replies(count)) => return tagged(stack, "map", |stack| self.pairs(stack, count / 2, true)),
            (b'~', Body::Replies(count)) => return tagged(stack, "set", |stack| self.pairs(stack, count, false)),
            (b'=', _) => return tagged(stack, "verbatim_string", |stack| verbatim(stack, text)),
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
    fn pairs(&mut self, stack: &mut Stack<'_>, length: u64, has_values: bool) -> mlua::Result<()> {
        stack.push_table(0, length as usize);
        (0..length).try_for_each(|_| {
            self.value(stack)?;
            match has_values {
                true => self.value(stack)?,
                false => stack.push(Slot::Boolean(true)),
            }
            stack.set_pair()
        })
    }
}

fn verbatim(stack: &mut Stack<'_>, text: &[u8]) -> mlua::Result<()> {
    let (format, string) = text.split_at_checked(4).ok_or_else(malformed)?;
    stack.push_table(0, 2);
    [(&b"format"[..], &format[..3]), (b"string", string)].into_iter().try_for_each(|(name, text)| {
        stack.push(Slot::Text(name));
        stack.push(Slot::Text(text));
        stack.set_pair()
    })
}

fn double(text: &[u8]) -> mlua::Result<f64> {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or_else(malformed)
}

fn malformed() -> mlua::Error {
    mlua::Error::runtime("malformed reply")
}
