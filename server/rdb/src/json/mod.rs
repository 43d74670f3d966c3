//! Reads JSON documents as the modules of Redis and Valkey save them.
//!
//! ```text
//! version 0   a field for each value (`tree`)    RedisJSON 1
//! version 2   the text, then an unused index     previews of RedisJSON 2
//! version 3   the text                           RedisJSON 2, Valkey, Larder
//! version 4   one string of CBOR (`cbor`)        Redis 8.8
//! ```
//! Versions 0 and 4 are converted to text, without a tree in memory, so that all documents pass the same parser. The
//! conversion stops at the limits of a document's depth and length.

mod cbor;
#[cfg(test)]
mod tests;
mod text;
mod tree;
mod typed_array;

use crate::module::{self, TypeId};
use crate::{Malformed, Reader};
use larder_json::Parsed;
use text::Text;

/// Redis refuses a whole file if one document has more arrays and objects inside each other.
pub const REDIS_DEPTH_MAX: usize = 127;

/// Why a document cannot be read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum JsonError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// It is too deep or too large.
    #[error(transparent)]
    Limit(larder_json::Error),
}

/// Reads the fields that follow the type's id.
///
/// # Errors
/// If they are no document of this version, or exceed a limit.
pub fn read(reader: &mut Reader<'_>, version: u64) -> Result<Parsed, JsonError> {
    let mut text = Text::new(larder_json::DOCUMENT_BYTES_MAX);
    match version {
        0 => tree::convert(reader, &mut text)?,
        2 | 3 => return parse(&reader.module_string()?),
        4 => cbor::convert(&mut Reader::new(&reader.module_string()?), &mut text)?,
        _ => return Err(Malformed.into()),
    }
    parse(text.bytes())
}

fn parse(text: &[u8]) -> Result<Parsed, JsonError> {
    Parsed::new(text).map_err(|error| match error {
        larder_json::Error::Syntax(_) => Malformed.into(),
        limit => JsonError::Limit(limit),
    })
}

/// The depth of the document in a DUMP payload; `None` for any other value.
pub fn depth(payload: &[u8]) -> Option<usize> {
    let mut reader = Reader::new(payload.strip_prefix(&[module::TYPE])?);
    let id = reader.length().ok().map(TypeId).filter(|id| id.name() == module::JSON)?;
    Some(read(&mut reader, id.version()).ok()?.depth)
}
