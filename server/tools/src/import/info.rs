//! Parses a server's INFO output.

use larder_client::{Connection, Error};
use std::str::FromStr;

/// A database of a server.
#[derive(Debug, Clone, Copy, Default)]
pub struct Database {
    pub number: u64,
    pub keys: u64,
    /// How many of them expire: one server may still count what another has removed.
    pub expiring: u64,
}

/// The text of a section.
pub async fn section(connection: &mut Connection, name: &str) -> Result<String, Error> {
    let reply = connection.call(&[b"INFO", name.as_bytes()]).await?;
    Ok(reply.as_bytes().map(|text| String::from_utf8_lossy(text).into_owned()).unwrap_or_default())
}

/// The value of a field in such a text.
pub fn field<T: FromStr>(section: &str, name: &str) -> Option<T> {
    section.lines().find_map(|line| line.trim().strip_prefix(name)?.strip_prefix(':')?.parse().ok())
}

/// The databases that have keys.
pub async fn databases(connection: &mut Connection) -> Result<Vec<Database>, Error> {
    let line = |line: &str| {
        let (name, stats) = line.trim().strip_prefix("db")?.split_once(":keys=")?;
        let mut stats = stats.split(',');
        let keys = stats.next()?.parse().ok()?;
        let expiring = stats.find_map(|stat| stat.strip_prefix("expires=")?.parse().ok());
        Some(Database { number: name.parse().ok()?, keys, expiring: expiring.unwrap_or(0) })
    };
    Ok(section(connection, "keyspace").await?.lines().filter_map(line).collect())
}
