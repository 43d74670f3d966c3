//! The cluster, its copies and its stops.

use crate::config::setting::Change::{Runtime, Shared, SharedAtStart, Start};
use crate::config::setting::{Kind, Setting, also, line, setting};

pub(super) const SETTINGS: &[Setting] = &[
    setting("join", Kind::Words, "", Start, "HOST:PEERPORT", "A node of the cluster to join; may be repeated"),
    setting(
        "replicas",
        Kind::Integer(1, 7),
        "3",
        Start,
        "N",
        "Copies of each partition, where there are so many nodes",
    ),
    setting(
        "zone",
        Kind::Text,
        "",
        Start,
        "NAME",
        "Where the node stands (a rack, a data centre): copies of a partition go to distinct zones where they can",
    ),
    setting("partitions", Kind::Integer(1, 4096), "12", Start, "N", "Partitions of a new cluster"),
    setting(
        "repair-after",
        Kind::Integer(0, 31_536_000),
        "300",
        Shared,
        "SECONDS",
        "How long a node may be out of reach before others get its copies, where there are enough nodes; 0: for ever",
    ),
    setting(
        "move-rate",
        Kind::Bytes(0, i64::MAX as u64),
        "0",
        Shared,
        "BYTES",
        "Bytes a second that a node sends of copies that are moved; four times as many where copies are missing; 0: what clients leave",
    ),
    setting(
        "keys",
        Kind::OneOf(&["auto", "together", "spread"]),
        "auto",
        SharedAtStart,
        "WHERE",
        "auto: joined in one place when a command needs keys of several slots; together: as soon as a node has started; \
         spread: no command has them joined",
    ),
    setting(
        "cluster-secret-file",
        Kind::Text,
        "",
        Start,
        "FILE",
        "File with the secret that nodes prove to each other; LARDER_CLUSTER_SECRET does the same",
    ),
    setting(
        "cluster-secret-before-file",
        Kind::Text,
        "",
        Start,
        "FILE",
        "File with the secret that nodes had before, while it is being changed; LARDER_CLUSTER_SECRET_BEFORE does the same",
    ),
    also(
        "shutdown-timeout",
        setting(
            "shutdown-grace",
            Kind::Integer(0, 86_400),
            "30",
            Runtime,
            "SECONDS",
            "How long a stop waits for leaderships to be handed over",
        ),
    ),
    line(setting(
        "shutdown-on-sigterm",
        Kind::StopOptions,
        "default",
        Runtime,
        "OPTIONS",
        "SIGTERM stops the node as SHUTDOWN does with these options",
    )),
    line(setting(
        "shutdown-on-sigint",
        Kind::StopOptions,
        "default",
        Runtime,
        "OPTIONS",
        "The same for SIGINT (Ctrl-C)",
    )),
    setting(
        "shutdown-delay",
        Kind::Integer(0, 86_400),
        "0",
        Runtime,
        "SECONDS",
        "How long a node that is to stop goes on serving while /readyz says 503, so that load balancers notice first",
    ),
    setting(
        "client-maint-notifications",
        Kind::YesNo,
        "no",
        Shared,
        "",
        "Before it stops, the node names another one to clients that ask for it (CLIENT MAINT_NOTIFICATIONS); only if all of them \
         reach the addresses of --advertise-client",
    ),
];
