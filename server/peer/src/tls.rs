//! TLS between nodes. A listener accepts both TLS and plaintext, and detects which by the first byte; the dialer
//! chooses.
//!
//! Both ends present a certificate of the cluster's CA. Its names are not checked against addresses, which change: the
//! cluster secret authorizes a node, as without TLS.

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig};
use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

/// How long the handshake of TLS may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The first byte of a client that speaks TLS.
pub(super) const HANDSHAKE_RECORD: u8 = 0x16;

/// Whether links are to use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
    /// This node dials in plaintext.
    No,
    /// TLS if the peer supports it.
    Optional,
    /// TLS is required: plaintext is refused.
    Yes,
}

/// What a node needs for links over TLS.
#[derive(Clone)]
pub struct PeerCertificates {
    pub server: Arc<ServerConfig>,
    pub client: Arc<ClientConfig>,
}

/// A node's settings for links over TLS.
#[derive(Clone)]
pub struct PeerTls {
    /// `None` without a CA.
    pub certificates: Option<PeerCertificates>,
    /// `None` for a node with a certificate that leaves it to its cluster: TLS is optional until all members use it.
    pub mode: Option<TlsMode>,
    /// Why a node with the same CA would refuse this one's certificate.
    pub obstacle: Option<String>,
    /// Whether all clients need a certificate, even on this machine. A login then admits a node only over TLS.
    pub guards_logins: bool,
}

impl Default for PeerTls {
    /// That of a node without a certificate.
    fn default() -> Self {
        Self { certificates: None, mode: Some(TlsMode::No), obstacle: None, guards_logins: false }
    }
}

/// A stream to another node.
pub(super) enum Stream {
    Plain(TcpStream),
    Secure(Box<TlsStream<TcpStream>>),
}

impl From<TcpStream> for Stream {
    fn from(stream: TcpStream) -> Self {
        Self::Plain(stream)
    }
}

/// The two directions of a stream.
pub(super) type Halves = (Box<dyn AsyncRead + Send + Unpin>, Box<dyn AsyncWrite + Send + Unpin>);

impl Stream {
    /// Starts TLS on a connection that was accepted, if the other end does.
    pub async fn accept(tcp: TcpStream, certificates: Option<&PeerCertificates>) -> io::Result<Self> {
        let Some(certificates) = certificates else { return Ok(Self::Plain(tcp)) };
        let shake = async {
            let mut first = [0];
            if tcp.peek(&mut first).await? == 0 || first[0] != HANDSHAKE_RECORD {
                return Ok(Self::Plain(tcp));
            }
            let secure = TlsAcceptor::from(Arc::clone(&certificates.server)).accept(tcp).await?;
            Ok(Self::Secure(Box::new(secure.into())))
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT, shake).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
    }

    /// Starts TLS on a connection to `host`.
    pub async fn connect(tcp: TcpStream, host: &str, certificates: &PeerCertificates) -> io::Result<Self> {
        let unnamed = || ServerName::try_from("larder").map(|name| name.to_owned());
        let name = ServerName::try_from(host.to_owned()).or_else(|_| unnamed()).map_err(io::Error::other)?;
        let shake = TlsConnector::from(Arc::clone(&certificates.client)).connect(name, tcp);
        let secure = tokio::time::timeout(HANDSHAKE_TIMEOUT, shake).await;
        let secure = secure.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        Ok(Self::Secure(Box::new(secure.into())))
    }

    pub fn tcp(&self) -> &TcpStream {
        match self {
            Self::Plain(stream) => stream,
            Self::Secure(stream) => stream.get_ref().0,
        }
    }

    pub fn is_plain(&self) -> bool {
        matches!(self, Self::Plain(_))
    }

    /// Registers the socket with the runtime of this thread instead of the one that has made it.
    pub fn move_here(&mut self) -> io::Result<()> {
        let tcp = match self {
            Self::Plain(stream) => stream,
            Self::Secure(stream) => stream.get_mut().0,
        };
        *tcp = TcpStream::from_std(tcp.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }

    pub fn into_halves(self) -> Halves {
        match self {
            Self::Plain(stream) => {
                let (read, write) = stream.into_split();
                (Box::new(read), Box::new(write))
            }
            Self::Secure(stream) => {
                let (read, write) = tokio::io::split(stream);
                (Box::new(read), Box::new(write))
            }
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Secure(stream) => Pin::new(stream).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Secure(stream) => Pin::new(stream).poll_write(context, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(context),
            Self::Secure(stream) => Pin::new(stream).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Secure(stream) => Pin::new(stream).poll_shutdown(context),
        }
    }
}
