//! Decodes hashes in payloads of RESTORE whose fields have deadlines, or whose field names are stored separately.

use super::payload::{TimedField, Value, check_unique, plain, unpacked};
use larder_rdb::{Malformed, Reader, packed};
use std::collections::HashSet;

/// Reads a count, and as many times a deadline, a field and its value. Deadlines are relative to `soonest`, if that is
/// given.
pub(super) fn timed<'a>(reader: &mut Reader<'a>, soonest: Option<u64>) -> Result<Value<'a>, Malformed> {
    let count = reader.length()?;
    let mut fields = Vec::new();
    for _ in 0..count {
        let deadline = match (reader.length()?, soonest) {
            (0, _) => None,
            (later, Some(soonest)) => Some(soonest.checked_add(later - 1).ok_or(Malformed)?),
            (at, None) => Some(at),
        };
        fields.push((reader.string()?, reader.string()?, deadline));
    }
    timed_fields(fields)
}

/// Reads a listpack of fields, values and deadlines.
pub(super) fn timed_listpack<'a>(reader: &mut Reader<'a>) -> Result<Value<'a>, Malformed> {
    let mut elements = check_unique(unpacked(reader, packed::listpack)?, 3)?.into_iter();
    let mut fields = Vec::new();
    while let (Some(field), Some(value), Some(deadline)) = (elements.next(), elements.next(), elements.next()) {
        let deadline: u64 = std::str::from_utf8(&deadline).ok().and_then(|text| text.parse().ok()).ok_or(Malformed)?;
        fields.push((field, value, Some(deadline).filter(|deadline| *deadline != 0)));
    }
    timed_fields(fields)
}

/// Checks that the fields are different, and that the deadlines fit into 48 bits, as Redis's own do.
fn timed_fields(fields: Vec<TimedField<'_>>) -> Result<Value<'_>, Malformed> {
    const DEADLINE_MAX: u64 = (1 << 48) - 1;
    let mut seen = HashSet::with_capacity(fields.len());
    let fine = !fields.is_empty()
        && fields.iter().all(|(field, _, deadline)| {
            seen.insert(field) && deadline.is_none_or(|deadline| (1..=DEADLINE_MAX).contains(&deadline))
        });
    drop(seen);
    if fine { Ok(Value::TimedHash(fields)) } else { Err(Malformed) }
}

/// Reads a count, and as many times a field, its value and a deadline, as Valkey 9 writes them.
pub(super) fn valkey_timed<'a>(reader: &mut Reader<'a>) -> Result<Value<'a>, Malformed> {
    const NONE: u64 = u64::MAX;
    let count = reader.length()?;
    let mut fields = Vec::new();
    for _ in 0..count {
        fields.push((reader.string()?, reader.string()?, Some(reader.milliseconds()?).filter(|at| *at != NONE)));
    }
    timed_fields(fields)
}

/// Reads field names that several hashes share in Redis 8.10: a listpack, or a count and strings.
fn names<'a>(reader: &mut Reader<'a>) -> Result<packed::Elements<'a>, Malformed> {
    match reader.length()? {
        0 => unpacked(reader, packed::listpack),
        1 => plain(reader, 1),
        _ => Err(Malformed),
    }
}

/// Reads names, then a listpack with the number that the template has on its own server, and the values.
pub(super) fn template_listpack<'a>(reader: &mut Reader<'a>) -> Result<Value<'a>, Malformed> {
    let (names, mut values) = (names(reader)?, unpacked(reader, packed::listpack)?);
    values.remove(0);
    paired(names, values)
}

/// Reads names, then as many values.
pub(super) fn template<'a>(reader: &mut Reader<'a>) -> Result<Value<'a>, Malformed> {
    let names = names(reader)?;
    let values = names.iter().map(|_| reader.string()).collect::<Result<_, _>>()?;
    paired(names, values)
}

fn paired<'a>(names: packed::Elements<'a>, values: packed::Elements<'a>) -> Result<Value<'a>, Malformed> {
    if names.len() != values.len() {
        return Err(Malformed);
    }
    check_unique(names.into_iter().zip(values).flat_map(|(name, value)| [name, value]).collect(), 2).map(Value::Hash)
}
