//! Takes over the data of Redis or Valkey: from a file, or from a running server, whose writes are then followed.
//!
//! ```text
//!                      items, as an RDB file
//! server --PSYNC--> Link ------------------------> Target --> a node of the cluster
//!                    |                               ^
//!                    +--> Spool --> Feed: writes ----+        Follower: one after the other
//! ```

mod feed;
mod follower;
mod link;
mod residence;
mod sample;
mod spool;
mod target;
mod writes;

pub use follower::{Follower, Phase, Status};
pub use sample::{Sample, Sampled};
pub use target::{Figures, Loaded, Target};

use larder_client::{Address, Connection, Error, Options, ProtocolVersion, Tls};
use link::{Link, LinkError, Place};

/// A server, and how to get in.
#[derive(Clone)]
pub struct Server {
    pub address: Address,
    pub options: Options,
    pub tls: Option<Tls>,
}

impl Server {
    /// A connection for commands.
    ///
    /// # Errors
    /// If the server cannot be reached, or refuses the password.
    pub async fn connect(&self) -> Result<Connection, Error> {
        match &self.tls {
            Some(tls) => Connection::connect_tls(&self.address, &self.options, tls).await,
            None => Connection::connect(&self.address, &self.options).await,
        }
    }

    /// The same without HELLO: replies look the same whatever the version of the server.
    ///
    /// # Errors
    /// As for [`Server::connect`].
    pub async fn connect_plainly(&self) -> Result<Connection, Error> {
        let options = Options { protocol: ProtocolVersion::Resp2, ..self.options.clone() };
        Self { options, ..self.clone() }.connect().await
    }

    /// Asks for the writes since `place`, or for all items and what follows.
    async fn link(&self, place: Option<&Place>) -> Result<Link, LinkError> {
        let connection = self.connect_plainly().await.map_err(|error| match error {
            Error::Reply(text) if text.starts_with("LOADING") => LinkError::NotNow(text),
            Error::Reply(text) => LinkError::Denied(text),
            error => LinkError::Lost(std::io::Error::other(error)),
        })?;
        Link::open(connection, place).await
    }
}
