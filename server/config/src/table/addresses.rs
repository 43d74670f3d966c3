//! Where a node listens, and how others reach it.

use crate::setting::Change::{Runtime, Start};
use crate::setting::{Kind, Setting, setting};

pub(super) const SETTINGS: &[Setting] = &[
    setting(
        "bind",
        Kind::Words,
        "127.0.0.1 -::1",
        Start,
        "ADDRESS",
        "Addresses to listen on. An address prefixed with - is skipped if this machine does not have it",
    ),
    setting(
        "port",
        Kind::Port,
        "6379",
        Start,
        "PORT",
        "Client port, which serves every key on any node. 0 picks a free port, or with unixsocket turns TCP off",
    ),
    setting("unixsocket", Kind::Text, "", Start, "PATH", "Unix socket that serves clients as the client port does"),
    setting(
        "unixsocketperm",
        Kind::Mode,
        "0",
        Start,
        "MODE",
        "Permissions of the Unix socket, in octal; 0: by the umask",
    ),
    setting("unixsocketgroup", Kind::Text, "", Start, "GROUP", "Group of the Unix socket, by name or number"),
    setting(
        "cluster-port",
        Kind::Port,
        "",
        Start,
        "PORT",
        "Port for cluster-aware clients, which answers MOVED [default: port + 1000]",
    ),
    setting(
        "replica-port",
        Kind::Port,
        "",
        Start,
        "PORT",
        "Port that cluster clients see as a replica of another node, and that takes over its slots; 0: none [default: \
         port + 3000, unless advertise-cluster has another port than cluster-port, or the cluster is older than 0.6]",
    ),
    setting(
        "cluster-discovery",
        Kind::OneOf(&["sentinel", "yes", "no"]),
        "",
        Runtime,
        "SENTINEL|YES|NO",
        "Which clients can start from the client port. sentinel: Sentinel clients, but CLUSTER SLOTS, SHARDS, NODES and \
         INFO are refused. yes: cluster clients, too. no: all of CLUSTER and SENTINEL is refused [default: sentinel]",
    ),
    setting("peer-port", Kind::Port, "", Start, "PORT", "Port for the other nodes [default: port + 10000]"),
    setting(
        "http-port",
        Kind::Port,
        "",
        Start,
        "PORT",
        "Port for the dashboard, /metrics, /healthz and /readyz [default: port + 2000]",
    ),
    setting(
        "advertise-client",
        Kind::HostPort,
        "",
        Start,
        "HOST:PORT",
        "Client address to advertise [default: detected]",
    ),
    setting(
        "advertise-cluster",
        Kind::HostPort,
        "",
        Start,
        "HOST:PORT",
        "Cluster address to advertise, as reported by CLUSTER SLOTS [default: detected]",
    ),
    setting(
        "advertise-replica",
        Kind::HostPort,
        "",
        Start,
        "HOST:PORT",
        "Address of replica-port to advertise [default: the advertised cluster host, and replica-port]",
    ),
    setting(
        "advertise-peer",
        Kind::HostPort,
        "",
        Start,
        "HOST:PORT",
        "Peer address to advertise to the other nodes [default: detected]",
    ),
];
