//! TLS detection on ports that accept both TLS and plaintext: the first byte decides.

use super::certificates::Certificates;
use super::entry_rules;
use super::handshakes::Handshakes;
use super::socket::Socket;
use larder_engine::client::Client;
use larder_engine::node::NodePort;
use larder_protocol::{CommandBatch, RequestDecoder};
use std::io;
use std::sync::Arc;

/// The first byte of a TLS handshake. No command starts with it.
const HANDSHAKE_RECORD: u8 = 0x16;

const WANTS_TLS: &[u8] = b"-DENIED this port wants TLS (tls-required, or port 0)\r\n";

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

    /// Refuses a plaintext client that has sent `input`, if it must use TLS.
    pub fn pass_plain(stream: &mut Socket, input: &[u8], client: &Client, node: &dyn NodePort) -> io::Result<()> {
        let is_exempt = || client.address.is_local() && !entry_rules::is_tls_only(node) || is_own(input, node);
        if entry_rules::requires_tls(node) && !is_exempt() {
            let _ = stream.try_write(WANTS_TLS);
            return Err(io::Error::other("the client does not use TLS"));
        }
        Ok(())
    }
}

/// Whether a connection begins by logging in with an internal password, as those of REPLICAOF and SYNC do. They may
/// have no certificate that the node accepts.
fn is_own(input: &[u8], node: &dyn NodePort) -> bool {
    let mut batch = CommandBatch::default();
    RequestDecoder::default().decode(input, &mut batch, 1).is_ok()
        && batch.iter(input).any(|args| args.iter().any(|word| node.clients().access.is_own_password(word)))
}
