//! Finds the end of a value in an RDB file without decoding it.

use super::{Malformed, Reader, packed, stream};

pub(super) fn skip_lengths(reader: &mut Reader<'_>, count: u64) -> Result<(), Malformed> {
    (0..count).try_for_each(|_| reader.length().map(drop))
}

pub(super) fn skip_strings(reader: &mut Reader<'_>, count: u64) -> Result<(), Malformed> {
    (0..count).try_for_each(|_| reader.skip_string())
}

pub(super) fn skip_array(reader: &mut Reader<'_>) -> Result<(), Malformed> {
    let count = reader.length()?;
    if reader.length()? != 0 {
        reader.length()?;
    }
    for _ in 0..count {
        reader.length()?;
        match reader.byte()? {
            // A string, or a short one.
            0 | 3 => reader.skip_string()?,
            // A number: integer or floating point.
            1 | 2 => drop(reader.bytes(8)?),
            _ => return Err(Malformed),
        }
    }
    Ok(())
}

/// Skips a module's data, in which each element has a type tag.
pub(super) fn skip_module(reader: &mut Reader<'_>) -> Result<(), Malformed> {
    while reader.module_field()?.is_some() {}
    Ok(())
}

/// Skips what follows [`KEY_METADATA`](super::KEY_METADATA): a count, then for each class four bytes that name it, and
/// its value.
pub(super) fn skip_key_metadata(reader: &mut Reader<'_>) -> Result<(), Malformed> {
    for _ in 0..reader.length()? {
        reader.bytes(4)?;
        skip_module(reader)?;
    }
    Ok(())
}

/// Skips a value of a type that RESTORE knows.
pub(super) fn skip_value(reader: &mut Reader<'_>, type_byte: u8, version: u16) -> Result<(), Malformed> {
    match type_byte {
        super::TYPE_STRING
        | super::TYPE_HASH_ZIPMAP..=super::TYPE_HASH_ZIPLIST
        | super::TYPE_HASH_LISTPACK
        | super::TYPE_SORTED_SET_LISTPACK
        | super::TYPE_SET_LISTPACK
        | super::TYPE_HASH_LISTPACK_EX_PRE_GA => reader.skip_string(),
        super::module::TYPE => reader.length().and_then(|_| skip_module(reader)),
        super::TYPE_LIST | super::TYPE_SET | super::TYPE_LIST_QUICKLIST_ZIPLIST => {
            let count = reader.length()?;
            skip_strings(reader, count)
        }
        super::TYPE_HASH => {
            let count = reader.length()?;
            skip_strings(reader, count.checked_mul(2).ok_or(Malformed)?)
        }
        super::TYPE_SORTED_SET_TEXT | super::TYPE_SORTED_SET => skip_sorted_set(reader, type_byte),
        super::TYPE_LIST_QUICKLIST => {
            for _ in 0..reader.length()? {
                reader.length()?;
                reader.skip_string()?;
            }
            Ok(())
        }
        super::TYPE_VALKEY_TIMED_HASH if version >= super::payload::VERSION_OF_VALKEY_9 => {
            for _ in 0..reader.length()? {
                skip_strings(reader, 2)?;
                reader.milliseconds()?;
            }
            Ok(())
        }
        super::TYPE_HASH_METADATA | super::TYPE_HASH_METADATA_PRE_GA => {
            if type_byte == super::TYPE_HASH_METADATA {
                reader.milliseconds()?;
            }
            for _ in 0..reader.length()? {
                reader.length()?;
                skip_strings(reader, 2)?;
            }
            Ok(())
        }
        super::TYPE_HASH_LISTPACK_EX => {
            reader.milliseconds()?;
            reader.skip_string()
        }
        super::TYPE_HASH_TEMPLATE_LISTPACK | super::TYPE_HASH_TEMPLATE => skip_template_hash(reader, type_byte),
        super::TYPE_STREAM
        | super::TYPE_STREAM_2
        | super::TYPE_STREAM_3
        | super::TYPE_STREAM_4
        | super::TYPE_STREAM_5 => stream::Stream::read(reader, type_byte).map(drop),
        _ => Err(Malformed),
    }
}

fn skip_sorted_set(reader: &mut Reader<'_>, type_byte: u8) -> Result<(), Malformed> {
    let is_text = type_byte == super::TYPE_SORTED_SET_TEXT;
    for _ in 0..reader.length()? {
        reader.skip_string()?;
        if is_text {
            reader.double_text()?
        } else {
            reader.double()?
        };
    }
    Ok(())
}

/// Skips a hash that stores its field names first, and then its values.
fn skip_template_hash(reader: &mut Reader<'_>, type_byte: u8) -> Result<(), Malformed> {
    let names = match reader.length()? {
        0 => packed::listpack(&reader.string()?)?.len() as u64,
        1 => {
            let count = reader.length()?;
            skip_strings(reader, count)?;
            count
        }
        _ => return Err(Malformed),
    };
    skip_strings(reader, if type_byte == super::TYPE_HASH_TEMPLATE { names } else { 1 })
}
