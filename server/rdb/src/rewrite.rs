//! Changes payloads of other servers before they are restored here.

use super::payload::{VERSION_OF_TIMED_HASHES, VERSION_OF_VALKEY_9, with_footer};
use super::skip::skip_key_metadata;
use super::{KEY_METADATA, Malformed, PayloadVersions, Reader, Writer, packed};
use std::borrow::Cow;

/// A field of a hash, its value, and when it expires.
type Field<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>, Option<u64>);

/// Strips key metadata from a payload and adds a missing checksum; Redis 8.10 replicates HIMPORT as a RESTORE without
/// one. Returns `None` if the payload needs neither change, or is corrupt, which RESTORE will report.
pub fn portable(payload: &[u8]) -> Option<Vec<u8>> {
    let (rest, checksum) = payload.split_last_chunk::<8>()?;
    let (body, version) = rest.split_last_chunk::<2>()?;
    let (has_metadata, has_checksum) = (body.first() == Some(&KEY_METADATA), *checksum != [0; 8]);
    if has_checksum && (!has_metadata || super::open(payload, PayloadVersions::AnyVersion).is_none()) {
        return None;
    }
    let mut reader = Reader::new(body);
    if has_metadata {
        reader.byte().and_then(|_| skip_key_metadata(&mut reader)).ok()?;
    }
    Some(with_footer(u16::from_le_bytes(*version), reader.rest().to_vec()))
}

/// Maps the field expiry times in a hash's payload through `change`. Returns `None` if the type has no such times, or
/// the payload is corrupt.
pub fn with_field_expiry(payload: &[u8], change: impl Fn(u64) -> u64) -> Option<Vec<u8>> {
    // Check the type first, to avoid computing the checksum of other values.
    payload.first().filter(|kind| (super::TYPE_HASH_METADATA_PRE_GA..=super::TYPE_HASH_LISTPACK_EX).contains(kind))?;
    let body = super::open(payload, PayloadVersions::AnyVersion)?.body;
    let version = u16::from_le_bytes(*payload[body.len()..].first_chunk()?);
    let mut fields = fields(body, version).ok()?;
    fields.iter_mut().for_each(|(.., at)| *at = at.map(&change));
    let soonest = fields.iter().filter_map(|(.., at)| *at).min()?;
    let mut writer = Writer::new(super::TYPE_HASH_METADATA);
    writer.milliseconds(soonest);
    writer.length(fields.len() as u64);
    for (name, value, at) in &fields {
        writer.length(at.map_or(0, |at| (at - soonest).saturating_add(1)));
        writer.string(name);
        writer.string(value);
    }
    Some(super::seal_as(VERSION_OF_TIMED_HASHES, writer))
}

fn fields(body: &[u8], version: u16) -> Result<Vec<Field<'_>>, Malformed> {
    let mut reader = Reader::new(body);
    let type_byte = reader.byte()?;
    let has_soonest = matches!(type_byte, super::TYPE_HASH_METADATA | super::TYPE_HASH_LISTPACK_EX);
    let soonest = if has_soonest { reader.milliseconds()? } else { 1 };
    let mut fields = Vec::new();
    match (type_byte, version >= VERSION_OF_VALKEY_9) {
        (super::TYPE_VALKEY_TIMED_HASH, true) => {
            for _ in 0..reader.length()? {
                let (name, value) = (reader.string()?, reader.string()?);
                fields.push((name, value, Some(reader.milliseconds()?).filter(|at| *at != u64::MAX)));
            }
        }
        (_, true) => return Err(Malformed),
        (super::TYPE_HASH_METADATA | super::TYPE_HASH_METADATA_PRE_GA, false) => {
            for _ in 0..reader.length()? {
                let at = reader.length()?.checked_sub(1).map(|later| soonest.saturating_add(later));
                fields.push((reader.string()?, reader.string()?, at));
            }
        }
        _ => {
            let listpack = reader.string()?;
            for field in packed::listpack(&listpack)?.chunks(3) {
                let [name, value, at] = field else { return Err(Malformed) };
                let at: u64 = std::str::from_utf8(at).ok().and_then(|text| text.parse().ok()).ok_or(Malformed)?;
                fields.push((name.to_vec().into(), value.to_vec().into(), Some(at).filter(|at| *at != 0)));
            }
        }
    }
    if reader.rest().is_empty() { Ok(fields) } else { Err(Malformed) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_metadata_is_stripped_and_a_checksum_added() {
        let plain = with_footer(13, b"\0\x01x".to_vec());
        let mut with_metadata = with_footer(13, b"\xf3\x01abcd\x02\x07\0\0\x01x".to_vec());
        assert_eq!(portable(&with_metadata).as_ref(), Some(&plain));
        assert_eq!(portable(b"\0\x01x\x0d\0\0\0\0\0\0\0\0\0").as_ref(), Some(&plain));
        assert_eq!(portable(&plain), None);
        with_metadata[11] ^= 1;
        assert_eq!(portable(&with_metadata), None, "damage gets no valid checksum");
    }

    #[test]
    fn fields_get_other_expiry_times_in_each_encoding() {
        let listpack = packed::frame(6, b"\x81a\x02\x81x\x02\x05\x01\x81b\x02\x81y\x02\x00\x01");
        let listpack = [&[listpack.len() as u8][..], &listpack].concat();
        let expected = with_footer(12, b"\x18\x0f\0\0\0\0\0\0\0\x02\x01\x01a\x01x\0\x01b\x01y".to_vec());
        for (version, body) in [
            (12, b"\x18\x05\0\0\0\0\0\0\0\x02\x01\x01a\x01x\0\x01b\x01y".to_vec()),
            (12, b"\x16\x02\x05\x01a\x01x\0\x01b\x01y".to_vec()),
            (12, [&b"\x19\x05\0\0\0\0\0\0\0"[..], &listpack].concat()),
            (12, [&b"\x17"[..], &listpack].concat()),
            (80, b"\x16\x02\x01a\x01x\x05\0\0\0\0\0\0\0\x01b\x01y\xff\xff\xff\xff\xff\xff\xff\xff".to_vec()),
        ] {
            assert_eq!(with_field_expiry(&with_footer(version, body), |at| at + 10).as_ref(), Some(&expected));
        }
        assert_eq!(with_field_expiry(&with_footer(12, b"\0\x01x".to_vec()), |at| at + 10), None);
    }
}
