//! Connects to another node, over TLS where that is possible, and proves a key.

use super::handshake::{self, HandshakeError, PeerIdentity};
use super::tls::{PeerCertificates, Stream, TlsMode};
use super::{AbortOnDrop, Connection, PeerService, Peers, Urgency, driver, tcp};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_base::env::Env;
use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

type Dialed = Result<(Stream, PeerIdentity), HandshakeError>;

impl Peers {
    /// Connects to a peer at its advertised address.
    pub(super) async fn dial(&self, address: &HostPort, me: &PeerIdentity) -> Dialed {
        self.dial_resolved(&address.host, &self.fallbacks.resolve(address).await?, me).await
    }

    /// Connects to a peer at one of the addresses of its `host`.
    async fn dial_resolved(&self, host: &str, addresses: &[SocketAddr], me: &PeerIdentity) -> Dialed {
        let mode = self.tls_mode();
        let certificates = self.tls().certificates.filter(|_| mode != TlsMode::No);
        if mode == TlsMode::Yes && certificates.is_none() {
            return Err(HandshakeError::TlsFailed(io::Error::other(
                "the cluster requires it, and this node has no CA",
            )));
        }
        let failure = match self.prove_key(host, addresses, certificates.as_ref(), me).await {
            Err(failure @ HandshakeError::TlsFailed(_)) if mode == TlsMode::Optional => failure,
            dialed => return dialed,
        };
        match self.prove_key(host, addresses, None, me).await {
            // The node was still starting, or the network has failed. A link in plaintext would outlast that.
            Ok((_, other)) if other.accepts_tls && !failure.is_about_credentials() => Err(failure),
            Err(HandshakeError::Refused(reason)) if failure.is_about_credentials() => {
                Err(HandshakeError::Refused(format!("{reason}; {failure}")))
            }
            dialed => dialed,
        }
    }

    /// Tries each key on a new connection, until one is accepted.
    async fn prove_key(
        &self,
        host: &str,
        addresses: &[SocketAddr],
        certificates: Option<&PeerCertificates>,
        me: &PeerIdentity,
    ) -> Dialed {
        for key in self.keys_on(certificates.is_none(), true) {
            let tcp = tcp::connect_to_any(addresses).await?;
            let mut stream = match certificates {
                Some(certificates) => {
                    Stream::connect(tcp, host, certificates).await.map_err(HandshakeError::TlsFailed)?
                }
                None => tcp.into(),
            };
            match handshake::dial(&mut stream, &key, me).await {
                Ok(other) => {
                    self.accepted_keys.lock().insert(key);
                    return Ok((stream, other));
                }
                Err(HandshakeError::Secret) => {}
                // In TLS 1.3, a listener refuses a certificate after the dialer has finished its handshake.
                Err(HandshakeError::Io(error)) if !stream.is_plain() => return Err(HandshakeError::TlsFailed(error)),
                Err(error) => return Err(error),
            }
        }
        Err(HandshakeError::Secret)
    }

    /// Connects to `address` as a guest, makes one call of the control service and closes the connection. Returns the
    /// other node's identity and its reply. Name resolution does not count against `timeout`.
    ///
    /// # Errors
    /// If there is no connection or no reply, or if this node itself answers, or another process with its identity.
    pub async fn call_as_guest(
        &self,
        address: &HostPort,
        service: u8,
        body: &Bytes,
        timeout: Duration,
    ) -> Result<(PeerIdentity, Bytes), HandshakeError> {
        let addresses = self.fallbacks.resolve(address).await?;
        let call = async {
            let me = PeerIdentity { no: NodeNo(0), ..self.me() };
            let (stream, other) = self.dial_resolved(&address.host, &addresses, &me).await?;
            if other.name == me.name {
                return Err(if other.process == me.process { HandshakeError::Myself } else { HandshakeError::Twin });
            }
            let connection = Connection::new(Env::default(), Arc::clone(&self.traffic));
            let nothing: Arc<dyn PeerService> = Arc::new(NoService);
            let task = tokio::spawn(driver::run(Arc::clone(&connection), stream, other.clone(), nothing).boxed());
            let _hangs_up = AbortOnDrop(task.abort_handle());
            let answer = async { connection.call(service, body, Urgency::Now, timeout)?.await }.await;
            answer.map(|answer| (other, answer)).map_err(|error| HandshakeError::Io(io::Error::other(error)))
        };
        tokio::time::timeout(timeout, call).await.map_err(|_| HandshakeError::Silent)?
    }
}

/// A guest handles no requests.
struct NoService;

impl PeerService for NoService {
    fn call(&self, _: &Arc<PeerIdentity>, _: u8, _: Bytes) -> BoxFuture<'static, Bytes> {
        Box::pin(async { Bytes::new() })
    }

    fn admit(&self, _: &PeerIdentity) -> Result<(), String> {
        Ok(())
    }
}
