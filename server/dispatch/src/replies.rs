//! Replies that dispatch makes itself, such as the BUSY error while a script runs too long.

use bytes::Bytes;
use larder_protocol::ReplyBuffer;
use larder_replication::partition::{Replies, SubBatchOutcome};

pub use larder_engine::scripting::busy::BUSY;

pub fn busy(count: u32) -> Replies {
    Replies::busy(count)
}

/// Whether a reply is the BUSY error.
pub fn is_busy_reply(reply: &[u8]) -> bool {
    reply.strip_prefix(b"-").and_then(|error| error.strip_suffix(b"\r\n")) == Some(BUSY.as_bytes())
}

/// Whether all replies are the BUSY error, in which case nothing was executed.
pub fn is_busy(replies: &Replies) -> bool {
    replies.bytes.starts_with(b"-BUSY ") && replies.bytes == busy(replies.len() as u32).bytes
}

/// The same reply to each of `count` commands.
pub(crate) fn every_reply(count: u32, line: &str) -> Replies {
    Replies::repeated(count, line)
}

/// Answers every command of an encoded batch that this node cannot read with an error. Nothing was done.
pub fn unreadable(count: u32, why: &str) -> SubBatchOutcome {
    let line = format!("-ERR the node that leads the partition cannot read the request: {why}\r\n");
    SubBatchOutcome::Applied(every_reply(count, &line))
}

/// Joins encoded replies.
pub(crate) fn replies_of<T: AsRef<[u8]>>(all: impl IntoIterator<Item = T>) -> Replies {
    let (mut out, mut replies) = (ReplyBuffer::default(), Replies::default());
    for reply in all {
        out.raw(reply.as_ref());
        replies.ends.push(out.len() as u32);
    }
    Replies { bytes: out.take(), ..replies }
}

/// One of several replies.
pub(crate) fn reply_at(replies: &Replies, at: usize) -> Bytes {
    replies.bytes.slice_ref(replies.get(at))
}

/// Whether a reply says that a write has found no leader, or has an unknown outcome. The writes that wait behind it
/// in a pipeline may rely on it, and are refused.
#[inline]
pub fn is_outage_reply(reply: &[u8]) -> bool {
    let errors: [&[u8]; 3] =
        [b"-CLUSTERDOWN", b"-UNCERTAIN", b"-EXECABORT Transaction discarded because of: CLUSTERDOWN"];
    reply.first() == Some(&b'-') && errors.iter().any(|error| reply.starts_with(error))
}
