//! Errors of command handlers, with Redis's texts.

use larder_protocol::ReplyBuffer;
use std::borrow::Cow;
use thiserror::Error;

/// An error reply of a handler; its `Display` is the whole error line without the leading `-`.
#[derive(Debug, Error, PartialEq, Eq, Clone)]
pub enum CommandError {
    /// The key holds another type.
    #[error("WRONGTYPE Operation against a key holding the wrong kind of value")]
    WrongType,
    /// The options do not parse.
    #[error("ERR syntax error")]
    Syntax,
    /// Not a 64-bit decimal integer.
    #[error("ERR value is not an integer or out of range")]
    NotInteger,
    /// Not a floating point number.
    #[error("ERR value is not a valid float")]
    NotFloat,
    /// A string would become longer than 512 MiB.
    #[error("ERR string exceeds maximum allowed size (proto-max-bulk-len)")]
    StringTooLong,
    /// A value would take more memory than the node may use for it.
    #[error("OOM command not allowed when used memory > 'maxmemory'.")]
    OutOfMemory,
    /// The key does not exist.
    #[error("ERR no such key")]
    NoSuchKey,
    /// The result of INCR or a similar command does not fit into 64 bits.
    #[error("ERR increment or decrement would overflow")]
    Overflow,
    /// The result of INCRBYFLOAT is not finite.
    #[error("ERR increment would produce NaN or Infinity")]
    NotFinite,
    /// An offset below zero.
    #[error("ERR offset is out of range")]
    OffsetOutOfRange,
    /// A database that does not exist.
    #[error("ERR DB index is out of range")]
    DatabaseOutOfRange,
    /// COPY of a key to itself.
    #[error("ERR source and destination objects are the same")]
    SameObject,
    /// A SCAN cursor that no SCAN has given out.
    #[error("ERR invalid cursor")]
    InvalidCursor,
    /// A deadline out of range; contains the name of the command.
    #[error("ERR invalid expire time in '{0}' command")]
    InvalidExpire(&'static str),
    /// The number of arguments is wrong; contains the name of the command.
    #[error("ERR wrong number of arguments for '{0}' command")]
    Arity(Cow<'static, str>),
    /// A negative number where none is allowed.
    #[error("ERR value is out of range, must be positive")]
    NotPositive,
    /// A number that is too large for its purpose.
    #[error("ERR value is out of range")]
    OutOfRange,
    /// The reply needs more memory than one reply may take.
    #[error("ERR the reply is longer than 1 GiB, or than maxmemory and maxmemory-clients allow")]
    ReplyTooLong,
    /// The same for a command that changes data: the change was made.
    #[error(
        "ERR the command was executed, but its reply is longer than 1 GiB, or than maxmemory and maxmemory-clients allow"
    )]
    DoneReplyTooLong,
    /// The command was aborted without effect and must be restarted on an offload thread. Never sent to clients.
    #[error("ERR the command takes too long here")]
    RestartOffloaded,
    /// A tentative script has left its slot and was rolled back, or a transaction is fenced. The rest of the sub-batch
    /// is skipped. The reply is empty, and never sent to clients.
    #[error("ERR the script needs keys of another slot")]
    RolledBack,
    /// The handler of the command with this name has panicked.
    #[error("ERR internal error in '{0}': the command failed, and keys that it had begun to change were dropped")]
    Panicked(&'static str),
    /// Any other error: its whole text, prefix included.
    #[error("{0}")]
    Other(Cow<'static, str>),
    /// An error whose text echoes arguments of the client, which may be any bytes.
    #[error("{}", String::from_utf8_lossy(.0))]
    Repeating(Vec<u8>),
}

impl CommandError {
    /// Joins the parts of an error text, prefix included, some of which are arguments of the client.
    pub fn repeating(parts: &[&[u8]]) -> Self {
        Self::Repeating(parts.concat())
    }

    /// Writes it as a reply.
    pub fn write(&self, reply: &mut ReplyBuffer) {
        match self {
            Self::Repeating(bytes) => reply.error_bytes(bytes),
            Self::RolledBack => {}
            other => reply.error(&other.to_string()),
        }
    }

    /// An error with its whole text, prefix included.
    pub const fn text(text: &'static str) -> Self {
        Self::Other(Cow::Borrowed(text))
    }
}
