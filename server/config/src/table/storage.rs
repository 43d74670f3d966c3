//! Persistence: the data directory, checkpoints and the write-ahead log.

use crate::setting::Change::{Restart, Runtime, Shared, Start};
use crate::setting::{Kind, Setting, also, setting};

pub(super) const SETTINGS: &[Setting] = &[
    also(
        "dir",
        setting(
            "data-dir",
            Kind::Text,
            "",
            Start,
            "DIRECTORY",
            "Data directory: holds the node's identity, the metadata log, and the data (checkpoint and write-ahead \
             log) [default: ./larder-data-PORT]",
        ),
    ),
    setting(
        "save",
        Kind::SavePoints,
        "3600 1 300 100 60 10000",
        Runtime,
        "\"SECONDS CHANGES ...\"",
        "Write a checkpoint after SECONDS if there were at least CHANGES changes, and at shutdown; \"\": never",
    ),
    setting(
        "stop-writes-on-bgsave-error",
        Kind::YesNo,
        "no",
        Shared,
        "yes|no",
        "Refuse writes with MISCONF while most replicas of their partition have save points and fail to write a \
         checkpoint",
    ),
    setting(
        "appendonly",
        Kind::YesNo,
        "no",
        Restart,
        "yes|no",
        "Append writes to the write-ahead log before acknowledging them, so that they survive a crash of all nodes",
    ),
    setting(
        "appendfsync",
        Kind::OneOf(&["everysec", "always", "no"]),
        "everysec",
        Runtime,
        "always|everysec|no",
        "When the write-ahead log is synced to disk: before each reply (always), each second (everysec), or by the \
         operating system (no)",
    ),
    setting(
        "auto-aof-rewrite-percentage",
        Kind::Integer(0, i32::MAX as i64),
        "100",
        Runtime,
        "PERCENT",
        "Write a checkpoint when the write-ahead log exceeds this percentage of the last checkpoint's size; 0: \
         disabled",
    ),
    setting(
        "auto-aof-rewrite-min-size",
        Kind::Bytes(0, i64::MAX as u64),
        "67108864",
        Runtime,
        "BYTES",
        "Minimum size of the write-ahead log before its growth triggers a checkpoint",
    ),
    setting("dbfilename", Kind::Text, "dump.rdb", Start, "NAME", "RDB file of Redis that a first start loads"),
    setting(
        "appenddirname",
        Kind::Text,
        "appendonlydir",
        Start,
        "NAME",
        "Directory with the AOF of Redis that a first start loads with appendonly yes",
    ),
    setting(
        "appendfilename",
        Kind::Text,
        "appendonly.aof",
        Start,
        "NAME",
        "Name of that AOF; before Redis 7, of its only file",
    ),
];
