//! One server that a tool connects to, and why that may fail.

use crate::{ExitError, failed, unreachable};
use larder_client::{Address, Connection, Error, Options, ProtocolVersion, Tls};
use std::io;

/// A server's address and credentials.
#[derive(Clone)]
pub struct Server {
    pub address: Address,
    pub options: Options,
    pub tls: Option<Tls>,
    /// Whether its connections may write to a Larder cluster that follows another server.
    pub(crate) is_follower: bool,
}

impl Server {
    pub fn new(address: Address, options: Options, tls: Option<Tls>) -> Self {
        Self { address, options, tls, is_follower: false }
    }

    /// A connection for commands.
    ///
    /// # Errors
    /// If the server cannot be reached, or refuses the password.
    pub async fn connect(&self) -> Result<Connection, Error> {
        let mut connection = match &self.tls {
            Some(tls) => Connection::connect_tls(&self.address, &self.options, tls).await?,
            None => Connection::connect(&self.address, &self.options).await?,
        };
        if self.is_follower {
            connection.call(&[&b"LARDER"[..], b"FOLLOWER", b"WRITE"]).await?;
        }
        Ok(connection)
    }

    /// Connects in RESP2 without HELLO, so that replies look the same in all server versions.
    ///
    /// # Errors
    /// As for [`Server::connect`].
    pub async fn connect_plainly(&self) -> Result<Connection, Error> {
        let options = Options { protocol: ProtocolVersion::Resp2, ..self.options.clone() };
        Self { options, ..self.clone() }.connect().await
    }

    /// Another server with the same credentials.
    pub(crate) fn at(&self, address: Address) -> Self {
        Self { address, ..self.clone() }
    }
}

/// Why a connection to a server, or its replication link, failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    /// The server is not ready, as when it is loading its data or has lost its own primary.
    #[error("{0}")]
    NotNow(String),
    #[error("it refuses PSYNC: {0}")]
    Refused(String),
    /// The server denies access.
    #[error("{0}")]
    Denied(String),
    /// The snapshot cannot be written to a temporary file.
    #[error("the items cannot be kept in the directory for temporary files: {0}")]
    TempFile(io::Error),
    #[error(transparent)]
    Lost(#[from] io::Error),
}

impl From<Error> for LinkError {
    fn from(error: Error) -> Self {
        match error {
            Error::Reply(text) if text.starts_with("LOADING") => Self::NotNow(text),
            Error::Reply(text) => Self::Denied(text),
            error => Self::Lost(io::Error::other(error)),
        }
    }
}

impl LinkError {
    /// The exit code and message for the operator.
    pub fn explain(self, source: &Server) -> ExitError {
        let name = &source.address;
        match self {
            Self::Refused(reason) | Self::Denied(reason) if reason.starts_with("NOAUTH") => failed(format!(
                "{name} wants a password: give redis://:PASSWORD@HOST:PORT or LARDER_URL_PASSWORD, or masterauth for REPLICAOF"
            )),
            Self::TempFile(_) => failed(self),
            Self::Refused(reason) => {
                let reason = reason.trim_end_matches('.');
                failed(format!("{name} refuses PSYNC: {reason}. `larder import --follow` can start without it"))
            }
            Self::Denied(reason) | Self::NotNow(reason) => failed(format!("{name}: {reason}")),
            Self::Lost(error) => {
                let error = error.to_string();
                let may_want_tls = source.tls.is_none() && !error.contains("Connection refused");
                let advice = if may_want_tls { ". Perhaps it wants TLS" } else { "" };
                let whose = if error.contains(&name.to_string()) { String::new() } else { format!("{name}: ") };
                unreachable(format!("{whose}{error}{advice}"))
            }
        }
    }
}
