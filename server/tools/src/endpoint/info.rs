//! Parses a server's INFO output.

use super::markers::{LEASE_KEY, MARKER_KEY};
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

/// The same without a mirror's own keys, which no import copies. They are found only while database 0 is selected.
pub async fn databases_without_markers(connection: &mut Connection) -> Result<Vec<Database>, Error> {
    let mut all = databases(connection).await?;
    if let Some(first) = all.first_mut().filter(|first| first.number == 0) {
        let markers: u64 = connection.query(("EXISTS", MARKER_KEY, LEASE_KEY)).await.unwrap_or(0);
        first.keys = first.keys.saturating_sub(markers);
    }
    Ok(all)
}
