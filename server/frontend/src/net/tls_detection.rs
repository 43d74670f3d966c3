//! TLS detection on ports that accept both TLS and plaintext: the first byte decides.

use super::certificates::Certificates;
use super::entry_rules;
use super::handshakes::Handshakes;
use super::socket::Socket;
use larder_engine::client::Client;
use larder_engine::node::NodePort;
use std::io;
use std::sync::Arc;

/// The first byte of a TLS handshake. No command starts with it.
const HANDSHAKE_RECORD: u8 = 0x16;

const WANTS_TLS: &[u8] = b"-DENIED this port wants TLS (tls-required)\r\n";

/// The certificates and handshake threads that a connection needs to start TLS.
pub(super) struct TlsDetector {
    pub certificates: Arc<Certificates>,
    pub handshakes: Arc<Handshakes>,
}

impl TlsDetector {
    /// Whether `input` is the start of a TLS handshake.
    pub fn is_secure(input: &[u8]) -> bool {
        input.first() == Some(&HANDSHAKE_RECORD)
    }

    /// Performs the handshake with a client that has sent `records`.
    pub async fn secure(
        self,
        stream: &mut Socket,
        records: Vec<u8>,
        client: &Client,
        node: &dyn NodePort,
    ) -> io::Result<()> {
        let agreed =
            self.handshakes.handshake(stream.tcp(), records, &self.certificates, &client.address, node.stats());
        stream.secure(agreed.await?);
        Ok(())
    }

    /// Refuses a plaintext client if TLS is required, unless it is on this machine.
    pub fn pass_plain(stream: &mut Socket, client: &Client, node: &dyn NodePort) -> io::Result<()> {
        if entry_rules::requires_tls(node) && !client.address.is_local() {
            let _ = stream.try_write(WANTS_TLS);
            return Err(io::Error::other("the client does not use TLS"));
        }
        Ok(())
    }
}
