//! Membership, replication, rebalancing and shutdown.

use crate::setting::Change::{Runtime, Shared, SharedAtStart, Start};
use crate::setting::{Kind, Setting, also, line, setting};

pub(super) const SETTINGS: &[Setting] = &[
    setting(
        "join",
        Kind::Words,
        "",
        Start,
        "HOST[:PORT]",
        "A node of the cluster to join, by its client port (6379 if omitted) or peer port; may be repeated",
    ),
    setting("replicas", Kind::Integer(1, 7), "3", Start, "N", "Replicas of each partition, if there are enough nodes"),
    also(
        "availability-zone",
        setting(
            "zone",
            Kind::Text,
            "",
            Start,
            "NAME",
            "Failure domain of the node (a rack, a data centre): replicas of a partition are placed in distinct zones \
         where possible",
        ),
    ),
    setting(
        "partitions",
        Kind::Integer(1, 4096),
        "1",
        Start,
        "N",
        "Initial partitions of a new cluster; they split as it grows. Unless it is set, 12 with keys spread or \
         on-partition-loss miss",
    ),
    setting(
        "on-partition-loss",
        Kind::OneOf(&["wait", "miss"]),
        "wait",
        Shared,
        "ACTION",
        "With replicas 1, what happens to the keys of a dead node; wait: they are unavailable until it is back; miss: \
         they are discarded within three seconds (needs three nodes)",
    ),
    setting(
        "repair-after",
        Kind::Integer(0, 31_536_000),
        "300",
        Shared,
        "SECONDS",
        "Seconds that a node may be unreachable before its replicas are rebuilt on other nodes, if there are enough; \
         0: never",
    ),
    also(
        "min-slaves-to-write",
        setting(
            "min-replicas-to-write",
            Kind::Integer(0, i32::MAX as i64),
            "0",
            Shared,
            "N",
            "Refuse writes with NOREPLICAS unless N replicas besides the leader are reachable. A write always needs a \
         majority",
        ),
    ),
    also(
        "min-slaves-max-lag",
        setting(
            "min-replicas-max-lag",
            Kind::Integer(0, i32::MAX as i64),
            "10",
            Shared,
            "SECONDS",
            "Seconds since its last answer for which a replica counts for min-replicas-to-write; 0: no check",
        ),
    ),
    setting(
        "move-rate",
        Kind::Bytes(0, i64::MAX as u64),
        "0",
        Shared,
        "BYTES",
        "Rebalancing rate limit per node in bytes per second, four times as high for missing replicas; 0: throttled \
         automatically to protect client latency",
    ),
    setting(
        "follower-reads",
        Kind::YesNo,
        "yes",
        Shared,
        "YES|NO",
        "Followers serve reads from their own replicas, linearizably; no: only leaders serve reads",
    ),
    setting(
        "read-lease-max-latency",
        Kind::Integer(0, 50),
        "5",
        Shared,
        "MILLISECONDS",
        "Longest round trip to the leader, in milliseconds, at which a follower gets a read lease; slower \
         followers ask for the read index",
    ),
    setting(
        "slow-node-threshold",
        Kind::Integer(0, 1000),
        "15",
        Runtime,
        "MILLISECONDS",
        "Milliseconds by which a node must keep answering later than the others to be judged slow, and lose its \
         leaderships and read leases; 0: this node judges no other, and is never judged",
    ),
    setting(
        "affinity-learning",
        Kind::YesNo,
        "yes",
        Shared,
        "YES|NO",
        "Learn which keys are used together, and move them into one partition; no: the rules stay as they are",
    ),
    setting(
        "split-after",
        Kind::Integer(0, 86_400),
        "30",
        Shared,
        "SECONDS",
        "Seconds that a partition must be saturated before it splits; idle ones merge after ten times as long; 0: \
         load causes no split or merge",
    ),
    setting(
        "keys",
        Kind::OneOf(&["auto", "together", "spread"]),
        "auto",
        SharedAtStart,
        "WHERE",
        "When all keys are in one partition. auto: with no more nodes than replicas, unless the load is too high; \
         together: always; spread: never, and commands on several partitions run as distributed transactions",
    ),
    setting(
        "cluster-secret-file",
        Kind::Text,
        "",
        Start,
        "FILE",
        "File with the shared secret that authenticates nodes to each other; or set LARDER_CLUSTER_SECRET",
    ),
    setting(
        "cluster-secret-before-file",
        Kind::Text,
        "",
        Start,
        "FILE",
        "File with the previous cluster secret, during rotation; or set LARDER_CLUSTER_SECRET_BEFORE",
    ),
    setting(
        "secrets-dir",
        Kind::Text,
        "",
        Start,
        "DIRECTORY",
        "Directory with the file cluster-secret, and optionally http-token and sentinel-password. They replace those \
         settings, and are read again every second",
    ),
    setting(
        "secrets-grace",
        Kind::Integer(0, 30 * 86_400),
        "900",
        Runtime,
        "SECONDS",
        "With secrets-dir: how long a replaced value of its files, or a replaced CA of clients, stays valid",
    ),
    setting(
        "bootstrap-quorum",
        Kind::OneOf(&["majority", "all"]),
        "all",
        Start,
        "majority|all",
        "How many addresses of join must report that they have no cluster before the first node founds one",
    ),
    setting(
        "initial-maxmemory-protect",
        Kind::Words,
        "",
        Start,
        "PATTERNS",
        "maxmemory-protect of a cluster that this node founds. An existing cluster ignores it",
    ),
    also(
        "shutdown-timeout",
        setting(
            "shutdown-grace",
            Kind::Integer(0, 86_400),
            "30",
            Runtime,
            "SECONDS",
            "Seconds that a shutdown waits for leadership transfers",
        ),
    ),
    line(setting(
        "shutdown-on-sigterm",
        Kind::StopOptions,
        "default",
        Runtime,
        "OPTIONS",
        "SHUTDOWN options to use on SIGTERM",
    )),
    line(setting(
        "shutdown-on-sigint",
        Kind::StopOptions,
        "default",
        Runtime,
        "OPTIONS",
        "SHUTDOWN options to use on SIGINT (Ctrl-C)",
    )),
    setting(
        "shutdown-delay",
        Kind::Integer(0, 86_400),
        "0",
        Runtime,
        "SECONDS",
        "Seconds that a node keeps serving at shutdown while /readyz returns 503, so that load balancers notice first",
    ),
    setting(
        "client-maint-notifications",
        Kind::YesNo,
        "no",
        Shared,
        "",
        "At shutdown, redirect clients that use CLIENT MAINT_NOTIFICATIONS to another node. Enable only if all of \
         them can reach the addresses of --advertise-client",
    ),
];
