//! Hash templates of Redis 8.10: a file lists shared field names once, and its hashes refer to them by a number.
//!
//! ```text
//! template:                  number, count, names
//! TYPE_LISTPACK_REFERENCE:   a listpack of the number and the values
//! TYPE_REFERENCE:            number, values
//! ```
//! A payload must be self-contained, so the names are inlined into such a hash, in the types that DUMP writes for it.

use super::skip::skip_strings;
use super::{Malformed, Reader, TYPE_HASH_TEMPLATE, TYPE_HASH_TEMPLATE_LISTPACK, packed};
use std::collections::HashMap;

pub(super) const TYPE_LISTPACK_REFERENCE: u8 = 30;
pub(super) const TYPE_REFERENCE: u8 = 32;
/// The highest type of Redis 8.10.
pub(super) const TYPE_LAST: u8 = TYPE_REFERENCE;

/// In a payload: the names follow as a count and strings, not as a listpack.
const PLAIN_NAMES: u8 = 1;
/// The memory limit for the templates of a file. Exceeding it is treated as corruption.
const BYTES_MAX: usize = 1 << 30;

pub(super) struct Template {
    number: u64,
    count: u64,
    /// The count and the names, as the file encodes them.
    names: Vec<u8>,
}

impl Template {
    pub fn read(reader: &mut Reader<'_>) -> Result<Self, Malformed> {
        let number = reader.length()?;
        let start = reader.rest();
        let count = reader.length()?;
        skip_strings(reader, count)?;
        Ok(Self { number, count, names: read_since(start, reader).to_vec() })
    }
}

/// The templates that a file has listed so far.
#[derive(Default)]
pub(super) struct Templates {
    by_number: HashMap<u64, Template>,
    bytes: usize,
}

impl Templates {
    pub fn add(&mut self, template: Template) -> Result<(), Malformed> {
        self.bytes += template.names.len() + 2 * size_of::<Template>();
        let is_new = self.by_number.insert(template.number, template).is_none();
        if is_new && self.bytes <= BYTES_MAX { Ok(()) } else { Err(Malformed) }
    }

    /// Reads a value of [`TYPE_LISTPACK_REFERENCE`]. Returns a type byte and a value that has the names.
    pub fn inline_listpack(&self, reader: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
        let start = reader.rest();
        let listpack = reader.string()?;
        let elements = packed::listpack(&listpack)?;
        let number = elements.first().and_then(|number| std::str::from_utf8(number).ok()?.parse::<u64>().ok());
        let template = number.and_then(|number| self.by_number.get(&number)).ok_or(Malformed)?;
        Ok([&[TYPE_HASH_TEMPLATE_LISTPACK, PLAIN_NAMES][..], &template.names, read_since(start, reader)].concat())
    }

    /// Like `inline_listpack`, for [`TYPE_REFERENCE`].
    pub fn inline(&self, reader: &mut Reader<'_>) -> Result<Vec<u8>, Malformed> {
        let template = self.by_number.get(&reader.length()?).ok_or(Malformed)?;
        let start = reader.rest();
        skip_strings(reader, template.count)?;
        Ok([&[TYPE_HASH_TEMPLATE, PLAIN_NAMES][..], &template.names, read_since(start, reader)].concat())
    }
}

fn read_since<'a>(start: &'a [u8], reader: &Reader<'a>) -> &'a [u8] {
    &start[..start.len() - reader.rest().len()]
}
