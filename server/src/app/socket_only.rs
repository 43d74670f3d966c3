//! A node with `port 0` and a Unix socket. As with Redis, the socket's permissions then decide who has access, so the
//! node opens no TCP port that was not asked for. Without a peer port, it is a cluster of one.

use super::addresses::{self, BoundSockets};
use larder_config::{Settings, default_of, setting};
use larder_tools::{ExitError, failed, misconfigured};
use std::net::Ipv4Addr;

/// Settings that make sense only if clients and other nodes can connect over TCP.
const NEED_TCP: [&str; 10] = [
    "join",
    "cluster-port",
    "replica-port",
    "peer-port",
    "sentinel-port",
    "memcached-port",
    "advertise-client",
    "advertise-cluster",
    "advertise-replica",
    "advertise-peer",
];

/// Binds the HTTP port, if `http-port` is set.
pub(super) fn bind(settings: &Settings) -> Result<BoundSockets, ExitError> {
    let is_closed = |name: &str, value: &str| name == "replica-port" && value == "0";
    let is_set =
        |name: &&str| settings.find(name).is_some_and(|value| value != default_of(name) && !is_closed(name, &value));
    if let Some(name) = NEED_TCP.into_iter().find(is_set) {
        return Err(misconfigured(format!(
            "{name}: with port 0 and unixsocket, a node runs alone and serves only its socket. Set port, or omit {name}"
        )));
    }
    let mut http = Vec::new();
    if settings.text(setting!("http-port")).is_some() {
        let binds = addresses::resolve(&settings.words(setting!("bind"))).map_err(misconfigured)?;
        let port = settings.number(setting!("http-port")) as u16;
        (_, http) = addresses::bind_port(&binds, setting!("http-port"), port).map_err(failed)?;
        addresses::note(settings, setting!("http-port"), &http).map_err(failed)?;
    }
    Ok(BoundSockets { addresses: vec![Ipv4Addr::LOCALHOST.into()], http, ..BoundSockets::default() })
}
