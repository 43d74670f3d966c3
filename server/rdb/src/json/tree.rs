//! Version 0 of a document: each value is a field with its kind, followed by fields with its content.

use super::JsonError;
use super::text::{self, Text};
use crate::{Malformed, Reader};

const NULL: u64 = 0x01;
const STRING: u64 = 0x02;
const DOUBLE: u64 = 0x04;
/// The module API saves a signed integer as the unsigned one with the same bits.
const INTEGER: u64 = 0x08;
const BOOLEAN: u64 = 0x10;
const OBJECT: u64 = 0x20;
const ARRAY: u64 = 0x40;
const MEMBER: u64 = 0x80;

/// Appends the text of the next value.
pub(super) fn convert(reader: &mut Reader<'_>, out: &mut Text) -> Result<(), JsonError> {
    match reader.module_unsigned()? {
        NULL => out.scalar(()),
        STRING => out.string(&reader.module_string()?),
        DOUBLE => out.scalar(Some(reader.module_double()?).filter(|number| number.is_finite()).ok_or(Malformed)?),
        INTEGER => out.scalar(reader.module_unsigned()?.cast_signed()),
        BOOLEAN => out.scalar(*reader.module_string()?.first().ok_or(Malformed)? == b'1'),
        ARRAY => out.container(text::ARRAY, reader.module_unsigned()?, |out| convert(reader, out)),
        OBJECT => out.container(text::OBJECT, reader.module_unsigned()?, |out| {
            if reader.module_unsigned()? != MEMBER {
                return Err(Malformed.into());
            }
            out.key(&reader.module_string()?)?;
            convert(reader, out)
        }),
        _ => Err(Malformed.into()),
    }
}
