//! The handshake in which two nodes prove to each other that they know the cluster's secret, without sending it.
//!
//! ```text
//! dialer                              listener
//!   MAGIC version nonce_d        ->
//!                                <-   MAGIC version nonce_l
//!   identity_d mac_d             ->
//!                                <-   ok identity_l mac_l   |   refused text
//! ```
//! Each mac is HMAC-SHA256 under the secret over a role, both nonces and the sender's identity, so it can be neither
//! replayed nor reflected. Until the macs are checked, messages are limited to a few KiB, and their contents are
//! not trusted.

use crate::locate::Route;
use crate::tls::{HANDSHAKE_RECORD, Stream};
use hmac::{Hmac, KeyInit, Mac};
use larder_base::ids::{Incarnation, NodeName, NodeNo};
use larder_base::random::secure_bytes;
use sha2::Sha256;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// First bytes of every peer connection.
pub(super) const MAGIC: &[u8; 6] = b"LARDER";
/// Version of the protocol between nodes.
const VERSION: u16 = 9;
/// Longest identity or refusal.
const MESSAGE_BYTES_MAX: usize = 4096;
/// How long the whole handshake may take.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The length of the first message in each direction.
pub(super) const HELLO_BYTES: usize = 40;

/// What a node says about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct PeerIdentity {
    /// The cluster that the node is a member of, 40 hex digits; empty for a guest, which asks to join one.
    pub cluster: String,
    /// Its number there; 0 for a guest.
    pub no: NodeNo,
    pub name: NodeName,
    pub incarnation: Incarnation,
    /// The version of its program.
    pub version: String,
    /// A random number of this process, which distinguishes it from another one that claims to be the same node. 0 from
    /// an earlier version, which does not send it.
    #[serde(default)]
    pub process: u64,
    /// Its cores; 0 from version 0.3, which has one connection in a link.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub cores: u16,
    /// The number of this connection in its link, as the dialer says.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub connection: u16,
    /// Whether the listener would have accepted TLS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_tls: bool,
    /// The connection on which the node has proven this identity. It is not sent.
    #[serde(skip)]
    pub route: Option<Route>,
}

fn is_zero(number: &u16) -> bool {
    *number == 0
}

impl PeerIdentity {
    /// Whether the node only asks to join: it may use the control service and no other.
    pub fn is_guest(&self) -> bool {
        self.no == NodeNo(0)
    }

    /// Identifies this start of the node. It is unique even among clones of one data directory.
    pub fn start(&self) -> (Incarnation, u64) {
        (self.incarnation, self.process)
    }
}

/// The key of a cluster that any process on the machine may join.
pub const NO_KEY: Vec<u8> = Vec::new();

const PASSWORD_PREFIX: &[u8] = b"password:";

/// The key by which a node proves that it knows the password with this digest.
pub fn password_key(digest: &str) -> Vec<u8> {
    [PASSWORD_PREFIX, digest.as_bytes()].concat()
}

/// Whether a key that stands in for the secret proves no more than a client's login does.
pub(super) fn is_login(key: &[u8]) -> bool {
    key == NO_KEY || key.starts_with(PASSWORD_PREFIX)
}

/// What a node's own configuration says about the user `default`, whose password stands in for a missing secret.
#[derive(Clone, Default)]
pub struct Password {
    pub digest: Option<String>,
    /// Whether the user is off, or lacks some rights. It then admits no node, since a node gets all data.
    pub is_limited: bool,
}

/// The secret that the nodes of a cluster share; empty where none is set.
#[derive(Clone, Default)]
pub struct ClusterSecret {
    now: Vec<u8>,
    /// The previous secret, still accepted during a rotation.
    before: Option<Vec<u8>>,
    /// Gives the valid secrets in place of `now`, if they can change.
    source: Option<Arc<dyn Fn() -> Vec<Vec<u8>> + Send + Sync>>,
    pub(super) password: Password,
}

impl ClusterSecret {
    pub fn new(secret: impl Into<Vec<u8>>) -> Self {
        Self { now: secret.into(), ..Self::default() }
    }

    /// A secret that changes while the node runs. `source` gives the valid values, the present one first.
    pub fn changing(source: impl Fn() -> Vec<Vec<u8>> + Send + Sync + 'static) -> Self {
        Self { source: Some(Arc::new(source)), ..Self::default() }
    }

    /// Also accepts nodes that only know the previous secret `before`.
    pub fn or_before(self, before: Option<Vec<u8>>) -> Self {
        Self { before, ..self }
    }

    /// This password stands in for a secret if none is set.
    pub fn or_password(self, password: Password) -> Self {
        Self { password, ..self }
    }

    /// Whether none is set: then the peer port serves loopback only.
    pub fn is_empty(&self) -> bool {
        self.now.is_empty() && self.source.is_none()
    }

    /// The keys that another node may know, the present secret first. `substitutes` gives those that stand in for a
    /// missing one.
    pub(super) fn keys(&self, substitutes: impl FnOnce() -> Vec<Vec<u8>>) -> Vec<Vec<u8>> {
        let mut keys = match &self.source {
            Some(source) => source(),
            None if self.is_empty() => substitutes(),
            None => vec![self.now.clone()],
        };
        keys.extend(self.before.clone());
        keys
    }
}

