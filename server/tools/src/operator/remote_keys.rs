//! Reads the keys of a running server, for `larder import`.

use crate::import::{Server, info};
use crate::replies::{SCAN_COUNT, scan_page};
use crate::{ExitError, failed, unreachable};
use larder_base::clock;
use larder_client::{Address, Connection, Error, Value};

/// A key with its DUMP payload.
pub struct DumpedKey {
    pub key: Vec<u8>,
    /// When it expires, in Unix time.
    pub deadline_ms: Option<u64>,
    pub payload: Vec<u8>,
}

/// A server whose keys are read, database by database.
pub struct Source {
    pub address: Address,
    connection: Connection,
    cursor: Vec<u8>,
    /// Whether the server has PEXPIRETIME. Before Redis 7 there is only PTTL, whose result is late by the network
    /// delay.
    has_deadlines: bool,
}

impl Source {
    /// Connects. `password` is the hint on how to supply a password, for the error message.
    pub async fn connect(server: Server, password: &str) -> Result<Self, ExitError> {
        let connection = server.connect().await;
        let address = server.address;
        let mut connection = connection.map_err(|error| match error {
            Error::Reply(text) if text.starts_with("NOAUTH") => {
                failed(format!("{address} wants a password: give {password}"))
            }
            Error::Reply(text) => failed(format!("{address}: {text}")),
            error => unreachable(error),
        })?;
        // Reading all keys must not change their LRU order. Servers before Redis 7.2 lack this command.
        let _ = connection.call(&[b"CLIENT", b"NO-TOUCH", b"ON"]).await;
        let has_deadlines = match connection.call(&[&b"PEXPIRETIME"[..], b""]).await {
            Err(Error::Reply(reason)) => !reason.starts_with("ERR") && !reason.starts_with("NOPERM"),
            // Also a redirection: a node of a Redis Cluster knows the command, and does not have that key.
            _ => true,
        };
        Ok(Self { address, connection, cursor: b"0".to_vec(), has_deadlines })
    }

    async fn call(&mut self, words: &[&[u8]]) -> Result<Value, ExitError> {
        self.connection.call(words).await.map_err(|error| failed(format!("{}: {error}", self.address)))
    }

    /// The databases that have keys, and how many each has.
    pub async fn databases(&mut self) -> Result<Vec<(u64, u64)>, ExitError> {
        let databases = info::databases(&mut self.connection).await;
        let databases = databases.map_err(|error| failed(format!("{}: {error}", self.address)))?;
        Ok(databases.iter().map(|database| (database.number, database.keys)).collect())
    }

    /// The code of its function libraries. Fails if it may have some and does not list them.
    pub async fn all_libraries(&mut self) -> Result<Vec<Vec<u8>>, ExitError> {
        let error = match libraries(&mut self.connection).await {
            Ok(libraries) => return Ok(libraries),
            Err(error) => error,
        };
        let memory = info::section(&mut self.connection, "memory").await;
        match memory.map(|text| info::field::<u64>(&text, "number_of_libraries")) {
            Ok(None | Some(0)) => Ok(Vec::new()),
            _ => Err(failed(format!("{}: its functions cannot be read: {error}", self.address))),
        }
    }

    /// The code of its function libraries; none if it has no functions.
    pub async fn libraries(&mut self) -> Vec<Vec<u8>> {
        libraries(&mut self.connection).await.unwrap_or_else(|error| {
            eprintln!("if {} has functions, they are left out: {error}", self.address);
            Vec::new()
        })
    }

    /// Begins to read a database.
    pub async fn select(&mut self, database: u64) -> Result<(), ExitError> {
        self.cursor = b"0".to_vec();
        self.call(&[b"SELECT", database.to_string().as_bytes()]).await.map(drop)
    }

    /// The next items, and whether more may follow. Keys that go meanwhile are left out; one that is moved may come
    /// twice.
    pub async fn next(&mut self) -> Result<(Vec<DumpedKey>, bool), ExitError> {
        let cursor = std::mem::take(&mut self.cursor);
        let reply = self.call(&[b"SCAN", &cursor, b"COUNT", SCAN_COUNT]).await?;
        let (next, keys) = scan_page(&reply).ok_or_else(|| failed(format!("{}: SCAN has no cursor", self.address)))?;
        self.cursor = next.to_vec();
        let expiry: &[u8] = if self.has_deadlines { b"PEXPIRETIME" } else { b"PTTL" };
        let commands: Vec<[&[u8]; 2]> =
            keys.iter().flat_map(|key| [[&b"DUMP"[..], &key[..]], [expiry, &key[..]]]).collect();
        let mut replies = self.connection.pipeline(&commands).await.into_iter();
        let since_ms = if self.has_deadlines { 0 } else { clock::unix_ms() };
        let mut items = Vec::with_capacity(keys.len());
        for key in keys {
            let (Some(payload), Some(expires)) = (replies.next(), replies.next()) else { break };
            let payload = payload.map_err(|error| failed(format!("{}: {error}", self.address)))?;
            let unread = |why: String| failed(format!("{}: TTLs cannot be read: {why}", self.address));
            let expires = expires.map_err(|error| unread(error.to_string()))?;
            let expires = expires.as_i64().ok_or_else(|| unread(format!("the reply is {expires:?}")))?;
            // -2: the key is gone; 0: it is about to expire; -1: it has no TTL.
            if let Some(payload) = payload.as_bytes().filter(|_| !matches!(expires, -2 | 0)) {
                let deadline_ms = u64::try_from(expires).ok().map(|ms| since_ms + ms);
                items.push(DumpedKey { key: key.to_vec(), deadline_ms, payload: payload.to_vec() });
            }
        }
        Ok((items, self.cursor != b"0"))
    }
}

/// The code of a server's function libraries.
pub(super) async fn libraries(connection: &mut Connection) -> Result<Vec<Vec<u8>>, Error> {
    let list = match connection.call(&[b"FUNCTION", b"LIST", b"WITHCODE"]).await {
        // Before Redis 7 there are none.
        Err(Error::Reply(text)) if text.starts_with("ERR unknown command") => return Ok(Vec::new()),
        list => list?,
    };
    let code = |library: &Value| Some(library.get("library_code")?.as_bytes()?.to_vec());
    Ok(list.as_slice().unwrap_or_default().iter().filter_map(code).collect())
}
