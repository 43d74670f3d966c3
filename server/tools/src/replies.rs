//! Interprets the replies that backup, import and export get from a cluster or another server.

use bytes::Bytes;
use larder_client::Value;

/// The COUNT of SCAN.
pub const SCAN_COUNT: &[u8] = b"250";

/// Whether the same command may succeed later, after this error reply.
pub fn is_transient(error: &str) -> bool {
    ["UNCERTAIN", "CLUSTERDOWN", "TRYAGAIN", "LOADING", "BUSY "].iter().any(|prefix| error.starts_with(prefix))
}

/// The next cursor and the keys in a reply to SCAN; `None` if it is malformed.
pub fn scan_page(reply: &Value) -> Option<(Bytes, Vec<Bytes>)> {
    let [cursor, keys] = reply.as_slice()? else { return None };
    let keys = keys.as_slice()?.iter().map(|key| key.as_bytes().cloned()).collect::<Option<_>>()?;
    Some((cursor.as_bytes()?.clone(), keys))
}
