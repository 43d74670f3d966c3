//! Describes the data that modules save outside keys, such as search indexes. None of it is read from a file.

use crate::module::{Field, TypeId};
use crate::{Malformed, Reader};
use std::fmt;

pub const SEARCH_INDEXES: &str = "search indexes";
pub const GEARS_LIBRARIES: &str = "libraries of RedisGears";

/// Only this many fields of a record are searched for names, which bounds the memory.
const FIELDS_MAX: usize = 1 << 16;
const NAMES_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 256;

/// Things of one kind that a module keeps.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ModuleData {
    kind: String,
    /// Their number, or 0 if it is unknown.
    count: u64,
    /// The names that are known, sorted and escaped.
    names: Vec<String>,
}

impl ModuleData {
    pub fn new(kind: &str, count: u64, mut names: Vec<Vec<u8>>) -> Self {
        names.sort_unstable();
        let names = names.iter().take(NAMES_MAX).map(|name| name.escape_ascii().to_string()).collect();
        Self { kind: kind.into(), count, names }
    }

    pub fn is_search_indexes(&self) -> bool {
        self.kind == SEARCH_INDEXES
    }

    /// Reads a record after its opcode. A module that has nothing saves no fields, or counts of 0: that gives `None`.
    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Option<Self>, Malformed> {
        let type_name = TypeId(reader.length()?).name();
        let _is_before_keys = reader.module_unsigned()?;
        let (mut fields, mut has_data) = (Vec::new(), false);
        while let Some(field) = reader.module_field()? {
            has_data |= !matches!(field, Field::Integer(0));
            if fields.len() < FIELDS_MAX {
                fields.push(field);
            }
        }
        Ok(has_data.then(|| match (type_name.as_str(), &fields[..]) {
            ("ft_index0", [Field::Integer(count), rest @ ..]) => {
                Self::new(SEARCH_INDEXES, *count, names(rest, *count, begins_index))
            }
            ("scdtype00", [Field::Integer(count), rest @ ..]) => {
                Self::new("search dictionaries", *count, names(rest, *count, begins_dictionary))
            }
            ("GearsType", [Field::Integer(count), rest @ ..]) => {
                Self::new(GEARS_LIBRARIES, *count, names(rest, *count, |_| false))
            }
            ("Vk-Search", _) => Self::new(SEARCH_INDEXES, 0, Vec::new()),
            _ => Self::new(&format!("data of the module type {type_name}"), 0, Vec::new()),
        }))
    }
}

impl fmt::Display for ModuleData {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, names) = (&self.kind, self.names.join(", "));
        match (self.names.len(), self.count.saturating_sub(self.names.len() as u64)) {
            (0, 0) => out.write_str(kind),
            (0, count) => write!(out, "{kind} ({count})"),
            (_, 0) => write!(out, "{kind} ({names})"),
            (_, more) => write!(out, "{kind} ({names} and {more} more)"),
        }
    }
}

/// The names of `count` definitions, each of which begins with its name. The rest of their layout changes with each
/// version, so they are recognized by `begins`. If that finds another number of them, only the first name is certain.
fn names(fields: &[Field<'_>], count: u64, begins: fn(&[Field<'_>]) -> bool) -> Vec<Vec<u8>> {
    let mut starts: Vec<_> = (0..fields.len()).filter(|at| *at == 0 || begins(&fields[*at..])).collect();
    if starts.len() as u64 != count {
        starts.truncate(1);
    }
    let name = |at: usize| {
        let Field::String(encoded) = fields[at] else { return None };
        let name = Reader::new(encoded).string().ok()?;
        Some(name.strip_suffix(b"\0").unwrap_or(&name).iter().take(NAME_BYTES_MAX).copied().collect())
    };
    starts.into_iter().filter_map(name).collect()
}

/// An index begins with its name, its flags, the number of its attributes, and the name of the first.
fn begins_index(fields: &[Field<'_>]) -> bool {
    matches!(fields, [Field::String(_), Field::Integer(2..=0xFFFF_FFFF), Field::Integer(1..), Field::String(_), ..])
}

/// A dictionary begins with its name and the number of its terms.
fn begins_dictionary(fields: &[Field<'_>]) -> bool {
    matches!(fields, [Field::String(_), Field::Integer(_), ..])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Writer;

    #[test]
    fn data_is_named_and_empty_records_are_not() {
        for (type_name, fields, expected) in [
            ("ft_index0", "0", None),
            ("scdtype00", "", None),
            ("any-other", "0 0", None),
            ("any-other", "0 x", Some("data of the module type any-other")),
            ("ft_index0", "2 b\0 83 1 f 0 8 0 HASH 1 p 0 1 lang 0 a\0 83 1 f", Some("search indexes (a, b)")),
            ("ft_index0", "3 b\0 83 1 f 0 8 0 a\0 83 1 f", Some("search indexes (b and 2 more)")),
            ("ft_index0", "7", Some("search indexes (7)")),
            ("Vk-Search", "65536 1 section", Some("search indexes")),
        ] {
            let record = Writer::module(type_name, 1, |writer| {
                writer.module_unsigned(1);
                fields.split_whitespace().for_each(|field| match field.parse() {
                    Ok(number) => writer.module_unsigned(number),
                    Err(_) => writer.module_string(field.as_bytes()),
                });
            });
            let data = ModuleData::read(&mut Reader::new(&record.into_bytes()[1..])).unwrap();
            assert_eq!(data.map(|data| data.to_string()).as_deref(), expected, "{fields}");
        }
    }
}
