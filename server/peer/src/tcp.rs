//! Opens and tunes the TCP connections between nodes.

use crate::handshake::HandshakeError;
use crate::names::resolve;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use larder_base::topology::HostPort;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

/// Timeout for making a TCP connection to one address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long an address may be silent before the next one is tried as well, as in Happy Eyeballs (RFC 8305).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// An unused connection is probed after this time, so that no firewall forgets it.
const KEEPALIVE_TIME: Duration = Duration::from_secs(10);
/// The kernel closes a connection if the peer acknowledges nothing for this long.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(5);

/// Connects to whichever address of a host accepts first. Name resolution does not count against the timeout.
///
/// # Errors
/// If the name has no address, or none accepts.
pub async fn connect(address: &HostPort) -> Result<TcpStream, HandshakeError> {
    connect_to_any(&resolve(address).await?).await
}

/// Connects to one of `addresses`, preferring the earlier ones.
pub(crate) async fn connect_to_any(addresses: &[SocketAddr]) -> Result<TcpStream, HandshakeError> {
    let (mut untried, mut attempts) = (addresses.iter(), FuturesUnordered::new());
    let mut failure = HandshakeError::Timeout;
    loop {
        if let Some(address) = untried.next() {
            attempts.push(timeout(CONNECT_TIMEOUT, TcpStream::connect(*address)));
        }
        tokio::select! {
            ended = attempts.next() => match ended {
                Some(Ok(Ok(stream))) => return Ok(tune(&stream).map(|()| stream)?),
                Some(Ok(Err(error))) => failure = error.into(),
                Some(Err(_)) => failure = HandshakeError::Timeout,
                None => return Err(failure),
            },
            () = sleep(ATTEMPT_DELAY), if untried.len() > 0 => {}
        }
    }
}

pub(crate) fn tune(stream: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))?;
    socket2::SockRef::from(stream).set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(KEEPALIVE_TIME))?;
    stream.set_nodelay(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::{TcpListener, TcpSocket};

    #[tokio::test]
    async fn a_silent_address_does_not_hide_the_next() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let full = socket.listen(0).unwrap();
        let (silent, mut queued) = (full.local_addr().unwrap(), Vec::new());
        // A listener whose queue is full drops further attempts, like a machine that is off.
        while let Ok(Ok(stream)) = timeout(ATTEMPT_DELAY, TcpStream::connect(silent)).await {
            queued.push(stream);
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let open = listener.local_addr().unwrap();
        let stream = timeout(CONNECT_TIMEOUT, connect_to_any(&[silent, open])).await.unwrap().unwrap();
        assert_eq!(stream.peer_addr().unwrap(), open);
    }
}
