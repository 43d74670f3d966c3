//! Writing JSON.

use super::settings::{InvalidNumbers, Settings};
use crate::library::fault::Fault;
use crate::library::number::write_general;
use crate::stack::{Slot, Stack, Walk};
use smallvec::SmallVec;

/// The longest hole that is filled with null, regardless of the settings: more would only take memory.
const HOLE_MAX: usize = 1 << 24;

/// Writes the value at a position, without recursion.
pub(super) fn write(stack: &mut Stack<'_>, at: usize, settings: &Settings, out: &mut Vec<u8>) -> Result<(), Fault> {
    let (mut writer, mut open) = (Writer { settings, out }, SmallVec::<Open, 8>::new());
    let mut next = Some(at);
    loop {
        match next.map(|at| (at, stack.get(at))) {
            Some((table, Slot::Table)) => open.push(writer.open(stack, table, open.len() + 1)?),
            Some((_, value)) => writer.scalar(value)?,
            None => open.pop().into_iter().for_each(|innermost| writer.close(stack, innermost)),
        }
        if stack.is_too_long(writer.out.len()) {
            return Err(Fault::too_long());
        }
        let Some(innermost) = open.last_mut() else { return Ok(()) };
        next = writer.advance(stack, innermost)?;
    }
}

struct Writer<'a> {
    settings: &'a Settings,
    out: &'a mut Vec<u8>,
}

/// What a table is written as.
enum Shape {
    Object(Walk),
    /// The position of the table, and the length.
    Array(usize, usize),
}

/// A table of which a part is written.
struct Open {
    shape: Shape,
    /// Number of values started.
    count: usize,
}

impl Writer<'_> {
    fn scalar(&mut self, value: Slot<'_>) -> Result<(), Fault> {
        match value {
            Slot::Text(text) => self.string(text),
            Slot::Number(number) => self.number(number)?,
            Slot::Boolean(true) => self.out.extend_from_slice(b"true"),
            Slot::Boolean(false) => self.out.extend_from_slice(b"false"),
            Slot::Nil | Slot::Null => self.out.extend_from_slice(b"null"),
            other => return Err(Fault::text(format!("Cannot serialise {}: type not supported", other.type_name()))),
        }
        Ok(())
    }

    fn open(&mut self, stack: &mut Stack<'_>, table: usize, depth: usize) -> Result<Open, Fault> {
        if depth > self.settings.encode_depth_max as usize || stack.reserve(2).is_err() {
            return Err(Fault::text(format!("Cannot serialise, excessive nesting ({depth})")));
        }
        let (first, shape) = match self.array_length(stack, table)? {
            Some(length) => (b'[', Shape::Array(table, length)),
            None => (b'{', Shape::Object(stack.begin_walk(table))),
        };
        self.out.push(first);
        Ok(Open { shape, count: 0 })
    }

    fn close(&mut self, stack: &mut Stack<'_>, open: Open) {
        self.out.push(if matches!(open.shape, Shape::Object(_)) { b'}' } else { b']' });
        if let Shape::Object(walk) = open.shape {
            stack.end_walk(walk);
        }
    }

    /// Goes to the next value of a table, writes what stands before it, and returns its position.
    fn advance(&mut self, stack: &mut Stack<'_>, open: &mut Open) -> Result<Option<usize>, Fault> {
        let has_more = match &open.shape {
            Shape::Object(walk) => stack.next_pair(walk),
            Shape::Array(_, length) => {
                if open.count > 0 {
                    stack.pop();
                }
                open.count < *length
            }
        };
        if !has_more {
            return Ok(None);
        }
        if open.count > 0 {
            self.out.push(b',');
        }
        open.count += 1;
        Ok(Some(match &open.shape {
            Shape::Object(walk) => {
                self.key(stack.get(walk.key))?;
                walk.key + 1
            }
            Shape::Array(table, _) => stack.push_element(*table, open.count),
        }))
    }

    /// A table whose keys are all positive integers is an array, unless it has none.
    fn array_length(&self, stack: &mut Stack<'_>, table: usize) -> Result<Option<usize>, Fault> {
        let (mut count, mut length) = (0, 0);
        let walk = stack.begin_walk(table);
        while stack.next_pair(&walk) {
            match stack.get(walk.key) {
                Slot::Number(key) if key >= 1.0 && f64::from(key as i32) == key => length = length.max(key as i32),
                _ => {
                    length = 0;
                    break;
                }
            }
            count += 1;
        }
        stack.end_walk(walk);
        let settings = self.settings;
        let is_sparse = settings.sparse_ratio > 0
            && length > i32::wrapping_mul(count, settings.sparse_ratio)
            && length > settings.sparse_safe;
        if length > 0 && !is_sparse && (length - count) as usize <= HOLE_MAX {
            Ok(Some(length as usize))
        } else if length == 0 || settings.sparse_as_object {
            Ok(None)
        } else {
            Err(Fault::text("Cannot serialise table: excessively sparse array"))
        }
    }

    fn key(&mut self, key: Slot<'_>) -> Result<(), Fault> {
        match key {
            Slot::Text(text) => self.string(text),
            Slot::Number(number) => {
                self.out.push(b'"');
                self.number(number)?;
                self.out.push(b'"');
            }
            other => {
                let name = other.type_name();
                return Err(Fault::text(format!("Cannot serialise {name}: table key must be a number or string")));
            }
        }
        self.out.push(b':');
        Ok(())
    }

    fn number(&mut self, number: f64) -> Result<(), Fault> {
        match self.settings.encode_invalid_numbers {
            InvalidNumbers::Refused if !number.is_finite() => {
                return Err(Fault::text("Cannot serialise number: must not be NaN or Inf"));
            }
            InvalidNumbers::Null if !number.is_finite() => self.out.extend_from_slice(b"null"),
            _ => write_general(self.out, number, self.settings.precision as usize),
        }
        Ok(())
    }

    fn string(&mut self, text: &[u8]) {
        self.out.push(b'"');
        let mut rest = text;
        while let Some(at) = rest.iter().position(|byte| ESCAPES[usize::from(*byte)] != 0) {
            self.out.extend_from_slice(&rest[..at]);
            self.escape(rest[at]);
            rest = &rest[at + 1..];
        }
        self.out.extend_from_slice(rest);
        self.out.push(b'"');
    }

    fn escape(&mut self, byte: u8) {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        match ESCAPES[usize::from(byte)] {
            b'u' => {
                let (high, low) = (DIGITS[usize::from(byte >> 4)], DIGITS[usize::from(byte & 15)]);
                self.out.extend_from_slice(&[b'\\', b'u', b'0', b'0', high, low]);
            }
            letter => self.out.extend_from_slice(&[b'\\', letter]),
        }
    }
}

/// What follows the backslash for each byte that needs one.
static ESCAPES: [u8; 256] = {
    let mut escapes = [0; 256];
    let mut byte = 0;
    while byte < 0x20 {
        escapes[byte] = b'u';
        byte += 1;
    }
    escapes[0x7f] = b'u';
    escapes[0x08] = b'b';
    escapes[b'\t' as usize] = b't';
    escapes[b'\n' as usize] = b'n';
    escapes[0x0c] = b'f';
    escapes[b'\r' as usize] = b'r';
    escapes[b'"' as usize] = b'"';
    escapes[b'/' as usize] = b'/';
    escapes[b'\\' as usize] = b'\\';
    escapes
};
