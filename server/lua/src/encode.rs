//! Converts a script's return value to a reply.

use crate::stack::{Slot, Stack};
use larder_protocol::{ProtocolVersion, ReplyBuffer};

/// Tables may be nested this deep. In Redis, Lua's stack allows some 8,000.
const DEPTH_MAX: usize = 1000;

/// Maximum number of tables that are cut off for their depth. A table that contains itself twice would otherwise
/// produce exponentially many.
const CUTS_MAX: usize = 10_000;

/// The fields that select a table's reply type. The first one with a value of the right type applies.
const FIELDS: [&str; 7] = ["err", "ok", "double", "map", "set", "big_number", "verbatim_string"];

/// Appends the value at a position to `out`. `version` is the one that the script has chosen for its own replies.
pub fn value(stack: &mut Stack<'_>, at: usize, version: ProtocolVersion, out: &mut ReplyBuffer) {
    let mut writer = Writer { start: out.len(), stack, version, out, cuts: 0 };
    writer.value(at, 0);
    if writer.is_endless() {
        crate::brief::note_refusal();
        writer.out.truncate(writer.start);
        writer.out.error(
            "ERR the reply of the script is too long: it takes more memory than a script may have, or has no end",
        );
    }
}

struct Writer<'a, 'l> {
    stack: &'a mut Stack<'l>,
    version: ProtocolVersion,
    out: &'a mut ReplyBuffer,
    /// Where the reply begins.
    start: usize,
    /// How many tables were too deep.
    cuts: usize,
}

impl Writer<'_, '_> {
    /// Whether the reply exceeds its limits and is abandoned. Headers may make it somewhat longer than its values are
    /// in Lua.
    #[inline]
    fn is_endless(&mut self) -> bool {
        self.out.is_over_bound() || self.cuts > CUTS_MAX || self.stack.is_too_long((self.out.len() - self.start) / 2)
    }

    fn value(&mut self, at: usize, depth: usize) {
        match self.stack.get(at) {
            Slot::Text(text) => self.out.bulk(text),
            Slot::Number(number) => self.out.integer(truncated(number)),
            Slot::Boolean(value) => match (self.version, value) {
                (ProtocolVersion::Resp3, value) => self.out.boolean(value),
                (ProtocolVersion::Resp2, true) => self.out.integer(1),
                (ProtocolVersion::Resp2, false) => self.out.null(),
            },
            Slot::Table => self.table(at, depth + 1),
            Slot::Nil | Slot::Null | Slot::Other(_) => self.out.null(),
        }
    }

    /// A table is what one of its [`FIELDS`] says, or else an array.
    fn table(&mut self, table: usize, depth: usize) {
        if depth > DEPTH_MAX || self.stack.reserve(3).is_err() {
            self.cuts += 1;
            return self.out.error("ERR reached lua stack limit");
        }
        for name in FIELDS {
            let field = self.stack.push_field(table, name);
            let is_written = self.stack.get(field) != Slot::Nil && self.field(name, field, depth);
            self.stack.pop();
            if is_written {
                return;
            }
        }
        // The elements up to the first nil.
        let (start, mut count) = (self.out.len(), 0);
        loop {
            let element = self.stack.push_element(table, count + 1);
            if self.stack.get(element) == Slot::Nil || self.is_endless() {
                break self.stack.pop();
            }
            self.value(element, depth);
            self.stack.pop();
            count += 1;
        }
        self.put_before(start, ReplyBuffer::array_header, count);
    }

    /// Writes the reply that a field selects. False if its value has the wrong type.
    fn field(&mut self, name: &str, field: usize, depth: usize) -> bool {
        let on_one_line = |text: &[u8]| -> Vec<u8> {
            text.iter().map(|byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { *byte }).collect()
        };
        match (name, self.stack.get(field)) {
            ("err", Slot::Text(line)) => self.out.error_bytes(line),
            ("ok", Slot::Text(line)) => {
                [b"+", &on_one_line(line)[..], b"\r\n"].iter().for_each(|part| self.out.raw(part))
            }
            ("double", Slot::Number(number)) => self.out.double(number),
            ("map", Slot::Table) => self.pairs(field, true, depth),
            ("set", Slot::Table) => self.pairs(field, false, depth),
            ("big_number", Slot::Text(digits)) => self.out.big_number(&String::from_utf8_lossy(&on_one_line(digits))),
            ("verbatim_string", Slot::Table) => return self.verbatim(field),
            _ => return false,
        }
        true
    }

    /// A map, or the keys as a set.
    fn pairs(&mut self, table: usize, has_values: bool, depth: usize) {
        let (start, mut count) = (self.out.len(), 0);
        let walk = self.stack.begin_walk(table);
        while !self.is_endless() && self.stack.next_pair(&walk) {
            self.value(walk.key, depth);
            if has_values {
                self.value(walk.key + 1, depth);
            }
            count += 1;
        }
        self.stack.end_walk(walk);
        self.put_before(start, if has_values { ReplyBuffer::map_header } else { ReplyBuffer::set_header }, count);
    }

    /// Puts a header in front of the items that were written from `start` on.
    fn put_before(&mut self, start: usize, header: fn(&mut ReplyBuffer, usize), count: usize) {
        if self.is_endless() {
            return;
        }
        let end = self.out.len();
        header(self.out, count);
        let length = self.out.len() - end;
        self.out.bytes_mut()[start..].rotate_right(length);
    }

    /// False if the table lacks the text or its format.
    fn verbatim(&mut self, table: usize) -> bool {
        let [text, format] = ["string", "format"].map(|name| self.stack.push_field(table, name));
        let is_written = match (self.stack.get(text), self.stack.get(format)) {
            (Slot::Text(text), Slot::Text(_)) if self.out.version() == ProtocolVersion::Resp2 => {
                self.out.bulk(text);
                true
            }
            (Slot::Text(text), Slot::Text(format)) => {
                let mut kind = *b"   ";
                kind.iter_mut().zip(format).for_each(|(to, from)| *to = *from);
                let header = format!("={}\r\n", text.len() + 4);
                self.out.raw(&[header.as_bytes(), &kind, b":", text, b"\r\n"].concat());
                true
            }
            _ => false,
        };
        self.stack.pop();
        self.stack.pop();
        is_written
    }
}

/// The number as Redis's C turns it into an integer: one that does not fit becomes the smallest.
fn truncated(number: f64) -> i64 {
    const LIMIT: f64 = 9_223_372_036_854_775_808.0;
    if (-LIMIT..LIMIT).contains(&number) { number as i64 } else { i64::MIN }
}
