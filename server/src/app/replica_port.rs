//! Opens the replica port of a node whose `replica-port` is not set.
//!
//! Only a cluster that was founded with this default has it: around an older one, a firewall may not know the port, and
//! cluster clients would be sent there when a node stops. So it is opened once the node knows its cluster.

use super::addresses;
use larder_base::feature_level::FeatureLevel;
use larder_config::{Settings, parse_host_port, setting};
use larder_engine::client::PortKind;
use larder_frontend::net::{Certificates, Listener};
use std::net::TcpListener;
use std::sync::Arc;

/// Distance of the replica port from the client port.
const OFFSET: u16 = 3000;

/// The listeners of the default replica port, if the node is to have one. Records the port in the settings.
pub(super) fn open_default(
    settings: &Settings,
    founded_at: FeatureLevel,
    certificates: Option<&Arc<Certificates>>,
) -> Vec<Listener> {
    if settings.is_given(setting!("replica-port")) {
        return Vec::new();
    }
    settings.record_actual(setting!("replica-port"), "0");
    let Some(port) = default_port(settings, founded_at) else { return Vec::new() };
    // The node is a member by now, and its cluster is better off with it than without.
    let sockets = bind(settings, port).unwrap_or_else(|reason| {
        tracing::warn!(reason, "this node has no replica port for cluster clients: set replica-port");
        Vec::new()
    });
    sockets.into_iter().map(|socket| Listener::either(socket, PortKind::Replica, certificates.cloned())).collect()
}

/// The port to bind; 0 lets the system pick one.
fn default_port(settings: &Settings, founded_at: FeatureLevel) -> Option<u16> {
    let advertised = settings.text(setting!("advertise-cluster")).and_then(|text| parse_host_port(&text));
    // Where ports are mapped, nobody has mapped this one.
    let is_mapped = advertised.is_some_and(|at| u64::from(at.port) != settings.number(setting!("cluster-port")));
    match () {
        () if founded_at < FeatureLevel::DEFAULT_REPLICA_PORT || is_mapped || settings.is_socket_only() => None,
        () if settings.was_picked(setting!("port")) => Some(0),
        () => (settings.number(setting!("port")) as u16).checked_add(OFFSET),
    }
}

fn bind(settings: &Settings, port: u16) -> Result<Vec<TcpListener>, String> {
    let binds = addresses::resolve(&settings.words(setting!("bind")))?;
    let (_, sockets) = addresses::bind_port(&binds, setting!("replica-port"), port)?;
    addresses::note(settings, setting!("replica-port"), &sockets)?;
    Ok(sockets)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(flags: &[(&str, &str)]) -> Settings {
        let flags: Vec<_> = flags.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Settings::load(None, &flags).unwrap()
    }

    #[test]
    fn only_a_new_cluster_whose_ports_are_not_mapped_has_one() {
        for (flags, expected) in [
            (&[][..], Some(9379)),
            (&[("cluster-port", "7379"), ("advertise-cluster", "a:7379")], Some(9379)),
            (&[("cluster-port", "7379"), ("advertise-cluster", "a:30001")], None),
            (&[("port", "0")], Some(0)),
            (&[("port", "0"), ("unixsocket", "s")], None),
            (&[("port", "63000")], None),
        ] {
            assert_eq!(default_port(&settings(flags), FeatureLevel::NEWEST), expected, "{flags:?}");
            assert_eq!(default_port(&settings(flags), FeatureLevel::FIRST), None, "{flags:?}");
        }
    }

    #[test]
    fn a_node_goes_without_one_that_is_taken() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let settings = settings(&[("port", &(taken.local_addr().unwrap().port() - OFFSET).to_string())]);
        assert!(open_default(&settings, FeatureLevel::NEWEST, None).is_empty());
        assert_eq!(settings.get(setting!("replica-port")), "0");
    }
}
