//! Settings of Redis that Larder does not need. Start scripts, configuration tools and clients set and read them
//! without knowing what server they talk to.
//!
//! A setting that makes no observable difference is accepted: its value is validated as in Redis and stored, but has no
//! effect. A setting that would promise a feature that Larder lacks accepts only its fixed value; any other is refused
//! with the reason.

use super::setting::{Change, Kind, NO_EFFECT, Setting, also, line, row, secret};
use Kind::{Bytes, Capped, Integer, OneOf, Text, YesNo};

const INT: i64 = i32::MAX as i64;
const LONG: i64 = i64::MAX;
const MEMORY: Kind = Bytes(0, i64::MAX as u64);
const PORT: Kind = Integer(0, 65_535);

/// Accepts any value that Redis accepts, and has no effect.
const fn ignored(name: &'static str, kind: Kind, default: &'static str) -> Setting {
    row(name, kind, default, Change::Runtime, NO_EFFECT)
}

/// Like [`ignored`], for a setting that Redis accepts only at startup.
const fn ignored_at_start(name: &'static str, kind: Kind, default: &'static str) -> Setting {
    row(name, kind, default, Change::Start, NO_EFFECT)
}

/// A setting with a fixed value; `why` is the reason.
const fn fact(name: &'static str, kind: Kind, default: &'static str, why: &'static str) -> Setting {
    row(name, kind, default, Change::Fact, why)
}

const NO_TLS: &str = "not supported; configure TLS with tls-cert-file, tls-key-file and tls-ca-cert-file";
const ADVERTISED: &str = "set the advertised addresses with advertise-client and advertise-cluster at startup";
const TAKES_OVER: &str = "failover to another replica is always automatic, and takes seconds";
const NO_PRIMARY: &str = "nodes replicate each other once they have joined a cluster (join). To migrate from a \
    running server, send the command REPLICAOF, or use larder import --follow";
const READ_ONLY: &str = "With no, REPLICAOF fails: a cluster that follows another server always refuses writes";
const STALE_DATA: &str = "With no, REPLICAOF fails: a cluster that follows another server always serves reads";
const STANDARD_ERROR: &str = "logs go to standard error";
const FOREGROUND: &str = "the process stays in the foreground; it notifies systemd without this setting";
const NO_SOCKET: &str = "connections use plain TCP or a Unix socket";
const LOCKED: &str = "there is no such command";
const NO_HISTORY: &str = "the write-ahead log cannot restore an earlier point in time; use larder backup";
const PER_STREAM: &str = "set it for each stream with XCFGSET";
const ANY_CORE: &str = "threads are not pinned to CPUs";

