//! The address of one end of a client's connection.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

/// An end of a connection. It is displayed as in Redis's CLIENT LIST.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    Tcp(SocketAddr),
    /// The path of the node's Unix socket. It stands for both ends, since clients have no name of their own there.
    Unix(Arc<str>),
}

impl Address {
    /// Whether this end is on the node's machine.
    pub fn is_local(&self) -> bool {
        match self {
            Self::Tcp(address) => address.ip().to_canonical().is_loopback(),
            Self::Unix(_) => true,
        }
    }

    pub fn is_unix(&self) -> bool {
        matches!(self, Self::Unix(_))
    }

    /// The address without its port.
    pub fn host(&self) -> String {
        match self {
            Self::Tcp(address) => address.ip().to_string(),
            Self::Unix(path) => path.to_string(),
        }
    }

    /// The address as MONITOR shows it.
    pub fn monitored(&self) -> impl fmt::Display {
        fmt::from_fn(move |out| match self {
            Self::Tcp(address) => write!(out, "{address}"),
            Self::Unix(path) => write!(out, "unix:{path}"),
        })
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self::Tcp(address)
    }
}

impl fmt::Display for Address {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => address.fmt(out),
            Self::Unix(path) => write!(out, "{path}:0"),
        }
    }
}
