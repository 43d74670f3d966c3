//! Checks whether a node that is to be removed still serves clients although its peers cannot reach it: a firewall may
//! block its peer port.

use super::node_client::{Access, status};
use larder_base::ids::NodeName;
use larder_base::topology::{HostPort, Topology};
use larder_client::Error;
use std::io;
use std::time::Duration;

/// How long it may take to answer.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Error prefixes of a server that denies access to this node.
const REFUSALS: [&str; 4] = ["NOAUTH", "WRONGPASS", "NOPERM", "DENIED"];

/// The result of probing a client address.
enum ProbeResult {
    /// No answer, or not a Larder node.
    NoNode,
    /// The node with this id.
    Node(String),
    /// A server that refuses the password or the TLS of this node. That may be the node, if passwords have changed
    /// since it was cut off.
    AccessDenied,
}

/// Fails if the node called `name` answers at its client address. Any other node that answers there does not count.
pub(super) async fn ensure_not_serving(topology: &Topology, name: NodeName, access: &Access) -> Result<(), String> {
    let node = topology.nodes.iter().find(|node| node.name == name && node.no != topology.me);
    let Some(client) = node.map(|node| node.client.clone()) else { return Ok(()) };
    match tokio::time::timeout(TIMEOUT, ask(&client, access)).await {
        Ok(ProbeResult::Node(id)) if id == name.to_string() => Err(format!(
            "ERR node {id:.8} ({client}) is alive: it answers its clients, though its peer port is unreachable. Fix \
             that, or stop it first"
        )),
        Ok(ProbeResult::AccessDenied) => Err(format!(
            "ERR a process answers at {client}, the address of node {:.8}, but denies access to this node: stop that \
             process first",
            name.to_string()
        )),
        _ => Ok(()),
    }
}

async fn ask(client: &HostPort, access: &Access) -> ProbeResult {
    match status(client, access).await {
        Ok(status) => status["me"].as_str().map_or(ProbeResult::NoNode, |id| ProbeResult::Node(id.to_owned())),
        // The TLS handshake failed.
        Err(Error::Connect { source, .. }) if access.tls.is_some() && source.kind() == io::ErrorKind::Other => {
            ProbeResult::AccessDenied
        }
        Err(Error::Reply(text)) if REFUSALS.iter().any(|word| text.starts_with(word)) => ProbeResult::AccessDenied,
        Err(_) => ProbeResult::NoNode,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_commands::stub_node;
    use std::io::{Read, Write};

    #[tokio::test]
    async fn a_server_that_refuses_the_password_may_be_the_node() {
        for (reply, is_removable) in [
            ("-WRONGPASS invalid username-password pair or user is disabled.\r\n", false),
            ("-NOAUTH Authentication required.\r\n", false),
            ("-DENIED this port wants TLS\r\n", false),
            ("-ERR unknown command 'LARDER'\r\n", true),
        ] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let mut topology = stub_node::topology(2, &[1]);
            topology.nodes[1].client.port = listener.local_addr().unwrap().port();
            let answering = std::thread::spawn(move || {
                let mut stream = listener.accept().unwrap().0;
                while stream.read(&mut [0; 1024]).is_ok_and(|length| length > 0) {
                    let _ = stream.write_all(reply.as_bytes());
                }
            });
            let (name, access) = (topology.nodes[1].name, Access { password: None, tls: None });
            assert_eq!(ensure_not_serving(&topology, name, &access).await.is_ok(), is_removable, "{reply}");
            answering.join().unwrap();
        }
    }
}
