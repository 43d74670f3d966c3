//! Queries another node on its client port.

use larder_base::topology::{HostPort, PEER_PORT_OFFSET};
use larder_client::{Address, Connection, Error, Options, Tls};
use larder_config::{Settings, parse_host_port, setting};
use larder_frontend::net::Certificates;

/// Credentials for connecting to other nodes as a client.
pub(super) struct Access {
    pub password: Option<String>,
    /// Set if clients must use TLS.
    pub tls: Option<Tls>,
}

impl Access {
    /// The credentials that this node requires of its own clients.
    pub fn new(settings: &Settings, certificates: Option<&Certificates>) -> Self {
        let is_required = settings.get(setting!("tls-required")) == "yes" || settings.get(setting!("port")) == "0";
        let peers = certificates.filter(|_| is_required).and_then(|certificates| certificates.peers().certificates);
        Self { password: settings.text(setting!("requirepass")), tls: peers.map(|peers| peers.client.into()) }
    }
}

/// Fetches the cluster status from the node at `client`.
pub(super) async fn status(client: &HostPort, access: &Access) -> Result<serde_json::Value, Error> {
    let address = Address::new(client.host.clone(), client.port);
    let options = Options { password: access.password.clone(), ..Options::default() };
    let question: &[&[u8]] = &[b"LARDER", b"STATUS", b"JSON"];
    let mut connection = match &access.tls {
        Some(tls) => Connection::connect_tls(&address, &options, tls).await?,
        None => Connection::connect(&address, &options).await?,
    };
    let reply = connection.call(question).await?;
    let invalid = || Error::Invalid(format!("{address} is no Larder node"));
    serde_json::from_slice(reply.as_bytes().ok_or_else(invalid)?).map_err(|_| invalid())
}

/// The peer address of the node whose client port is at `client`: what the node itself reports, else the default
/// offset.
pub(super) async fn peer_address(client: &HostPort, access: &Access) -> Result<HostPort, String> {
    let reported = status(client, access).await.ok().and_then(|status| {
        let me = status["nodes"].as_array()?.iter().find(|node| node["id"] == status["me"])?;
        parse_host_port(me["peer"].as_str()?)
    });
    if let Some(peer) = reported {
        return Ok(peer);
    }
    let port = client.port.checked_add(PEER_PORT_OFFSET);
    let port = port.ok_or_else(|| format!("ERR Invalid bus port specified: {client} + {PEER_PORT_OFFSET}"))?;
    Ok(HostPort { host: client.host.clone(), port })
}
