//! Values of the two module types that Larder has. After the type's id, each field has a tag, and tag 0 ends the value.
//!
//! ```text
//! ReJSON-RL   see `json`
//! MBbloom--   version 4: items, layers, options, expansion (not in version 3), then for each layer: capacity, error
//!             rate, hashes, bits per item, bits, log2 of bits, the bits as a string, items
//! ```

use super::{Malformed, Reader, Writer};
use std::borrow::Cow;

/// Type byte of a module's value.
pub const TYPE: u8 = 7;
/// The names of the types, as TYPE replies them.
pub const JSON: &str = "ReJSON-RL";
pub const BLOOM: &str = "MBbloom--";

const END: u64 = 0;
const SIGNED: u64 = 1;
const UNSIGNED: u64 = 2;
const FLOAT: u64 = 3;
const DOUBLE: u64 = 4;
const STRING: u64 = 5;

const CHARACTERS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
const VERSION_BITS: u32 = 10;

/// A type and its version: nine characters of six bits, then ten bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TypeId(pub u64);

impl TypeId {
    pub fn name(self) -> String {
        (0..9).rev().map(|at| char::from(CHARACTERS[(self.0 >> (VERSION_BITS + 6 * at)) as usize & 63])).collect()
    }

    pub fn version(self) -> u64 {
        self.0 % (1 << VERSION_BITS)
    }

    /// Why RESTORE does not read it, if it does not.
    pub fn refusal(self) -> Option<String> {
        match (self.name().as_str(), self.version()) {
            (JSON, 0 | 2..=4) | (BLOOM, 3 | 4) => None,
            (name @ (JSON | BLOOM), version) => Some(format!("version {version} of its type, {name}, is unknown here")),
            (name, _) => Some(unknown_type(name)),
        }
    }
}

pub(crate) fn unknown_type(name: &str) -> String {
    format!("its type, {name}, is unknown here")
}

/// A field of any module's data.
#[derive(Clone, Copy)]
pub(crate) enum Field<'a> {
    Integer(u64),
    Float,
    /// The input from the string's length on, since most strings are never decoded.
    String(&'a [u8]),
}

impl<'a> Reader<'a> {
    /// The next field; `None` at the end of the module's data.
    pub(crate) fn module_field(&mut self) -> Result<Option<Field<'a>>, Malformed> {
        let (tag, content) = (self.length()?, self.rest());
        let field = match tag {
            END => return Ok(None),
            SIGNED | UNSIGNED => self.length().map(Field::Integer),
            FLOAT => self.bytes(4).map(|_| Field::Float),
            DOUBLE => self.bytes(8).map(|_| Field::Float),
            STRING => self.skip_string().map(|()| Field::String(content)),
            _ => Err(Malformed),
        };
        field.map(Some)
    }

    fn tag(&mut self, tag: u64) -> Result<&mut Self, Malformed> {
        if self.length()? == tag { Ok(self) } else { Err(Malformed) }
    }

    pub fn module_unsigned(&mut self) -> Result<u64, Malformed> {
        self.tag(UNSIGNED)?.length()
    }

    pub fn module_double(&mut self) -> Result<f64, Malformed> {
        self.tag(DOUBLE)?.double()
    }

    pub fn module_string(&mut self) -> Result<Cow<'a, [u8]>, Malformed> {
        self.tag(STRING)?.string()
    }
}

impl Writer {
    /// Writes a value of the type `name` with the fields that `write` adds.
    pub fn module(name: &str, version: u64, write: impl FnOnce(&mut Self)) -> Self {
        let digit = |byte| CHARACTERS.iter().position(|known| *known == byte).expect("a valid name") as u64;
        let mut writer = Self::new(TYPE);
        writer.length(name.bytes().fold(0, |id, byte| id << 6 | digit(byte)) << VERSION_BITS | version);
        write(&mut writer);
        writer.length(END);
        writer
    }

    pub fn module_unsigned(&mut self, number: u64) {
        self.length(UNSIGNED);
        self.length(number);
    }

    pub fn module_double(&mut self, number: f64) {
        self.length(DOUBLE);
        self.double(number);
    }

    pub fn module_string(&mut self, bytes: &[u8]) {
        self.length(STRING);
        self.string(bytes);
    }
}
