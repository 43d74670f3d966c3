//! Memory limits and eviction.

use super::POLICIES;
use crate::memory_share;
use crate::setting::Change::{Runtime, Shared};
use crate::setting::{Kind, Setting, setting, with_later_words};

pub(super) const SETTINGS: &[Setting] = &[
    Setting {
        check: Some(memory_share::check),
        ..setting(
            "maxmemory",
            Kind::BytesOrShare,
            "0",
            Runtime,
            "BYTES|N%",
            "Memory limit, with Redis's units (100mb, 2gb), or as a percentage of the container's memory limit or else the \
         machine's memory; 0: no limit [default: writes are refused near a container's memory limit]",
        )
    },
    with_later_words(setting(
        "maxmemory-policy",
        Kind::OneOf(POLICIES),
        "",
        Shared,
        "POLICY",
        "Eviction policy: cache-lru (the least recently used key, except job queues and collections without a TTL), \
         noeviction, allkeys-auto (most hits), volatile-ttl, or allkeys- (all keys) or volatile- (keys with a TTL) \
         followed by lru (least recently used), lrm (least recently modified), lfu (least frequently used), gdsf \
         (least used for its size) or random [default: cache-lru if a node has a maxmemory]",
    )),
    with_later_words(setting(
        "maxmemory-protect",
        Kind::KeyPatterns,
        "",
        Shared,
        "PATTERN ...",
        "Keys that are never evicted: names, prefixes followed by *, and presets; @queues covers RQ, BullMQ, Celery, \
         Sidekiq, Dramatiq and arq",
    )),
    setting(
        "compression",
        Kind::OneOf(&["auto", "no", "always"]),
        "auto",
        Runtime,
        "WHEN",
        "When to compress cold strings and small hashes in memory; auto: from 75 % of maxmemory or of a quota on",
    ),
    with_later_words(setting(
        "maxmemory-databases",
        Kind::DatabaseLimits,
        "",
        Shared,
        "DATABASE BYTES POLICY ...",
        "Per-database quotas: for each database its number, its memory limit (0: none) and its eviction policy",
    )),
    setting(
        "lfu-log-factor",
        Kind::Integer(0, 1_000_000),
        "10",
        Shared,
        "N",
        "Logarithmic factor of the LFU counter: the larger, the more accesses saturate it",
    ),
    setting(
        "lfu-decay-time",
        Kind::Integer(0, 1_000_000),
        "1",
        Shared,
        "MINUTES",
        "Idle minutes after which a key's LFU counter falls by one; 0: never",
    ),
    setting(
        "maxmemory-clients",
        Kind::BytesOrPercent,
        "5%",
        Runtime,
        "BYTES|N%",
        "Limit on the pending replies of all clients together, in bytes or as a percentage of maxmemory (without \
         maxmemory: half of the machine's memory); 0: no limit",
    ),
];
