//! Finds a node's peer port from any port at which it serves clients or peers.
//!
//! ```text
//! hello, with a fixed question as its nonce  ->
//!                                            <-  hello               a peer port
//!                                            <-  -PEERPORT 16379     a client port, before TLS and authentication
//!                                            <-  any other error     a client port in protected mode
//! ```
//! The answer is not authenticated. It only says where to try the handshake, on the same host.

use crate::handshake::{HANDSHAKE_TIMEOUT, HELLO_BYTES, HandshakeError, MAGIC, hello};
use larder_base::topology::{HostPort, PEER_PORT_ANSWER, PEER_PORT_OFFSET, PEER_PORT_QUESTION};
use std::io;
use std::net::IpAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The addresses at the two ends of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    pub local: IpAddr,
    pub remote: IpAddr,
}

impl Route {
    pub(super) fn of(stream: &TcpStream) -> io::Result<Self> {
        Ok(Self { local: stream.local_addr()?.ip().to_canonical(), remote: stream.peer_addr()?.ip().to_canonical() })
    }
}

/// The peer address of the node that listens at `address`, and the route to it.
///
/// # Errors
/// If nothing answers there, or something else than a node.
pub async fn locate(address: &HostPort) -> Result<(HostPort, Route), HandshakeError> {
    let mut stream = crate::connect(address).await?;
    let route = Route::of(&stream)?;
    let asking = async {
        // A port that refuses clients may have answered and closed already.
        let _ = stream.write_all(&hello(PEER_PORT_QUESTION)).await;
        let mut answer = Vec::new();
        while answer.len() < HELLO_BYTES && !(answer.starts_with(b"-") && answer.contains(&b'\n')) {
            if stream.read_buf(&mut answer).await? == 0 {
                break;
            }
        }
        io::Result::Ok(answer)
    };
    let answer = tokio::time::timeout(HANDSHAKE_TIMEOUT, asking).await.map_err(|_| HandshakeError::Silent)??;
    Ok((HostPort { host: address.host.clone(), port: peer_port(&answer, address.port)? }, route))
}

/// The peer port, by the answer of the port that was `asked`.
fn peer_port(answer: &[u8], asked: u16) -> Result<u16, HandshakeError> {
    let port = match answer.strip_prefix(PEER_PORT_ANSWER.as_bytes()) {
        Some(port) => String::from_utf8_lossy(port).trim().parse().ok(),
        None if answer.starts_with(MAGIC) => Some(asked),
        None if answer.starts_with(b"-") => asked.checked_add(PEER_PORT_OFFSET),
        // So does a node that has only just started.
        None if answer.is_empty() => return Err(io::Error::other("it closed the connection").into()),
        None => None,
    };
    match port.ok_or(HandshakeError::NotLarder)? {
        0 => Err(HandshakeError::Refused("its peer port is closed until it is started with the cluster secret".into())),
        port => Ok(port),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_answer_names_the_peer_port() {
        let port = |answer: &[u8], asked| peer_port(answer, asked).map_err(|error| error.is_final());
        assert_eq!(port(&hello(&[7; 32]), 9000), Ok(9000));
        assert_eq!(port(b"-PEERPORT 9001\r\n", 6379), Ok(9001));
        assert_eq!(port(b"-DENIED protected mode", 6379), Ok(16_379));
        assert_eq!([port(b"", 6379), port(b"-PEERPORT 0\r\n", 6379)], [Err(false); 2]);
        for (answer, asked) in [(&b"HTTP/1.1 400"[..], 8379), (b"-PEERPORT 70000\r\n", 1), (b"-ERR\r\n", 60_000)] {
            assert_eq!(port(answer, asked), Err(true));
        }
    }
}
