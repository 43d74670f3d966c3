//! The encoding in which Valkey differs from Redis: hashes with field deadlines.

use super::{Malformed, Reader, TYPE_HASH_LISTPACK_EX, TYPE_HASH_METADATA, TYPE_VALKEY_TIMED_HASH, Writer, packed};

/// How Valkey marks a field without a deadline.
const NEVER: u64 = u64::MAX;

/// Rewrites a value that begins with its type byte for Valkey 9. `None` if it is the same there.
///
/// # Errors
/// If the value is not valid for its type.
pub fn translated(value: &[u8]) -> Result<Option<Vec<u8>>, Malformed> {
    let mut reader = Reader::new(value);
    let type_byte = reader.byte()?;
    if !matches!(type_byte, TYPE_HASH_METADATA | TYPE_HASH_LISTPACK_EX) {
        return Ok(None);
    }
    let soonest = reader.milliseconds()?;
    let mut writer = Writer::new(TYPE_VALKEY_TIMED_HASH);
    if type_byte == TYPE_HASH_LISTPACK_EX {
        let listpack = reader.string()?;
        let elements = packed::listpack(&listpack)?;
        writer.length(elements.len() as u64 / 3);
        for element in elements.chunks(3) {
            let [name, value, deadline] = element else { return Err(Malformed) };
            let deadline: u64 =
                std::str::from_utf8(deadline).ok().and_then(|text| text.parse().ok()).ok_or(Malformed)?;
            writer.string(name);
            writer.string(value);
            writer.milliseconds(if deadline == 0 { NEVER } else { deadline });
        }
    } else {
        let count = reader.length()?;
        writer.length(count);
        for _ in 0..count {
            let later = reader.length()?;
            writer.string(&reader.string()?);
            writer.string(&reader.string()?);
            writer.milliseconds(later.checked_sub(1).map_or(NEVER, |later| soonest.saturating_add(later)));
        }
    }
    if reader.rest().is_empty() { Ok(Some(writer.into_bytes())) } else { Err(Malformed) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The result is what Valkey 9.1 writes: name, value and deadline of each field.
    #[test]
    fn deadlines_of_fields_are_written_as_in_valkey() {
        let expected = b"\x16\x02\x01a\x01x\x05\0\0\0\0\0\0\0\x01b\x01y\xff\xff\xff\xff\xff\xff\xff\xff";
        let mut large = Writer::new(TYPE_HASH_METADATA);
        large.milliseconds(5);
        large.raw(b"\x02\x01\x01a\x01x\0\x01b\x01y");
        assert_eq!(translated(&large.into_bytes()).unwrap().unwrap(), expected);
        let mut small = Writer::new(TYPE_HASH_LISTPACK_EX);
        small.milliseconds(5);
        let entries = b"\x81a\x02\x81x\x02\x05\x01\x81b\x02\x81y\x02\x00\x01";
        small.string(&packed::frame(6, entries));
        assert_eq!(translated(&small.into_bytes()).unwrap().unwrap(), expected);
        assert_eq!(translated(b"\0\x01a"), Ok(None));
        assert_eq!(translated(b"\x18\x05"), Err(Malformed));
    }
}
