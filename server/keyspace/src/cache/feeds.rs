//! Change feeds, such as `larder follow`. While one of a database's feeds lags too far, its tagged items are hidden.

use larder_base::byte_reader::ByteReader;
use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;
use larder_base::varint::{put_bytes, put_number};
use std::collections::BTreeMap;

/// The most feeds of a database.
pub const FEEDS_MAX: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Feed {
    /// All changes before this time are invalidated.
    pub position: UnixMs,
    pub lag_max_ms: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Feeds(pub(super) BTreeMap<(DatabaseNo, Vec<u8>), Feed>);

impl Feeds {
    pub(super) fn of(&self, database: DatabaseNo) -> impl Iterator<Item = (&(DatabaseNo, Vec<u8>), &Feed)> {
        self.0.range((database, Vec::new())..).take_while(move |((own, _), _)| *own == database)
    }

    /// The time from which a database's tagged items are hidden.
    pub fn deadline(&self, database: DatabaseNo) -> UnixMs {
        let deadlines = self.of(database).map(|(_, feed)| feed.position.saturating_add(feed.lag_max_ms).max(1));
        deadlines.min().unwrap_or(UnixMs::MAX)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_number(out, self.0.len() as u64);
        for ((database, name), feed) in &self.0 {
            put_number(out, database.0.into());
            put_bytes(out, name);
            put_number(out, feed.position);
            put_number(out, feed.lag_max_ms);
        }
    }

    pub(super) fn read(reader: &mut ByteReader<'_>) -> Option<Self> {
        let feed = |it: &mut ByteReader<'_>| {
            let name = (super::leases::read_database(it)?, it.bytes()?.to_vec());
            Some((name, Feed { position: it.varint()?, lag_max_ms: it.varint()? }))
        };
        reader.list(feed).map(Self)
    }
}
