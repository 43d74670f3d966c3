//! Size limits of the compact encodings of collections. The values of a partition's leader apply (decision 0012).

use crate::setting::Change::Shared;
use crate::setting::{Kind, Setting, also, count, length, setting};

pub(super) const SETTINGS: &[Setting] = &[
    also(
        "hash-max-ziplist-entries",
        count("hash-max-listpack-entries", "512", "Maximum fields of a listpack-encoded hash (21845 at most)"),
    ),
    also(
        "hash-max-ziplist-value",
        length("hash-max-listpack-value", "64", "Maximum field or value size in a listpack-encoded hash"),
    ),
    also(
        "list-max-ziplist-size",
        setting(
            "list-max-listpack-size",
            Kind::Integer(i32::MIN as i64, i32::MAX as i64),
            "-2",
            Shared,
            "N",
            "Maximum elements per list node; -1 to -5: 4, 8, 16, 32 or 64 KiB instead",
        ),
    ),
    count("set-max-intset-entries", "512", "Maximum members of an intset-encoded set (65535 at most)"),
    count("set-max-listpack-entries", "128", "Maximum members of a listpack-encoded set (65535 at most)"),
    length("set-max-listpack-value", "64", "Maximum member size in a listpack-encoded set"),
    also(
        "zset-max-ziplist-entries",
        count("zset-max-listpack-entries", "128", "Maximum members of a listpack-encoded sorted set (32767 at most)"),
    ),
    also(
        "zset-max-ziplist-value",
        length("zset-max-listpack-value", "64", "Maximum member size in a listpack-encoded sorted set"),
    ),
    length("stream-node-max-bytes", "4096", "Maximum size of a stream node; 0: the largest possible"),
    count("stream-node-max-entries", "100", "Maximum entries per stream node; 0: limited by size only"),
    length("hll-sparse-max-bytes", "3000", "Maximum size of a sparse HyperLogLog"),
];
