//! Key events, logs of commands, and the log.

use crate::config::setting::Change::{Runtime, Shared, Start};
use crate::config::setting::{Kind, Setting, also, count, setting};

pub(super) const SETTINGS: &[Setting] = &[
    setting(
        "notify-keyspace-events",
        Kind::KeyEvents,
        "",
        Shared,
        "CLASSES",
        "Redis's letters for the key events that clients can subscribe to: KEA is most of them, none no event",
    ),
    setting(
        "notify-keyspace-stream",
        Kind::Text,
        "",
        Shared,
        "KEY",
        "A stream that keeps the chosen key events, in the database of each key",
    ),
    setting(
        "notify-keyspace-stream-max-len",
        Kind::Integer(1, i64::MAX),
        "10000",
        Shared,
        "N",
        "About how many events that stream keeps",
    ),
    also(
        "commandlog-execution-slower-than",
        setting(
            "slowlog-log-slower-than",
            Kind::Integer(-1, i64::MAX),
            "10000",
            Shared,
            "MICROSECONDS",
            "How long a command may run before it enters the slow log; 0: all enter it, -1: none",
        ),
    ),
    also("commandlog-slow-execution-max-len", count("slowlog-max-len", "128", "Most entries of the slow log")),
    setting(
        "commandlog-request-larger-than",
        Kind::BytesOrNever,
        "1048576",
        Shared,
        "BYTES",
        "How long a command may be before COMMANDLOG remembers it; -1: none is remembered",
    ),
    count("commandlog-large-request-max-len", "128", "Most entries of that log"),
    setting(
        "commandlog-reply-larger-than",
        Kind::BytesOrNever,
        "1048576",
        Shared,
        "BYTES",
        "How long a reply may be before COMMANDLOG remembers its command; -1: none is remembered",
    ),
    count("commandlog-large-reply-max-len", "128", "Most entries of that log"),
    setting(
        "latency-monitor-threshold",
        Kind::Integer(0, i64::MAX),
        "0",
        Shared,
        "MILLISECONDS",
        "How long a command may run before LATENCY remembers it; 0: none is remembered",
    ),
    setting(
        "key-prefix-delimiter",
        Kind::Text,
        ":",
        Shared,
        "TEXT",
        "What ends the prefix of a key in statistics; \"\": keys have no prefixes",
    ),
    setting(
        "loglevel",
        Kind::OneOf(&["debug", "verbose", "notice", "warning", "nothing"]),
        "notice",
        Runtime,
        "LEVEL",
        "debug, verbose, notice, warning or nothing",
    ),
    setting("log-format", Kind::OneOf(&["text", "json"]), "text", Start, "FORMAT", "text or json"),
];
