//! Interprets the replies that backup, import and export get from a cluster or another server.

use crate::{ExitError, failed, unreachable};
use bytes::Bytes;
use larder_client::Value;
use std::time::{Duration, Instant};

/// How long a server may be unavailable, and the pause between attempts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The COUNT of SCAN.
pub const SCAN_COUNT: &[u8] = b"250";

/// Whether the same command may succeed later, after this error reply.
pub fn is_transient(error: &str) -> bool {
    ["UNCERTAIN", "CLUSTERDOWN", "TRYAGAIN", "LOADING", "BUSY "].iter().any(|prefix| error.starts_with(prefix))
}

pub type Command = Vec<Bytes>;
/// A value, or the text of an error reply.
pub type Reply = std::result::Result<Value, String>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Error {
    /// The call may be repeated. It reconnects if necessary.
    Transient(String),
    /// Like `Transient`, but the server may have lost or changed keys, so all must be compared again. Reported once.
    Reset(String),
    Fatal(String),
}

impl From<Error> for ExitError {
    fn from(error: Error) -> Self {
        match error {
            Error::Transient(reason) => unreachable(reason),
            Error::Reset(reason) | Error::Fatal(reason) => failed(reason),
        }
    }
}

pub type Result<T> = std::result::Result<T, Error>;

/// Repeats a call while its errors are transient, for a limited time.
pub async fn retry<T>(mut call: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        match call().await {
            Err(Error::Transient(_)) if begun.elapsed() < RETRY_TIMEOUT => tokio::time::sleep(RETRY_PAUSE).await,
            result => return result,
        }
    }
}

/// Builds a command from strings of any type, which it copies.
macro_rules! command {
    ($($word:expr),+) => { vec![$(bytes::Bytes::copy_from_slice(AsRef::<[u8]>::as_ref(&$word))),+] };
}
pub(crate) use command;

/// Whether the server cannot serve now, or is no longer the right one.
pub fn is_unavailable(error: &str) -> bool {
    let error = error.trim_start_matches("EXECABORT Transaction discarded because of: ");
    let prefixes = ["MOVED ", "ASK ", "READONLY", "MASTERDOWN", "MISCONF", "NOREPLICAS", "ERR max number of clients"];
    is_transient(error) || prefixes.iter().any(|prefix| error.starts_with(prefix))
}

pub fn text_of(value: &Value) -> String {
    value.as_bytes().map(|text| String::from_utf8_lossy(text).into_owned()).unwrap_or_default()
}

/// The next cursor and the keys in a reply to SCAN; `None` if it is malformed.
pub fn scan_page(reply: &Value) -> Option<(Bytes, Vec<Bytes>)> {
    let [cursor, keys] = reply.as_slice()? else { return None };
    let keys = keys.as_slice()?.iter().map(|key| key.as_bytes().cloned()).collect::<Option<_>>()?;
    Some((cursor.as_bytes()?.clone(), keys))
}
