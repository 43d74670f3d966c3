//! The keys that a mirror keeps at its target. No import copies them: they would mark the cluster as that target.

/// In database 0 of a target, without a TTL: says which source the keys are from.
pub const MARKER_KEY: &str = "{larder:mirror}:source";
/// Beside it, with a TTL, while a mirror runs.
pub const LEASE_KEY: &str = "{larder:mirror}:lease";
/// Begins the temporary name under which a large value is assembled.
pub const PART_PREFIX: &str = "larder:mirror:part:{";

pub fn is_mirror_key(key: &[u8]) -> bool {
    key == MARKER_KEY.as_bytes() || key == LEASE_KEY.as_bytes() || key.starts_with(PART_PREFIX.as_bytes())
}
