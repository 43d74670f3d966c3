//! Parses a server's INFO output.

use larder_client::{Connection, Error};
use std::str::FromStr;

/// A database that has keys, at one of an endpoint's primaries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Database {
    pub shard: usize,
    pub number: u16,
    pub keys: u64,
    /// Number of keys with a TTL. One server may still count expired keys that another has removed.
    pub expiring: u64,
}

/// The text of a section.
pub async fn section(connection: &mut Connection, name: &str) -> Result<String, Error> {
    let reply = connection.call(&[b"INFO", name.as_bytes()]).await?;
    Ok(reply.as_bytes().map(|text| String::from_utf8_lossy(text).into_owned()).unwrap_or_default())
}

/// The value of a field in INFO output.
pub fn field<T: FromStr>(section: &str, name: &str) -> Option<T> {
    section.lines().find_map(|line| line.trim().strip_prefix(name)?.strip_prefix(':')?.parse().ok())
}

/// The databases listed in INFO output; `None` if it has no keyspace section.
pub fn databases(text: &str) -> Option<Vec<Database>> {
    let line = |line: &str| {
        let (name, stats) = line.trim().strip_prefix("db")?.split_once(":keys=")?;
        let mut stats = stats.split(',');
        let keys = stats.next()?.parse().ok()?;
        let expiring = stats.find_map(|stat| stat.strip_prefix("expires=")?.parse().ok());
        Some(Database { shard: 0, number: name.parse().ok()?, keys, expiring: expiring.unwrap_or(0) })
    };
    let listed: Vec<Database> = text.lines().filter_map(line).collect();
    (!listed.is_empty() || text.contains("# Keyspace")).then_some(listed)
}

/// Whether the replication section is that of a Larder node in which an import or REPLICAOF is the only writer.
pub fn is_following(replication: &str) -> bool {
    field(replication, "following") == Some(1u8)
}