/// All of them, by subject.
pub(super) const SETTINGS: &[Setting] = &[
    // Redis's background maintenance.
    ignored("hz", Capped(0, INT, 1, 500), "10"),
    ignored("dynamic-hz", YesNo, "yes"),
    ignored("activerehashing", YesNo, "yes"),
    ignored("active-expire-effort", Integer(1, 10), "1"),
    ignored("maxmemory-samples", Integer(1, INT), "5"),
    ignored("maxmemory-eviction-tenacity", Integer(0, 100), "10"),
    ignored("lazyfree-lazy-eviction", YesNo, "no"),
    ignored("lazyfree-lazy-expire", YesNo, "no"),
    ignored("lazyfree-lazy-server-del", YesNo, "no"),
    ignored("lazyfree-lazy-user-del", YesNo, "no"),
    ignored("lazyfree-lazy-user-flush", YesNo, "no"),
    ignored("activedefrag", YesNo, "no"),
    ignored("active-defrag-cycle-min", Integer(1, 99), "1"),
    ignored("active-defrag-cycle-max", Integer(1, 99), "25"),
    ignored("active-defrag-ignore-bytes", Bytes(1, i64::MAX as u64), "104857600"),
    ignored("active-defrag-max-scan-fields", Integer(1, LONG), "1000"),
    ignored("active-defrag-threshold-lower", Integer(0, 1000), "10"),
    ignored("active-defrag-threshold-upper", Integer(0, 1000), "100"),
    ignored("jemalloc-bg-thread", YesNo, "yes"),
    ignored_at_start("disable-thp", YesNo, "yes"),
    ignored_at_start("io-threads", Integer(1, 128), "1"),
    ignored_at_start("io-threads-do-reads", YesNo, "no"),
    also("server-cpulist", fact("server_cpulist", Text, "", ANY_CORE)),
    also("bio-cpulist", fact("bio_cpulist", Text, "", ANY_CORE)),
    also("aof-rewrite-cpulist", fact("aof_rewrite_cpulist", Text, "", ANY_CORE)),
    also("bgsave-cpulist", fact("bgsave_cpulist", Text, "", ANY_CORE)),
    ignored("active-defrag-cycle-us", Integer(0, 100_000), "500"),
    ignored("lookahead", Integer(1, INT), "16"),
    ignored_at_start("prefetch-batch-max-size", Integer(0, 128), "16"),
    ignored("key-memory-histograms", YesNo, "no"),
    ignored_at_start("hash-seed", Text, ""),
    // Types and options of later versions.
    ignored("array-slice-size", Integer(256, 65_536), "4096"),
    ignored("array-sparse-kmax", Integer(0, 256), "10"),
    ignored("array-sparse-kmin", Integer(0, 256), "5"),
    fact("stream-idmp-duration", Integer(1, 86_400), "100", PER_STREAM),
    fact("stream-idmp-maxsize", Integer(1, 10_000), "100", PER_STREAM),
    ignored("vset-force-single-threaded-execution", YesNo, "no"),
    ignored("extended-redis-compatibility", YesNo, "no"),
    ignored_at_start("list-max-ziplist-entries", Integer(0, LONG), "512"),
    ignored_at_start("list-max-ziplist-value", Integer(0, LONG), "64"),
    ignored_at_start("lua-replicate-commands", YesNo, "yes"),
    ignored("list-compress-depth", Integer(0, INT), "0"),
    // Persistence.
    ignored("rdbcompression", YesNo, "yes"),
    ignored_at_start("rdbchecksum", YesNo, "yes"),
    ignored("rdb-del-sync-files", YesNo, "no"),
    ignored("rdb-save-incremental-fsync", YesNo, "yes"),
    ignored("sanitize-dump-payload", OneOf(&["no", "yes", "clients"]), "no"),
    ignored("no-appendfsync-on-rewrite", YesNo, "no"),
    fact("aof-disable-auto-gc", YesNo, "no", NO_HISTORY),
    fact(
        "aof-load-truncated",
        YesNo,
        "yes",
        "a node starts with the intact part of a truncated write-ahead log, and larder status reports a loss",
    ),
    ignored("aof-load-corrupt-tail-max-size", Integer(0, LONG), "0"),
    ignored("rdb-version-check", OneOf(&["strict", "relaxed"]), "strict"),
    ignored("aof-rewrite-incremental-fsync", YesNo, "yes"),
    fact("aof-timestamp-enabled", YesNo, "no", NO_HISTORY),
    ignored("aof-use-rdb-preamble", YesNo, "yes"),
    // Replication of one server to others.
    also("slaveof", line(fact("replicaof", Text, "", NO_PRIMARY))),
    also(
        "primaryauth",
        secret(row("masterauth", Text, "", Change::Runtime, "Password for the server that REPLICAOF names")),
    ),
    also("primaryuser", row("masteruser", Text, "", Change::Runtime, "User for the server that REPLICAOF names")),
    fact("import-mode", YesNo, "no", "larder import and REPLICAOF do not need it"),
    ignored("dual-channel-replication-enabled", YesNo, "no"),
    also("slave-announce-ip", ignored("replica-announce-ip", Text, "")),
    also("slave-announce-port", ignored("replica-announce-port", PORT, "0")),
    ignored("replica-announced", YesNo, "yes"),
    ignored("replica-ignore-disk-write-errors", YesNo, "no"),
    also("slave-ignore-maxmemory", ignored("replica-ignore-maxmemory", YesNo, "yes")),
    also("slave-lazy-flush", ignored("replica-lazy-flush", YesNo, "no")),
    also("slave-priority", ignored("replica-priority", Integer(0, INT), "100")),
    also("slave-read-only", row("replica-read-only", YesNo, "yes", Change::Runtime, READ_ONLY)),
    also("slave-serve-stale-data", row("replica-serve-stale-data", YesNo, "yes", Change::Runtime, STALE_DATA)),
    ignored("repl-backlog-size", Bytes(1, i64::MAX as u64), "1048576"),
    ignored("repl-backlog-ttl", Integer(0, LONG), "3600"),
    ignored("repl-disable-tcp-nodelay", YesNo, "no"),
    ignored("repl-diskless-load", OneOf(&["disabled", "on-empty-db", "swapdb", "flushdb"]), "disabled"),
    ignored("repl-diskless-sync", YesNo, "yes"),
    ignored("repl-diskless-sync-delay", Integer(0, INT), "5"),
    ignored("repl-diskless-sync-max-replicas", Integer(0, INT), "0"),
    also("repl-ping-slave-period", ignored("repl-ping-replica-period", Integer(1, INT), "10")),
    ignored("repl-timeout", Integer(1, INT), "60"),
    fact(
        "propagation-error-behavior",
        OneOf(&["ignore", "panic", "panic-on-replicas"]),
        "ignore",
        "a replicated write that fails ends no node; larder status reports it",
    ),
    // Redis Cluster.
    fact(
        "cluster-enabled",
        YesNo,
        "no",
        "omit it: nodes form a cluster with the setting join, and cluster-aware clients use the cluster port",
    ),
    ignored_at_start("cluster-config-file", Text, "nodes.conf"),
    fact("cluster-node-timeout", Integer(0, LONG), "15000", TAKES_OVER),
    also("cluster-slave-no-failover", fact("cluster-replica-no-failover", YesNo, "no", TAKES_OVER)),
    also("cluster-slave-validity-factor", ignored("cluster-replica-validity-factor", Integer(0, INT), "10")),
    ignored("cluster-allow-replica-migration", YesNo, "yes"),
    ignored("cluster-migration-barrier", Integer(0, INT), "1"),
    fact(
        "cluster-require-full-coverage",
        YesNo,
        "no",
        "slots that have a majority are served even while others are down",
    ),
    fact(
        "cluster-allow-reads-when-down",
        YesNo,
        "no",
        "a slot without a majority serves no reads, since they could be stale",
    ),
    ignored("cluster-allow-pubsubshard-when-down", YesNo, "yes"),
    ignored("cluster-link-sendbuf-limit", MEMORY, "0"),
    fact("cluster-announce-ip", Text, "", ADVERTISED),
    fact("cluster-announce-port", PORT, "0", ADVERTISED),
    fact("cluster-announce-bus-port", PORT, "0", ADVERTISED),
    fact("cluster-announce-tls-port", PORT, "0", ADVERTISED),
    fact("cluster-announce-hostname", Text, "", ADVERTISED),
    fact("cluster-announce-human-nodename", Text, "", "nodes are identified by their addresses"),
    fact("cluster-announce-client-ipv4", Text, "", ADVERTISED),
    fact("cluster-announce-client-ipv6", Text, "", ADVERTISED),
    fact("cluster-announce-client-port", PORT, "0", ADVERTISED),
    fact("cluster-announce-client-tls-port", PORT, "0", ADVERTISED),
    ignored("cluster-blacklist-ttl", Integer(0, LONG), "60"),
    ignored("cluster-compatibility-sample-ratio", Integer(0, 100), "0"),
    ignored("cluster-config-save-behavior", OneOf(&["sync", "best-effort"]), "sync"),
    ignored_at_start("cluster-databases", Integer(1, INT), "1"),
    ignored("cluster-manual-failover-timeout", Integer(1, INT), "5000"),
    ignored("cluster-slot-migration-handoff-max-lag-bytes", MEMORY, "1048576"),
    ignored("cluster-slot-migration-log-max-len", Integer(0, LONG), "1000"),
    ignored("cluster-slot-migration-write-pause-timeout", Integer(0, LONG), "10000"),
    ignored("slot-migration-max-failover-repl-bytes", Integer(-1, LONG), "0"),
    fact("cluster-slot-stats-enabled", YesNo, "yes", "CLUSTER SLOT-STATS always works"),
    fact("cluster-preferred-endpoint-type", OneOf(&["ip", "hostname", "unknown-endpoint"]), "ip", ADVERTISED),
    // Connections.
    fact("tcp-backlog", Integer(0, INT), "511", "the listen backlog is fixed"),
    fact("bind-source-addr", Text, "", "the operating system chooses the source address of peer connections"),
    fact("socket-mark-id", Integer(0, u32::MAX as i64), "0", "sockets have no mark"),
    fact("mptcp", YesNo, "no", NO_SOCKET),
    fact("repl-mptcp", YesNo, "no", NO_SOCKET),
    line(fact("rdma-bind", Text, "", NO_SOCKET)),
    fact("rdma-port", PORT, "0", NO_SOCKET),
    ignored_at_start("rdma-rx-size", Integer(65_536, 16_777_216), "1048576"),
    ignored_at_start("rdma-completion-vector", Integer(-1, 1024), "-1"),
    fact("tls-ca-cert-dir", Text, "", NO_TLS),
    secret(fact("tls-key-file-pass", Text, "", NO_TLS)),
    secret(fact("tls-client-key-file-pass", Text, "", NO_TLS)),
    fact("tls-dh-params-file", Text, "", NO_TLS),
    ignored("tls-prefer-server-ciphers", YesNo, "no"),
    ignored("tls-session-cache-size", Integer(0, INT), "20480"),
    ignored("tls-session-cache-timeout", Integer(0, INT), "300"),
    ignored("tls-auto-reload-interval", Integer(0, INT), "0"),
    // ACL and commands.
    fact("enable-debug-command", OneOf(&["no", "yes", "local"]), "no", LOCKED),
    fact("enable-module-command", OneOf(&["no", "yes", "local"]), "no", LOCKED),
    fact(
        "enable-protected-configs",
        OneOf(&["no", "yes", "local"]),
        "no",
        "protected settings never change at run time",
    ),
    // Logging and monitoring.
    fact("latency-tracking", YesNo, "yes", "the latency of all commands is always tracked"),
    line(fact(
        "latency-tracking-info-percentiles",
        Text,
        "50 99 99.9",
        "INFO latencystats always reports these percentiles",
    )),
    fact("log-timestamp-format", OneOf(&["legacy", "iso8601", "milliseconds"]), "iso8601", "use log-format"),
    fact("logfile", Text, "", STANDARD_ERROR),
    fact("syslog-enabled", YesNo, "no", STANDARD_ERROR),
    ignored_at_start("syslog-ident", Text, "redis"),
    ignored_at_start("syslog-facility", Text, "local0"),
    ignored_at_start("always-show-logo", YesNo, "no"),
    ignored("locale-collate", Text, ""),
    ignored("max-new-connections-per-cycle", Integer(1, 1000), "10"),
    ignored("max-new-tls-connections-per-cycle", Integer(1, 1000), "1"),
    ignored("replica-full-sync-buffer-limit", MEMORY, "0"),
    ignored("crash-log-enabled", YesNo, "yes"),
    ignored("crash-memcheck-enabled", YesNo, "yes"),
    ignored("ignore-warnings", Text, ""),
    // The process.
    fact("daemonize", YesNo, "no", FOREGROUND),
    fact("supervised", OneOf(&["no", "auto", "systemd", "upstart"]), "no", FOREGROUND),
    fact("pidfile", Text, "", FOREGROUND),
    ignored_at_start("set-proc-title", YesNo, "yes"),
    line(ignored("proc-title-template", Text, "{title} {listen-addr} {server-mode}")),
    fact("oom-score-adj", OneOf(&["no", "yes", "relative", "absolute"]), "no", "the OOM score is never adjusted"),
    line(fact("oom-score-adj-values", Text, "0 200 800", "the OOM score is never adjusted")),
];
