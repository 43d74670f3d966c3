//! Memory limits and eviction.

use super::POLICIES;
use crate::config::setting::Change::{Runtime, Shared};
use crate::config::setting::{Kind, Setting, setting};

pub(super) const SETTINGS: &[Setting] = &[
    setting(
        "maxmemory",
        Kind::Bytes(0, i64::MAX as u64),
        "0",
        Runtime,
        "BYTES",
        "Memory limit, with Redis's units (100mb, 2gb); 0 is none",
    ),
    setting(
        "maxmemory-policy",
        Kind::OneOf(POLICIES),
        "",
        Shared,
        "POLICY",
        "What is evicted at the limit: noeviction, volatile-ttl, or of all keys (allkeys-) or those with a TTL (volatile-) \
         the least recently used (lru), least frequently used (lfu), least used by size (gdsf), any (random) [default: \
         allkeys-lru if a node has a maxmemory]",
    ),
    setting(
        "maxmemory-databases",
        Kind::DatabaseLimits,
        "",
        Shared,
        "DATABASE BYTES POLICY ...",
        "Limits and policies of single databases: for each its number, the memory that it may take (0: no limit of its own), and \
         what is evicted from it",
    ),
    setting(
        "lfu-log-factor",
        Kind::Integer(0, 1_000_000),
        "10",
        Shared,
        "N",
        "The larger, the more uses saturate an item's counter under lfu",
    ),
    setting(
        "lfu-decay-time",
        Kind::Integer(0, 1_000_000),
        "1",
        Shared,
        "MINUTES",
        "Idle time after which an item's counter under lfu falls by one; 0: never",
    ),
    setting(
        "maxmemory-clients",
        Kind::BytesOrPercent,
        "5%",
        Runtime,
        "BYTES|N%",
        "Replies that may wait for all clients together, in bytes or as a part of maxmemory (without one: half of the \
         machine's memory); 0: any number",
    ),
];
