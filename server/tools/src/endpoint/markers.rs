//! The keys that a mirror keeps at its target. No import copies them: they would mark the cluster as that target.

/// The marker key, which records the mirror's source. It is in database 0 of the target, and has no TTL.
pub const MARKER_KEY: &str = "{larder:mirror}:source";
/// The mirror lease: a key with a TTL beside the marker, which a running mirror renews.
pub const LEASE_KEY: &str = "{larder:mirror}:lease";
/// Begins the temporary name under which a large value is assembled.
pub const PART_PREFIX: &str = "larder:mirror:part:{";

pub fn is_mirror_key(key: &[u8]) -> bool {
    key == MARKER_KEY.as_bytes() || key == LEASE_KEY.as_bytes() || key.starts_with(PART_PREFIX.as_bytes())
}
