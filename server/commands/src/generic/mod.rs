//! Commands for keys of any type, and for the keyspace as a whole.

use larder_engine::CommandSpec;

pub mod bless;
pub mod cluster_scan;
pub mod copy;
pub mod dbsize;
pub mod del;
pub mod dump;
pub mod exists;
pub mod expire;
pub mod flush;
pub mod keys;
pub mod memory_usage;
pub mod migrate;
pub mod migrated;
mod module_payload;
pub mod move_;
pub mod object;
mod payload;
mod payload_compare;
mod payload_hashes;
#[cfg(test)]
mod payload_tests;
pub mod persist;
pub mod randomkey;
pub mod rename;
pub mod restore;
pub mod scan;
pub mod scan_cursor;
pub mod sort;
mod stream_payload;
pub mod swapdb;
pub mod touch;
pub mod ttl;
pub mod type_;
pub mod wait;

pub use memory_usage::MEMORY_USAGE;
pub use payload_compare::{CanonicalValue, hyperloglog_registers};

/// The family's commands, and those of Redis's `server` group that work on data. Ids 64 to 127 are reserved for them.
pub static COMMANDS: &[&CommandSpec] = &[
    &bless::BLESS,
    &cluster_scan::CLUSTERSCAN,
    &copy::COPY,
    &dbsize::DBSIZE,
    &del::DEL,
    &dump::DUMP,
    &exists::EXISTS,
    &expire::EXPIRE,
    &expire::EXPIREAT,
    &ttl::EXPIRETIME,
    &flush::FLUSHALL,
    &flush::FLUSHDB,
    &keys::KEYS,
    &migrate::MIGRATE,
    &move_::MOVE,
    &object::OBJECT,
    &persist::PERSIST,
    &expire::PEXPIRE,
    &expire::PEXPIREAT,
    &ttl::PEXPIRETIME,
    &ttl::PTTL,
    &randomkey::RANDOMKEY,
    &rename::RENAME,
    &rename::RENAMENX,
    &restore::RESTORE,
    &restore::RESTORE_ASKING,
    &scan::SCAN,
    &sort::SORT,
    &sort::SORT_RO,
    &swapdb::SWAPDB,
    &touch::TOUCH,
    &ttl::TTL,
    &type_::TYPE,
    &del::UNLINK,
    &wait::WAIT,
    &wait::WAITAOF,
];
