//! Errors, distinguished by what the caller may do next.

use std::io;

use larder_protocol::error as prefixes;
use thiserror::Error;

/// Why a command failed. It has taken no effect, with three exceptions:
///
/// - After [`Error::Uncertain`] the outcome is unknown.
/// - [`Error::Invalid`] for a reply of another type than was asked for, such as that of INCR as `bool`: the command has
///   taken effect.
/// - The error of one command in a transaction or a script: others in it have taken effect.
///
/// ```no_run
/// # async fn example(mut client: larder_client::Client) -> Result<(), larder_client::Error> {
/// use larder_client::Error;
///
/// match client.call(&[b"INCR", b"visits"]).await {
///     Ok(visits) => println!("{:?}", visits.as_i64()),
///     Err(Error::Uncertain(_)) => println!("this visit was counted, or not"),
///     Err(error) if error.prefix() == Some("WRONGTYPE") => println!("`visits` is no number"),
///     Err(error) => return Err(error),
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Error)]
pub enum Error {
    /// No connection could be made, so nothing was sent.
    #[error("cannot connect to {address}: {source}")]
    Connect {
        /// The server's address.
        address: String,
        /// The cause.
        source: io::Error,
    },
    /// The connection was lost before the command was sent completely, so it did not take effect.
    #[error("connection lost before the command was sent: {0}")]
    Unsent(String),
    /// The command may or may not have taken effect: the connection was lost before the reply came, or the server
    /// answered `-UNCERTAIN`. A write is never sent again after this.
    #[error("it is not known whether the command took effect: {0}")]
    Uncertain(String),
    /// The server answered with an error. The text begins with the error's prefix.
    #[error("{0}")]
    Reply(String),
    /// The deadline passed while the command was refused or no server could be reached. It did not take effect.
    #[error("gave up at the deadline: {0}")]
    Deadline(Box<Error>),
    /// A reply about the topology was invalid, or no node is known for a slot.
    #[error("topology: {0}")]
    Topology(String),
    /// The caller passed an invalid command, address or similar, or wanted a reply as a type that it does not have.
    /// Only in the last case did the command take effect.
    #[error("invalid input: {0}")]
    Invalid(String),
}

impl Clone for Error {
    /// Keeps the kind and the text of the cause of [`Error::Connect`].
    fn clone(&self) -> Self {
        match self {
            Self::Connect { address, source } => {
                Self::Connect { address: address.clone(), source: io::Error::new(source.kind(), source.to_string()) }
            }
            Self::Unsent(reason) => Self::Unsent(reason.clone()),
            Self::Uncertain(reason) => Self::Uncertain(reason.clone()),
            Self::Reply(text) => Self::Reply(text.clone()),
            Self::Deadline(last) => Self::Deadline(last.clone()),
            Self::Topology(reason) => Self::Topology(reason.clone()),
            Self::Invalid(reason) => Self::Invalid(reason.clone()),
        }
    }
}

impl Error {
    /// Converts an error reply.
    pub(crate) fn from_reply(text: &[u8]) -> Self {
        let text = String::from_utf8_lossy(text).into_owned();
        match text.strip_prefix(prefixes::UNCERTAIN) {
            Some(rest) if rest.is_empty() || rest.starts_with(' ') => Self::Uncertain(text),
            _ => Self::Reply(text),
        }
    }

    /// The first word of an error reply: `ERR`, `MOVED`, `WRONGTYPE`...
    pub fn prefix(&self) -> Option<&str> {
        match self {
            Self::Reply(text) => text.split(' ').next(),
            _ => None,
        }
    }

    /// Whether the command certainly did not take effect and may be retried, on the same node or another.
    pub(crate) fn is_refusal(&self) -> bool {
        match self {
            // An untrusted certificate and a protocol mismatch are permanent.
            Self::Connect { source, .. } => source.kind() != io::ErrorKind::InvalidData,
            Self::Unsent(_) | Self::Topology(_) => true,
            Self::Reply(_) => matches!(
                self.prefix(),
                Some(prefixes::TRYAGAIN | prefixes::CLUSTERDOWN | prefixes::LOADING | prefixes::READONLY)
            ),
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_decide() {
        assert!(matches!(Error::from_reply(b"UNCERTAIN who knows"), Error::Uncertain(_)));
        assert!(matches!(Error::from_reply(b"UNCERTAINTY"), Error::Reply(_)));
        assert!(Error::from_reply(b"TRYAGAIN later").is_refusal());
        assert!(!Error::from_reply(b"UNCERTAIN").is_refusal());
        assert!(!Error::from_reply(b"OOM command not allowed").is_refusal());
        assert_eq!(Error::from_reply(b"ERR no").prefix(), Some("ERR"));
    }
}
