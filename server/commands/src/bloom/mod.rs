//! The BF commands: <https://redis.io/docs/latest/develop/data-types/probabilistic/bloom-filter/>

mod add;
mod dump;
mod read;
#[cfg(test)]
mod tests;

use crate::hyperloglog::element::murmur_hash_64a;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Family, KeyAccess};
use larder_keyspace::collections::bloom::ItemHash;
use larder_protocol::{Flags, KeySpec};

/// The family's commands. Ids 576 to 607 are reserved for them.
pub static COMMANDS: &[&CommandSpec] = &[
    &add::ADD,
    &read::CARD,
    &read::DEBUG,
    &read::EXISTS,
    &read::INFO,
    &add::INSERT,
    &dump::LOADCHUNK,
    &add::MADD,
    &read::MEXISTS,
    &add::RESERVE,
    &dump::SCANDUMP,
];

const READ: CommandSpec = CommandSpec {
    level: FeatureLevel::JSON_AND_BLOOM,
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    family: Family::Bloom,
    since: "8.0.0",
    ..CommandSpec::BASE
};

/// The events have Valkey's names, since Redis has none.
const WRITE: CommandSpec = CommandSpec {
    flags: Flags::WRITE.union(Flags::DENYOOM),
    access: &[KeyAccess::CHANGE],
    event: Event::Named("bloom.add"),
    ..READ
};

const NOT_FOUND: CommandError = CommandError::text("ERR not found");

/// Redis's hashes, without which its filters could not be imported.
fn hash(item: &[u8]) -> ItemHash {
    let first = murmur_hash_64a(item, 0xc6a4_a793_5bd1_e995);
    ItemHash(first, murmur_hash_64a(item, first))
}
