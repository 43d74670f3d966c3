//! The connection over which an import lists and creates search indexes.

use super::{Server, info};
use crate::indexes::{Channel, Indexes, list};
use crate::replies::{Command, Error, Reply, Result};
use larder_client::{Connection, Value};

pub(crate) struct Direct {
    connection: Connection,
    database: u16,
    is_larder: bool,
}

fn lost(error: larder_client::Error) -> Error {
    Error::Transient(format!("search indexes: {error}"))
}

impl Direct {
    pub async fn connect(server: &Server) -> Result<Self> {
        let mut connection = server.connect_plainly().await.map_err(lost)?;
        let is_larder = info::section(&mut connection, "server").await.is_ok_and(|it| it.contains("larder_version:"));
        Ok(Self { connection, database: 0, is_larder })
    }

    /// The indexes that any of the primaries has.
    pub async fn list_all(servers: &[Server]) -> Result<Indexes> {
        let mut union = Indexes::default();
        for server in servers {
            let Indexes { mut all, unlisted, .. } = list(&mut Self::connect(server).await?).await?;
            all.retain(|index| union.namesake(index).is_none());
            union.all.extend(all);
            union.unlisted = union.unlisted.or(unlisted);
        }
        Ok(union)
    }
}

impl Channel for Direct {
    fn is_larder(&self) -> bool {
        self.is_larder
    }

    async fn send(&mut self, database: u16, commands: Vec<Command>) -> Result<Vec<Reply>> {
        let sorted = |reply: std::result::Result<Value, _>| match reply {
            Err(larder_client::Error::Reply(text)) => Ok(Err(text)),
            reply => reply.map(Ok).map_err(lost),
        };
        if database != self.database {
            match sorted(self.connection.call(&[b"SELECT", database.to_string().as_bytes()]).await)? {
                Ok(_) => self.database = database,
                refusal => return Ok(vec![refusal; commands.len()]),
            }
        }
        self.connection.pipeline(&commands).await.into_iter().map(sorted).collect()
    }
}
