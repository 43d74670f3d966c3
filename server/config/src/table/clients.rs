//! Client limits and timeouts.

use crate::later_words;
use crate::live::{Live, PipelineOrder};
use crate::setting::Change::{Runtime, Shared, SharedAtStart, Start};
use crate::setting::{Kind, Setting, also, setting};
use crate::value;
use std::sync::atomic::Ordering;

pub(super) const SETTINGS: &[Setting] = &[
    setting("databases", Kind::Integer(1, u16::MAX as i64), "16", SharedAtStart, "N", "Number of databases for SELECT"),
    setting(
        "threads",
        Kind::Integer(0, 1024),
        "0",
        Start,
        "N",
        "Threads that serve clients and replicate; 0: one for each CPU, within the CPU quota of the container",
    ),
    Setting {
        check: Some(check_clients),
        ..setting("maxclients", Kind::Integer(1, 1_000_000), "10000", Runtime, "N", "Maximum number of clients")
    },
    setting(
        "cache-max-waiters",
        Kind::Integer(0, 1_000_000),
        "10000",
        Runtime,
        "N",
        "Maximum number of clients that wait in CACHE.GET",
    ),
    also(
        "lua-time-limit",
        setting(
            "busy-reply-threshold",
            Kind::Integer(0, i64::MAX),
            "5000",
            Shared,
            "MILLISECONDS",
            "Milliseconds that a script may run before other clients get the error BUSY; 0: no limit",
        ),
    ),
    Setting {
        check: Some(later_words::check_order),
        ..setting(
            "pipeline-order",
            Kind::OneOf(PipelineOrder::NAMES),
            "",
            Shared,
            "ORDER",
            "Which pipelined commands on different keys keep their order. connection: all, except on the cluster port; \
             strict: all; queues: writes to lists, streams, sets and sorted sets follow earlier writes; per-key: none \
             [default: connection]",
        )
    },
    setting(
        "timeout",
        Kind::Integer(0, i32::MAX as i64),
        "0",
        Shared,
        "SECONDS",
        "Close connections that are idle for this many seconds; 0: never",
    ),
    setting(
        "tcp-keepalive",
        Kind::Integer(0, i32::MAX as i64),
        "300",
        Runtime,
        "SECONDS",
        "Idle seconds before TCP keepalive probes start; 0: no probes",
    ),
    setting(
        "proto-max-bulk-len",
        Kind::Bytes(1024 * 1024, 512 * 1024 * 1024),
        "536870912",
        Shared,
        "BYTES",
        "Maximum size of an argument, and of a string built by APPEND and similar commands",
    ),
    setting(
        "client-query-buffer-limit",
        Kind::Bytes(1024 * 1024, i64::MAX as u64),
        "1073741824",
        Shared,
        "BYTES",
        "Maximum size of a command (1 GiB at most); a client that sends a longer one is disconnected",
    ),
    Setting {
        merge: Some(merge_limits),
        ..setting(
            "client-output-buffer-limit",
            Kind::OutputLimits,
            "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
            Shared,
            "LIMITS",
            "CLASS HARD SOFT SECONDS as in Redis: disconnect a client with HARD bytes of pending replies, or SOFT \
             bytes for SECONDS",
        )
    },
    setting(
        "tracking-table-max-keys",
        Kind::Integer(0, i64::MAX),
        "1000000",
        Shared,
        "N",
        "Maximum number of keys tracked for client-side caching (CLIENT TRACKING); 0: no limit",
    ),
    setting(
        "search-error-texts",
        Kind::OneOf(&["combined", "redis-stack"]),
        "combined",
        Shared,
        "COMBINED|REDIS-STACK",
        "Error for a missing search index. combined: contains the phrases that most libraries look for. redis-stack: \
         exactly the text of Redis Stack, for libraries that compare all of it, such as Redis OM for Node",
    ),
];

/// Refuses more clients than the system allows.
fn check_clients(live: &Live, wanted: &str) -> Result<(), String> {
    let possible = live.clients_possible.load(Ordering::Relaxed);
    match wanted.parse() {
        Ok(wanted) if possible > 0 && possible < wanted => {
            Err(format!("the limit of open files (ulimit -n) allows at most {possible}"))
        }
        _ => Ok(()),
    }
}

/// Classes of clients that are not named keep their limits.
fn merge_limits(old: &str, new: &str) -> String {
    let (Ok(mut limits), Ok(given)) = (value::output_limits(old), value::output_limits(new)) else {
        return new.to_string();
    };
    limits.iter_mut().zip(given).for_each(|(limit, given)| *limit = given.or(*limit));
    value::format_output_limits(&limits)
}
