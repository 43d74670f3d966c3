//! What clients may do, and for how long.

use crate::config::live::Live;
use crate::config::setting::Change::{Runtime, Shared, SharedAtStart};
use crate::config::setting::{Kind, Setting, also, setting};
use crate::config::value;
use std::sync::atomic::Ordering;

pub(super) const SETTINGS: &[Setting] = &[
    setting(
        "databases",
        Kind::Integer(1, u16::MAX as i64),
        "16",
        SharedAtStart,
        "N",
        "Databases that SELECT chooses among",
    ),
    Setting {
        check: Some(check_clients),
        ..setting("maxclients", Kind::Integer(1, 1_000_000), "10000", Runtime, "N", "Most connections of clients")
    },
    also(
        "lua-time-limit",
        setting(
            "busy-reply-threshold",
            Kind::Integer(0, i64::MAX),
            "5000",
            Shared,
            "MILLISECONDS",
            "How long others wait for a script before they get the error BUSY; 0: for as long as it takes",
        ),
    ),
    setting(
        "timeout",
        Kind::Integer(0, i32::MAX as i64),
        "0",
        Shared,
        "SECONDS",
        "Close connections idle for so long; 0 never",
    ),
    setting(
        "tcp-keepalive",
        Kind::Integer(0, i32::MAX as i64),
        "300",
        Runtime,
        "SECONDS",
        "Probe idle connections so often; 0 never",
    ),
    setting(
        "proto-max-bulk-len",
        Kind::Bytes(1024 * 1024, 512 * 1024 * 1024),
        "536870912",
        Shared,
        "BYTES",
        "Longest argument that a client may send, and longest string that APPEND and its kin make",
    ),
    Setting {
        merge: Some(merge_limits),
        ..setting(
            "client-output-buffer-limit",
            Kind::OutputLimits,
            "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
            Shared,
            "LIMITS",
            "Redis's CLASS HARD SOFT SECONDS: close a client for which HARD bytes of replies wait, or SOFT bytes for SECONDS",
        )
    },
    setting(
        "tracking-table-max-keys",
        Kind::Integer(0, i64::MAX),
        "1000000",
        Shared,
        "N",
        "Most keys that are remembered for clients that keep what they have read (CLIENT TRACKING); 0: any number",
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
