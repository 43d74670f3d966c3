//! How a connection continues after a command that does not run on a partition.

use bytes::Bytes;
use futures::future::BoxFuture;

/// How a connection continues after a handler.
pub enum Flow {
    /// The reply is written.
    Done,
    /// The reply comes later, encoded; the connection's next commands wait for it.
    Wait(BoxFuture<'static, Bytes>),
    /// The reply is written; close the connection once it is sent.
    Close,
}
