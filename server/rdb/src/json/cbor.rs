//! Version 4 of a document: the part of CBOR (RFC 8949) that Redis writes. All lengths are definite, keys are text, and
//! a tag marks a typed array.

use super::text::{self, Text};
use super::{JsonError, typed_array};
use crate::{Malformed, Reader};

/// The major types.
const UNSIGNED: u8 = 0;
const NEGATIVE: u8 = 1;
const BYTES: u8 = 2;
const TEXT: u8 = 3;
const ARRAY: u8 = 4;
const MAP: u8 = 5;
const TAG: u8 = 6;

/// The initial bytes of simple values and floats.
const FALSE: u8 = 0xF4;
const TRUE: u8 = 0xF5;
const NULL: u8 = 0xF6;
const HALF: u8 = 0xF9;
const SINGLE: u8 = 0xFA;
const DOUBLE: u8 = 0xFB;

/// Reads an item's initial byte and its argument: a number, a length, a tag, or the bits of a float.
fn head(reader: &mut Reader<'_>) -> Result<(u8, u64), Malformed> {
    let initial = reader.byte()?;
    let argument = match initial & 0x1F {
        small @ 0..24 => small.into(),
        24 => reader.byte()?.into(),
        25 => u16::from_be_bytes(reader.array()?).into(),
        26 => u32::from_be_bytes(reader.array()?).into(),
        27 => u64::from_be_bytes(reader.array()?),
        _ => return Err(Malformed),
    };
    Ok((initial, argument))
}

/// Reads a string, which must have this major type.
fn string<'a>(reader: &mut Reader<'a>, major: u8) -> Result<&'a [u8], Malformed> {
    let (initial, length) = head(reader)?;
    if initial >> 5 == major { reader.bytes(length) } else { Err(Malformed) }
}

/// Appends the text of the next item.
pub(super) fn convert(reader: &mut Reader<'_>, out: &mut Text) -> Result<(), JsonError> {
    let (initial, argument) = head(reader)?;
    match (initial >> 5, initial) {
        (UNSIGNED, _) => out.scalar(argument),
        (NEGATIVE, _) => out.scalar(-1 - i64::try_from(argument).map_err(|_| Malformed)?),
        (TEXT, _) => out.string(reader.bytes(argument)?),
        (ARRAY, _) => out.container(text::ARRAY, argument, |out| convert(reader, out)),
        (MAP, _) => out.container(text::OBJECT, argument, |out| {
            out.key(string(reader, TEXT)?)?;
            convert(reader, out)
        }),
        (TAG, _) => typed_array::convert(argument, string(reader, BYTES)?, out),
        (_, FALSE | TRUE) => out.scalar(initial == TRUE),
        (_, NULL) => out.scalar(()),
        // Outside typed arrays, a narrow float is only the short encoding of a double.
        (_, HALF) => out.scalar(typed_array::binary16(argument as u16)),
        (_, SINGLE) => out.scalar(f64::from(f32::from_bits(argument as u32))),
        (_, DOUBLE) => out.scalar(f64::from_bits(argument)),
        _ => Err(Malformed.into()),
    }
}
