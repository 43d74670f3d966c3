//! Builds JSON text of bounded length and depth.

use super::JsonError;
use crate::Malformed;
use larder_json::{DEPTH_MAX, Error};
use std::io::{self, Write};

pub(super) const ARRAY: [u8; 2] = *b"[]";
pub(super) const OBJECT: [u8; 2] = *b"{}";

pub(super) struct Text {
    bytes: Vec<u8>,
    bytes_max: usize,
    depth: usize,
}

impl Text {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes: Vec::new(), bytes_max, depth: 0 }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    fn push(&mut self, byte: u8) -> Result<(), JsonError> {
        self.write_all(&[byte]).map_err(|_| JsonError::Limit(Error::TooLarge))
    }

    /// Appends a scalar. `()` becomes null, and so does a float that is not finite, as in Redis.
    pub fn scalar(&mut self, value: impl serde::Serialize) -> Result<(), JsonError> {
        serde_json::to_writer(self, &value).map_err(|_| JsonError::Limit(Error::TooLarge))
    }

    pub fn string(&mut self, bytes: &[u8]) -> Result<(), JsonError> {
        self.scalar(std::str::from_utf8(bytes).map_err(|_| Malformed)?)
    }

    pub fn key(&mut self, bytes: &[u8]) -> Result<(), JsonError> {
        self.string(bytes)?;
        self.push(b':')
    }

    /// Appends an array or an object, and calls `entry` to append each of its `count` entries.
    pub fn container(
        &mut self,
        brackets: [u8; 2],
        count: u64,
        mut entry: impl FnMut(&mut Self) -> Result<(), JsonError>,
    ) -> Result<(), JsonError> {
        if self.depth == DEPTH_MAX {
            return Err(JsonError::Limit(Error::TooDeep));
        }
        self.depth += 1;
        self.push(brackets[0])?;
        for number in 0..count {
            if number > 0 {
                self.push(b',')?;
            }
            entry(self)?;
        }
        self.depth -= 1;
        self.push(brackets[1])
    }
}

impl Write for Text {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes.len() + bytes.len() > self.bytes_max {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.bytes.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
