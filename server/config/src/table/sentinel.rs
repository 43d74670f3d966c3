//! Clients of Redis Sentinel.

use crate::setting::Change::{Shared, Start};
use crate::setting::{Kind, Setting, secret, setting};

pub(super) const SETTINGS: &[Setting] = &[
    setting(
        "sentinel-port",
        Kind::Port,
        "0",
        Start,
        "PORT",
        "Port that answers only as a Redis Sentinel, without the password of the data; usually 26379. 0: none",
    ),
    secret(setting("sentinel-password", Kind::Text, "", Start, "PASSWORD", "Password of sentinel-port")),
    setting(
        "advertise-sentinel",
        Kind::HostPort,
        "",
        Start,
        "HOST:PORT",
        "Address of sentinel-port to advertise [default: the advertised client host, and sentinel-port]",
    ),
    setting(
        "sentinel-master-names",
        Kind::Words,
        "mymaster",
        Shared,
        "NAME",
        "Master names that SENTINEL MASTERS lists, where redis-py looks for its own. Other subcommands take any name",
    ),
    setting(
        "sentinel-replica-role",
        Kind::OneOf(&["master", "slave"]),
        "",
        Shared,
        "MASTER|SLAVE",
        "Role in ROLE and INFO of the nodes that SENTINEL lists as replicas. slave: for clients that go by these \
         roles, such as StackExchange.Redis; a node whose role changes then closes the connections that have read \
         it [default: slave with a sentinel-port, else master]",
    ),
];