impl std::fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.is_empty() { "ClusterSecret(none)" } else { "ClusterSecret(set)" })
    }
}

/// Why a handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The socket failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// It took too long.
    #[error(
        "the connection or its handshake was not finished in time: is the host up, and does no firewall block the port?"
    )]
    Timeout,
    /// The other end speaks TLS.
    #[error(
        "the peer speaks TLS: give this node a certificate and tls-ca-cert-file. If TLS is optional there, the peer \
         retries without it"
    )]
    Tls,
    /// A connection over TLS has failed.
    #[error("TLS has failed: {0}{remedy}", remedy = if is_refusal(.0) { CERTIFICATE_REMEDY } else { "" })]
    TlsFailed(io::Error),
    /// What answered is no Larder node.
    #[error("the other end is not a Larder peer port")]
    NotLarder,
    /// Another protocol version.
    #[error("the peer speaks peer protocol version {0}, this node {VERSION}")]
    Version(u16),
    /// The proof was wrong.
    #[error(
        "the peer has another cluster secret, or it has none and another password (requirepass). A password admits a \
         node only while the user default has all rights, and only over TLS where all clients need a certificate: \
         otherwise, give all nodes the same LARDER_CLUSTER_SECRET"
    )]
    Secret,
    /// The other end refused.
    #[error("refused by the peer: {0}")]
    Refused(String),
    /// This node has refused the other end.
    #[error("{0}")]
    NotAdmitted(String),
    /// There was no reply in time.
    #[error("it did not answer in time")]
    Silent,
    /// The address is this node's own.
    #[error("that is this node itself")]
    Myself,
    /// Another process says that it is this node.
    #[error("that is a running node with the identity of this one")]
    Twin,
}

const CERTIFICATE_REMEDY: &str = ". Each node needs a current certificate for servers and clients, signed by a CA in the \
                                  other's tls-ca-cert-file; the CA's own certificate does not do";

/// Whether one end of a TLS handshake has refused the other.
fn is_refusal(error: &io::Error) -> bool {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    matches!(tls, Some(rustls::Error::InvalidCertificate(_) | rustls::Error::AlertReceived(_)))
}

impl HandshakeError {
    /// Whether one end has refused the secret or the certificate of the other.
    pub fn is_about_credentials(&self) -> bool {
        match self {
            Self::TlsFailed(error) => is_refusal(error),
            _ => matches!(self, Self::Secret),
        }
    }

    /// Whether the failure is permanent, so that retrying is useless.
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Tls | Self::NotLarder | Self::Version(_) | Self::Secret)
    }
}

/// The dialer's half of the handshake. Returns the other end's identity.
pub(super) async fn dial(
    stream: &mut Stream,
    secret: &[u8],
    me: &PeerIdentity,
) -> Result<PeerIdentity, HandshakeError> {
    let exchange = async {
        let mine = secure_bytes::<32>()?;
        stream.write_all(&hello(&mine)).await?;
        stream.flush().await?;
        let theirs = read_hello(stream).await?;
        let identity = serde_json::to_vec(me).map_err(io::Error::other)?;
        let mac = tag(secret, b"dialer", &mine, &theirs, &identity);
        write_message(stream, &identity).await?;
        stream.write_all(&mac).await?;
        stream.flush().await?;
        let status = stream.read_u8().await?;
        let message = read_message(stream).await?;
        match status {
            0 => {}
            1 => return Err(HandshakeError::Secret),
            _ => return Err(HandshakeError::Refused(String::from_utf8_lossy(&message).into_owned())),
        }
        let mut mac = [0; 32];
        stream.read_exact(&mut mac).await?;
        verify(secret, b"listener", &theirs, &mine, &message, &mac)?;
        identity_of(&message, stream)
    };
    tokio::time::timeout(HANDSHAKE_TIMEOUT, exchange).await.map_err(|_| HandshakeError::Timeout)?
}

/// The listener's half. `admit` decides on the other end's identity once that is proven. Returns the identity.
pub(super) async fn accept(
    stream: &mut Stream,
    keys: &[Vec<u8>],
    me: &PeerIdentity,
    admit: impl Fn(&PeerIdentity) -> Result<(), String>,
) -> Result<PeerIdentity, HandshakeError> {
    let exchange = async {
        let theirs = read_hello(stream).await?;
        let mine = secure_bytes::<32>()?;
        stream.write_all(&hello(&mine)).await?;
        stream.flush().await?;
        let message = read_message(stream).await?;
        let mut mac = [0; 32];
        stream.read_exact(&mut mac).await?;
        let proven = keys.iter().find(|secret| verify(secret, b"dialer", &theirs, &mine, &message, &mac).is_ok());
        let Some(secret) = proven else {
            stream.write_u8(1).await?;
            write_message(stream, b"").await?;
            return Err(HandshakeError::Secret);
        };
        let other = identity_of(&message, stream)?;
        if let Err(reason) = admit(&other) {
            stream.write_u8(2).await?;
            write_message(stream, reason.as_bytes()).await?;
            return Err(HandshakeError::NotAdmitted(reason));
        }
        let identity = serde_json::to_vec(me).map_err(io::Error::other)?;
        let mac = tag(secret, b"listener", &mine, &theirs, &identity);
        stream.write_u8(0).await?;
        write_message(stream, &identity).await?;
        stream.write_all(&mac).await?;
        stream.flush().await?;
        Ok(other)
    };
    tokio::time::timeout(HANDSHAKE_TIMEOUT, exchange).await.map_err(|_| HandshakeError::Timeout)?
}

