//! Tells a node that wants to join, but was given a client port, which port is for peers (`larder_peer::locate`).

use larder_base::topology::{PEER_PORT_ANSWER, PEER_PORT_QUESTION};
use larder_config::{Settings, parse_host_port, setting};

/// The answer, if the first bytes of a connection ask for the peer port.
pub(super) fn answer(input: &[u8], settings: &Settings) -> Option<String> {
    if !input.starts_with(b"LARDER") || !input.ends_with(PEER_PORT_QUESTION) {
        return None;
    }
    // Behind a port mapping, other machines reach the advertised port only.
    let advertised = parse_host_port(&settings.get(setting!("advertise-peer")));
    let port = advertised.map_or_else(|| settings.number(setting!("peer-port")), |peer| peer.port.into());
    Some(format!("{PEER_PORT_ANSWER}{port}\r\n"))
}
