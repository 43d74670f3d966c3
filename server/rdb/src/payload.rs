//! The footer of a DUMP payload: RDB version and checksum.

use super::Writer;
use super::crc64::crc64;

/// The version that is written by default: that of Redis 7.0, whose servers refuse newer ones. The types that it covers
/// have the same encodings as in 7.4. A value that needs a newer version is written with [`seal_as`].
pub const VERSION_WRITTEN: u16 = 10;

const FOOTER_BYTES: usize = 10;

/// The version in which deadlines of fields are written: Redis 7.4's.
pub const VERSION_OF_TIMED_HASHES: u16 = 12;

/// Completes a payload with version and checksum.
pub fn seal(writer: Writer) -> Vec<u8> {
    seal_as(VERSION_WRITTEN, writer)
}

/// Like [`seal`], for a value that only servers of this RDB version and later can read.
pub fn seal_as(version: u16, writer: Writer) -> Vec<u8> {
    with_footer(version, writer.into_bytes())
}

/// Completes a value that begins with its type byte, as a server of this version would.
pub(super) fn with_footer(version: u16, mut value: Vec<u8>) -> Vec<u8> {
    value.extend_from_slice(&version.to_le_bytes());
    value.extend_from_slice(&crc64(&value).to_le_bytes());
    value
}

/// Which payloads are accepted. All replicas of a partition must agree on this, or one would restore an item that
/// another refuses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PayloadVersions {
    /// Payloads of Redis up to 7.4, by their version. Larder 0.1 accepts no others.
    UpToRedis74,
    /// Payloads of any version. Their type decides whether they can be read.
    AnyVersion,
}

impl PayloadVersions {
    /// Whether values of a type are accepted, if there is a reader for it.
    pub fn allows_type(self, type_byte: u8) -> bool {
        self == Self::AnyVersion || type_byte <= super::TYPE_HASH_LISTPACK_EX
    }
}

/// Redis 7.4's version.
const VERSION_OF_REDIS_74: u16 = 12;
/// Valkey's own version numbers begin here.
pub(super) const VERSION_OF_VALKEY_9: u16 = 80;

/// A payload with an accepted version and the right checksum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VerifiedPayload<'a> {
    /// The type byte and the value.
    pub body: &'a [u8],
    version: u16,
}

impl VerifiedPayload<'_> {
    /// Whether a Valkey from version 9 on wrote it. Its types from 22 on are not those of Redis.
    pub fn is_from_valkey(&self) -> bool {
        self.version >= VERSION_OF_VALKEY_9
    }
}

/// Opens a payload, if its version is accepted and its checksum right.
pub fn open(payload: &[u8], accepted: PayloadVersions) -> Option<VerifiedPayload<'_>> {
    let (rest, checksum) = payload.split_last_chunk::<8>()?;
    let (body, version) = rest.split_last_chunk::<2>()?;
    debug_assert_eq!(body.len() + FOOTER_BYTES, payload.len());
    let version = u16::from_le_bytes(*version);
    let right = (accepted == PayloadVersions::AnyVersion || version <= VERSION_OF_REDIS_74)
        && u64::from_le_bytes(*checksum) == crc64(rest);
    right.then_some(VerifiedPayload { body, version })
}