fn identity_of(message: &[u8], stream: &Stream) -> Result<PeerIdentity, HandshakeError> {
    let identity = serde_json::from_slice(message).map_err(|_| HandshakeError::NotLarder)?;
    Ok(PeerIdentity { route: Route::of(stream.tcp()).ok(), ..identity })
}

pub(super) fn hello(nonce: &[u8; 32]) -> Vec<u8> {
    [&MAGIC[..], &VERSION.to_le_bytes(), nonce].concat()
}

async fn read_hello(stream: &mut Stream) -> Result<[u8; 32], HandshakeError> {
    let mut head = [0; 8];
    stream.read_exact(&mut head).await?;
    if head[0] == HANDSHAKE_RECORD {
        return Err(HandshakeError::Tls);
    }
    if &head[..6] != MAGIC {
        return Err(HandshakeError::NotLarder);
    }
    let version = u16::from_le_bytes([head[6], head[7]]);
    if version != VERSION {
        return Err(HandshakeError::Version(version));
    }
    let mut nonce = [0; 32];
    stream.read_exact(&mut nonce).await?;
    Ok(nonce)
}

async fn write_message(stream: &mut Stream, message: &[u8]) -> io::Result<()> {
    let message = &message[..message.len().min(MESSAGE_BYTES_MAX)];
    stream.write_u32_le(message.len() as u32).await?;
    stream.write_all(message).await?;
    stream.flush().await
}

async fn read_message(stream: &mut Stream) -> Result<Vec<u8>, HandshakeError> {
    let length = stream.read_u32_le().await? as usize;
    if length > MESSAGE_BYTES_MAX {
        return Err(HandshakeError::NotLarder);
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

fn mac(secret: &[u8], role: &[u8], own: &[u8; 32], other: &[u8; 32], identity: &[u8]) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(secret).expect("HMAC takes keys of any length");
    for part in [role, own, other, identity] {
        mac.update(part);
    }
    mac
}

fn tag(secret: &[u8], role: &[u8], own: &[u8; 32], other: &[u8; 32], identity: &[u8]) -> [u8; 32] {
    mac(secret, role, own, other, identity).finalize().into_bytes().into()
}

fn verify(
    secret: &[u8],
    role: &[u8],
    own: &[u8; 32],
    other: &[u8; 32],
    identity: &[u8],
    tag: &[u8; 32],
) -> Result<(), HandshakeError> {
    mac(secret, role, own, other, identity).verify_slice(tag).map_err(|_| HandshakeError::Secret)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::{TcpListener, TcpStream};

    fn identity(no: u32) -> PeerIdentity {
        PeerIdentity {
            cluster: String::new(),
            no: NodeNo(no),
            name: NodeName([no as u8; 20]),
            incarnation: Incarnation(1),
            version: String::new(),
            process: 1,
            ..PeerIdentity::default()
        }
    }

    /// During a secret rotation, nodes that know both secrets can connect to all others.
    #[tokio::test]
    async fn a_node_knows_the_secret_before_as_well() {
        let changing = || ClusterSecret::new("new").or_before(Some(b"old".to_vec()));
        for (theirs, mine, is_accepted) in [
            (changing(), b"old", true),
            (changing(), b"new", true),
            (ClusterSecret::new("new"), b"old", false),
            (ClusterSecret::new("old"), b"new", false),
        ] {
            let theirs = theirs.keys(Vec::new);
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut dialer = Stream::Plain(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
            let mut stream = Stream::Plain(listener.accept().await.unwrap().0);
            let (one, other) = (identity(1), identity(2));
            let (accepted, dialed) =
                tokio::join!(accept(&mut stream, &theirs, &one, |_| Ok(())), dial(&mut dialer, mine, &other));
            assert_eq!((accepted.is_ok(), dialed.is_ok()), (is_accepted, is_accepted), "{accepted:?} {dialed:?}");
        }
        assert_eq!(changing().keys(Vec::new), [b"new", b"old"]);
    }

    /// A handshake that stops in the middle ends with its timeout.
    #[tokio::test]
    async fn a_stalled_handshake_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut unauthenticated = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let mut stream = Stream::Plain(listener.accept().await.unwrap().0);
        unauthenticated.write_all(&MAGIC[..3]).await.unwrap();
        let result = accept(&mut stream, &[NO_KEY], &identity(1), |_| Ok(())).await;
        assert!(matches!(result, Err(HandshakeError::Timeout)), "{result:?}");
    }
}
