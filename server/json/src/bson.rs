//! Reads the values that are given with FORMAT BSON: <https://bsonspec.org/spec.html>

use crate::{DEPTH_MAX, DOCUMENT_BYTES_MAX, Error, Number, quote};

const OBJECT: u8 = 0x03;
const ARRAY: u8 = 0x04;

/// The JSON text of a BSON document's first field, which is what Redis stores; null if it has none.
///
/// # Errors
/// If the document is malformed, exceeds a limit, or has a type that JSON lacks.
pub fn from_bson(input: &[u8]) -> Result<Vec<u8>, Error> {
    let (mut fields, mut first) = (Reader(input).fields()?, None);
    while let Some((kind, _)) = fields.field()? {
        let mut text = Vec::new();
        fields.value(kind, 0, &mut text)?;
        first.get_or_insert(text);
    }
    Ok(first.unwrap_or_else(|| b"null".to_vec()))
}

fn malformed() -> Error {
    Error::Syntax("invalid BSON".into())
}

fn utf8(bytes: &[u8]) -> Result<&str, Error> {
    std::str::from_utf8(bytes).map_err(|_| malformed())
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn fixed<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        self.0.split_off(..N).and_then(|bytes| bytes.try_into().ok()).ok_or_else(malformed)
    }

    /// Takes `length` bytes that end with a zero, and returns them without it.
    fn terminated(&mut self, length: usize) -> Result<&'a [u8], Error> {
        self.0.split_off(..length).and_then(|bytes| bytes.strip_suffix(&[0])).ok_or_else(malformed)
    }

    /// The content of a document, whose length counts itself.
    fn fields(&mut self) -> Result<Self, Error> {
        let length = u32::from_le_bytes(self.fixed()?) as usize;
        self.terminated(length.saturating_sub(size_of::<u32>())).map(Self)
    }

    /// The type and the name of the next field.
    fn field(&mut self) -> Result<Option<(u8, &'a str)>, Error> {
        let Some(&kind) = self.0.split_off_first() else { return Ok(None) };
        let end = memchr::memchr(0, self.0).ok_or_else(malformed)?;
        Ok(Some((kind, utf8(self.terminated(end + 1)?)?)))
    }

    fn value(&mut self, kind: u8, depth: usize, out: &mut Vec<u8>) -> Result<(), Error> {
        match kind {
            0x01 => match f64::from_le_bytes(self.fixed()?) {
                number if number.is_finite() => Number::Float(number).write(out),
                number => return Err(Error::Syntax(format!("JSON has no number {number}"))),
            },
            0x02 => {
                let length = u32::from_le_bytes(self.fixed()?) as usize;
                quote(utf8(self.terminated(length)?)?, out);
            }
            OBJECT | ARRAY if depth == DEPTH_MAX => return Err(Error::TooDeep),
            OBJECT | ARRAY => self.fields()?.container(kind == OBJECT, depth + 1, out)?,
            0x08 => out.extend_from_slice(if self.fixed()? == [0] { b"false" } else { b"true" }),
            0x0a => out.extend_from_slice(b"null"),
            0x10 => Number::Integer(i32::from_le_bytes(self.fixed()?).into()).write(out),
            0x12 => Number::Integer(i64::from_le_bytes(self.fixed()?)).write(out),
            _ => return Err(Error::Syntax(format!("the BSON type {kind:#04x} is not supported"))),
        }
        if out.len() > DOCUMENT_BYTES_MAX { Err(Error::TooLarge) } else { Ok(()) }
    }

    fn container(mut self, is_object: bool, depth: usize, out: &mut Vec<u8>) -> Result<(), Error> {
        out.push(if is_object { b'{' } else { b'[' });
        while let Some((kind, name)) = self.field()? {
            if is_object {
                quote(name, out);
                out.push(b':');
            }
            self.value(kind, depth, out)?;
            out.push(b',');
        }
        out.pop_if(|last| *last == b',');
        out.push(if is_object { b'}' } else { b']' });
        Ok(())
    }
}
