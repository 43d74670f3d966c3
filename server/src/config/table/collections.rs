//! Up to which sizes collections count as small. Those of a partition's leader apply (decision 0012).

use crate::config::setting::Change::Shared;
use crate::config::setting::{Kind, Setting, also, count, length, setting};

pub(super) const SETTINGS: &[Setting] = &[
    also(
        "hash-max-ziplist-entries",
        count("hash-max-listpack-entries", "512", "Most fields of a hash that is held as a listpack (21845 at most)"),
    ),
    also("hash-max-ziplist-value", length("hash-max-listpack-value", "64", "Longest field or value of such a hash")),
    also(
        "list-max-ziplist-size",
        setting(
            "list-max-listpack-size",
            Kind::Integer(i32::MIN as i64, i32::MAX as i64),
            "-2",
            Shared,
            "N",
            "Most elements of a node of a list; -1 to -5: 4, 8, 16, 32 or 64 KiB instead",
        ),
    ),
    count("set-max-intset-entries", "512", "Most members of a set that is held as sorted integers (65535 at most)"),
    count("set-max-listpack-entries", "128", "Most members of a set that is held as a listpack (65535 at most)"),
    length("set-max-listpack-value", "64", "Longest member of such a set"),
    also(
        "zset-max-ziplist-entries",
        count(
            "zset-max-listpack-entries",
            "128",
            "Most members of a sorted set that is held as a listpack (32767 at most)",
        ),
    ),
    also("zset-max-ziplist-value", length("zset-max-listpack-value", "64", "Longest member of such a sorted set")),
    length("stream-node-max-bytes", "4096", "Bytes of a block of a stream; 0: as many as there may be"),
    count("stream-node-max-entries", "100", "Entries of a block of a stream; 0: as many as its bytes allow"),
    length("hll-sparse-max-bytes", "3000", "Longest HyperLogLog that is kept sparse"),
];
