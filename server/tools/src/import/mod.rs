//! Imports data from Redis or Valkey: from files, or from running servers, whose writes can then be replicated.
//!
//! ```text
//!                                    items, as an RDB file
//! Origin --> primary --PSYNC--> Link ------------------------> Target --> a node of the cluster
//!                                |                              ^  ^
//!                                +--> Spool --> Feed: writes ---+  |      Follower: this for each primary
//! Files: RDB, AOF, appendonlydir --> items, then commands ---------+
//! ```
//! While writes are replayed, no key expires: a [`Hold`] lasts from the first item to the last write.

mod aof;
mod currency;
mod evictions;
mod expiry;
mod feed;
pub(crate) mod files;
mod follower;
mod handoff;
mod hold;
mod link;
mod manifest;
pub mod markers;
mod origin;
mod release;
mod sample;
pub mod sentinels;
mod spool;
mod status;
pub mod survey;
mod target;
mod writes;

pub use evictions::Evictions;
pub(crate) use expiry::{released, with_true_times};
pub use files::Files;
pub use follower::SourceFollower;
pub use hold::{ADVICE, HOLDING, Hold, RELEASING};
pub(crate) use origin::Primaries;
pub use origin::{Origin, Primary};
pub use release::ReleaseSummary;
pub use sample::{Sample, SampledKey};
pub use status::{Phase, Status};
pub use target::{ImportStats, LoadProgress, Target};

use larder_client::{Address, Connection, Error, Options, ProtocolVersion, Tls};
use link::{Link, LinkError, ReplicationOffset};

/// A server's address and credentials.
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

    /// Connects in RESP2 without HELLO, so that replies look the same in all server versions.
    ///
    /// # Errors
    /// As for [`Server::connect`].
    pub async fn connect_plainly(&self) -> Result<Connection, Error> {
        let options = Options { protocol: ProtocolVersion::Resp2, ..self.options.clone() };
        Self { options, ..self.clone() }.connect().await
    }

    /// Opens a replication link that resumes at `place`, or starts with a full sync.
    async fn link(&self, place: Option<&ReplicationOffset>) -> Result<Link, LinkError> {
        Link::open(self.connect_plainly().await?, place).await
    }

    /// Another server with the same credentials.
    pub(crate) fn at(&self, address: Address) -> Self {
        Self { address, ..self.clone() }
    }
}
