//! The socket of a connection, with or without TLS.

use cluster_harness::process::Security;
use rustls::ClientConnection;
use rustls::pki_types::ServerName;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

/// A socket that does not block.
pub struct Link {
    tcp: TcpStream,
    tls: Option<Box<ClientConnection>>,
}

impl Link {
    /// Connects, and performs the TLS handshake if `security` is given.
    ///
    /// # Errors
    /// If the server does not accept, or the handshake fails.
    pub fn open(address: SocketAddr, security: Option<&Security>) -> io::Result<Self> {
        let mut tcp = TcpStream::connect(address)?;
        tcp.set_nodelay(true)?;
        let mut tls = security.map(|security| secure(address, security)).transpose()?;
        while let Some(tls) = tls.as_mut().filter(|tls| tls.is_handshaking()) {
            tls.complete_io(&mut tcp)?;
        }
        tcp.set_nonblocking(true)?;
        Ok(Self { tcp, tls })
    }

    /// The socket, for epoll.
    pub fn socket(&self) -> &TcpStream {
        &self.tcp
    }

    /// Writes as many bytes as possible without blocking.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.tcp.write(bytes) };
        let taken = tls.writer().write(bytes)?;
        while tls.wants_write() {
            match tls.write_tls(&mut self.tcp) {
                // Requests are far smaller than the socket's buffer.
                Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::yield_now(),
                sent => drop(sent?),
            }
        }
        Ok(taken)
    }

    /// Reads what has arrived; 0: the server has closed the connection.
    pub fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.tcp.read(buffer) };
        let mut length = 0;
        loop {
            match tls.reader().read(&mut buffer[length..]) {
                Ok(0) => return Ok(length),
                Ok(more) => length += more,
                Err(error) if error.kind() == ErrorKind::WouldBlock && length == 0 => {
                    if tls.read_tls(&mut self.tcp)? == 0 {
                        return Ok(0);
                    }
                    tls.process_new_packets().map_err(io::Error::other)?;
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(length),
                Err(error) => return Err(error),
            }
        }
    }
}

/// The state of a new connection to `address`.
fn secure(address: SocketAddr, security: &Security) -> io::Result<Box<ClientConnection>> {
    let connection = ClientConnection::new(Arc::clone(security), ServerName::from(address.ip()));
    connection.map(Box::new).map_err(io::Error::other)
}
