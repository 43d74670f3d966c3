//! The keys of common libraries under their default prefixes, for `maxmemory-protect`.
//!
//! A preset must not match an application's cache keys, which would fill the memory for good. So it leaves out names
//! that are too general. `cluster-tests/compat/queues` compares the queues' presets with what the libraries write.

/// Each preset's name and patterns, in the syntax of the setting: a key, or a prefix and `*`; `\xHH` is a byte.
pub const PRESETS: &[(&str, &[&str])] = &[
    ("@rq", &["rq:*"]),
    ("@bullmq", &["bull:*"]),
    (
        "@celery",
        &[
            // The default queue, and its lists for priorities.
            "celery",
            r"celery\x06\x16*",
            "_kombu.binding*",
            "unacked",
            "unacked_index",
            "unacked_mutex",
            // The progress of chords.
            "celery-taskset-meta-*",
            // The schedule of RedBeat.
            "redbeat:*",
        ],
    ),
    (
        "@sidekiq",
        &[
            "queue:*",
            "queues",
            "schedule",
            "retry",
            "dead",
            "processes",
            "stat:processed",
            "stat:processed:*",
            "stat:failed",
            "stat:failed:*",
        ],
    ),
    ("@dramatiq", &["dramatiq:*"]),
    ("@arq", &["arq:*"]),
    (
        "@langgraph",
        &[
            "checkpoint:*",
            "checkpoint_blob:*",
            "checkpoint_latest:*",
            "checkpoint_write:*",
            "write_keys_zset:*",
            "write_registry:*",
            // `store:*` is common in caches. The ids are ULIDs, which begin with 01 until 2039, and then with 02.
            "store:01*",
            "store:02*",
            "store_vectors:*",
        ],
    ),
];

#[cfg(test)]
mod tests {
    use super::PRESETS;

    #[test]
    fn the_manual_prints_the_presets() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/operating/protected-keys.md");
        let page = std::fs::read_to_string(path).unwrap();
        let printed: Vec<&str> = page.lines().filter(|line| line.starts_with("| `@")).collect();
        let rows = PRESETS.iter().map(|(name, patterns)| format!("| `{name}` | `{}` |", patterns.join("` `")));
        assert_eq!(printed, rows.collect::<Vec<_>>());
    }
}
