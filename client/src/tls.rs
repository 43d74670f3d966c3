//! Connections with and without TLS.

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use bytes::{BufMut, BytesMut};
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WantsClientCert, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, RootCertStore, SupportedCipherSuite};
use tokio::io::Interest;
use tokio::net::TcpStream;

use crate::{Address, AnyName, Error};

/// TLS settings: the trusted CAs and an optional client certificate.
///
/// ```no_run
/// # async fn example() -> Result<(), larder_client::Error> {
/// use larder_client::{Client, Options, Tls};
///
/// let tls = Tls::new(Some("ca.crt".as_ref()), None)?;
/// let mut client = Client::new("cache.example.org:6379".parse()?, Options::default()).with_tls(tls);
/// client.call(&[b"PING"]).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Tls(Arc<ClientConfig>);

impl From<Arc<ClientConfig>> for Tls {
    /// Wraps a rustls configuration, for settings that [`Tls::new`] does not offer.
    fn from(config: Arc<ClientConfig>) -> Self {
        Self(config)
    }
}

impl Tls {
    /// Trusts the CAs in the PEM file `authorities`, or else the system's root certificates. `own` holds the paths of a
    /// client certificate and its key, if one is to be presented.
    ///
    /// # Errors
    /// If a file is missing or invalid. The message names the file.
    pub fn new(authorities: Option<&Path>, own: Option<(&Path, &Path)>) -> Result<Self, Error> {
        Self::with_verifier(crypto_provider(), web_verifier(authorities)?, own)
    }

    /// Like [`Tls::new`], without host name verification, for servers whose certificates lack the name or address used
    /// to reach them. Any certificate from these CAs is accepted, so they should sign only the cache's servers and
    /// clients.
    ///
    /// # Errors
    /// As for [`Tls::new`].
    pub fn with_any_name(authorities: &Path, own: Option<(&Path, &Path)>) -> Result<Self, Error> {
        Self::with_verifier(crypto_provider(), Arc::new(AnyName::new(web_verifier(Some(authorities))?)), own)
    }

    /// Like [`Tls::new`], with other cryptography, and other rules for the server's certificate.
    ///
    /// # Errors
    /// As for [`Tls::new`].
    pub fn with_verifier(
        provider: Arc<CryptoProvider>,
        verifier: Arc<dyn ServerCertVerifier>,
        own: Option<(&Path, &Path)>,
    ) -> Result<Self, Error> {
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| Error::Invalid(error.to_string()))?;
        let mut config = identify(builder.dangerous().with_custom_certificate_verifier(verifier), own)?;
        // A resumed session would not notice that the server's certificate has expired.
        config.resumption = Resumption::disabled();
        Ok(Self(Arc::new(config)))
    }
}

/// The certificates in the PEM file `authorities`, or else the system's root certificates.
///
/// # Errors
/// If there are none, or the file is invalid. The message names the file.
pub fn trusted_certificates(authorities: Option<&Path>) -> Result<Vec<CertificateDer<'static>>, Error> {
    match authorities.map_or_else(|| Ok(rustls_native_certs::load_native_certs().certs), certificates)? {
        none if none.is_empty() => {
            Err(Error::Invalid("this machine has no list of certificate authorities: name one".into()))
        }
        all => Ok(all),
    }
}

/// The cryptography that Larder and its clients use.
pub fn crypto_provider() -> Arc<CryptoProvider> {
    #[expect(
        deprecated,
        reason = "the successor takes minutes to build; what it has besides is a key exchange for later decades"
    )]
    let provider = ring::default_provider();
    // P-384 is left out: a rustls server picks it whenever the client offers it, whatever the order of preference, and
    // the handshake then takes several times as long. Every TLS peer supports one of these groups, too.
    let kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1];
    // SHA-256 first, and with it AES-128: SHA-384 took 8 % of the CPU time of a handshake.
    let mut cipher_suites = provider.cipher_suites;
    cipher_suites.sort_by_key(|suite| match suite {
        SupportedCipherSuite::Tls13(suite) => (0, suite.common.hash_provider.output_len()),
        SupportedCipherSuite::Tls12(suite) => (1, suite.common.hash_provider.output_len()),
    });
    Arc::new(CryptoProvider { kx_groups, cipher_suites, ..provider })
}

fn identify(
    builder: ConfigBuilder<ClientConfig, WantsClientCert>,
    own: Option<(&Path, &Path)>,
) -> Result<ClientConfig, Error> {
    let Some((certificate, key_path)) = own else { return Ok(builder.with_no_client_auth()) };
    let key = PrivateKeyDer::from_pem_file(key_path).map_err(|error| match error {
        pem::Error::NoItemsFound => about(key_path, "there is no private key in it, or it has a passphrase"),
        error => about(key_path, error),
    })?;
    builder.with_client_auth_cert(certificates(certificate)?, key).map_err(|error| {
        let reason = error.to_string();
        // rustls has no name of its own for this.
        let is_old = reason.contains("UnsupportedCertVersion");
        about(certificate, if is_old { "it needs version 3, which openssl makes with -extfile" } else { &reason })
    })
}

fn web_verifier(authorities: Option<&Path>) -> Result<Arc<WebPkiServerVerifier>, Error> {
    let mut roots = RootCertStore::empty();
    for authority in trusted_certificates(authorities)? {
        // A system's list may have certificates that rustls cannot read.
        if let (Err(error), Some(path)) = (roots.add(authority), authorities) {
            return Err(about(path, error));
        }
    }
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), crypto_provider()).build();
    verifier.map_err(|error| Error::Invalid(error.to_string()))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, Error> {
    let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match read.map_err(|error| about(path, error))? {
        none if none.is_empty() => Err(about(path, "there is no certificate in it")),
        chain => Ok(chain),
    }
}

fn about(path: &Path, reason: impl std::fmt::Display) -> Error {
    Error::Invalid(format!("{}: {reason}", path.display()))
}

/// The socket of a connection. As with tokio's, callers await readiness and then try the I/O.
#[derive(Debug)]
pub(crate) struct Socket {
    tcp: TcpStream,
    tls: Option<Box<ClientConnection>>,
}

/// Lets rustls read from a socket and write to it.
struct Records<'a>(&'a TcpStream);

impl Read for Records<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.try_read(buffer)
    }
}

impl Write for Records<'_> {
    fn write(&mut self, records: &[u8]) -> io::Result<usize> {
        self.0.try_write(records)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Socket {
    /// Connects, and performs the TLS handshake if `tls` is given.
    pub async fn connect(address: &Address, tls: Option<&Tls>) -> io::Result<Self> {
        let tcp = TcpStream::connect((address.host.as_str(), address.port)).await?;
        tcp.set_nodelay(true)?;
        let Some(Tls(config)) = tls else { return Ok(Self { tcp, tls: None }) };
        let name = ServerName::try_from(address.host.clone()).map_err(io::Error::other)?;
        let tls = ClientConnection::new(Arc::clone(config), name).map_err(io::Error::other)?;
        let mut socket = Self { tcp, tls: Some(Box::new(tls)) };
        socket.shake_hands().await.map_err(|error| {
            let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
            match cause {
                Some(rustls::Error::InvalidMessage(_)) => {
                    io::Error::new(io::ErrorKind::InvalidData, "it speaks no TLS at this port")
                }
                Some(rustls::Error::General(reason)) => io::Error::new(io::ErrorKind::InvalidData, reason.clone()),
                // One side rejected the other's certificate, so a retry cannot help.
                Some(_) => io::Error::new(io::ErrorKind::InvalidData, error),
                _ => error,
            }
        })?;
        Ok(socket)
    }

    async fn shake_hands(&mut self) -> io::Result<()> {
        while self.tls.as_ref().is_some_and(|tls| tls.is_handshaking()) {
            let wanted = if self.has_unsent() { Interest::WRITABLE } else { Interest::READABLE };
            let ready = self.ready(wanted).await?;
            if ready.is_writable() {
                self.send()?;
            }
            if ready.is_readable() && self.read_records()? == Some(0) {
                return Err(io::Error::other("it has closed the connection, and may speak no TLS"));
            }
        }
        Ok(())
    }

    pub async fn ready(&self, interest: Interest) -> io::Result<tokio::io::Ready> {
        self.tcp.ready(interest).await
    }

    /// Whether encrypted bytes wait until the socket takes more.
    pub fn has_unsent(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.wants_write())
    }

    /// Sends waiting records, as far as the socket takes them.
    fn send(&mut self) -> io::Result<()> {
        while let Some(tls) = self.tls.as_mut().filter(|tls| tls.wants_write()) {
            match tls.write_tls(&mut Records(&self.tcp)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                sent => sent?,
            };
        }
        Ok(())
    }

    /// Writes as much of `bytes` as possible without blocking.
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.tcp.try_write(bytes) };
        let taken = tls.writer().write(bytes)?;
        self.send()?;
        Ok(taken)
    }

    /// Appends what has arrived to `buffer`. 0: the server has closed the connection.
    pub fn try_read(&mut self, buffer: &mut BytesMut) -> io::Result<usize> {
        if self.tls.is_none() {
            return self.try_read_plain(buffer);
        }
        let before = buffer.len();
        // The handshake may have brought a first reply with it.
        self.take(buffer)?;
        while buffer.len() == before {
            if self.read_records()? == Some(0) {
                return Ok(0);
            }
            self.take(buffer)?;
        }
        Ok(buffer.len() - before)
    }

    fn try_read_plain(&self, buffer: &mut BytesMut) -> io::Result<usize> {
        let room = buffer.capacity() - buffer.len();
        let mut count = 0;
        let read = self.tcp.try_io(Interest::READABLE, || {
            count = self.tcp.try_read_buf(buffer)?;
            // A short read has emptied the socket, so it is not readable any more. Without this, each reply costs a
            // second system call, which finds nothing.
            let is_empty = cfg!(unix) && count > 0 && count < room;
            if is_empty { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
        });
        if count > 0 { Ok(count) } else { read.map(|()| 0) }
    }

    /// Reads records that have arrived. `Some(0)`: there will be no more.
    fn read_records(&mut self) -> io::Result<Option<usize>> {
        let Some(tls) = &mut self.tls else { return Ok(None) };
        let count = match tls.read_tls(&mut Records(&self.tcp)) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && tls.is_handshaking() => return Ok(None),
            count => count?,
        };
        if let Err(error) = tls.process_new_packets() {
            // Sends the TLS alert to the server.
            let _ = self.send();
            return Err(io::Error::other(error));
        }
        Ok(Some(count))
    }

    /// Moves decrypted bytes to `buffer`.
    fn take(&mut self, buffer: &mut BytesMut) -> io::Result<()> {
        let Some(tls) = &mut self.tls else { return Ok(()) };
        match io::copy(&mut tls.reader(), &mut buffer.writer()) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
    }
}
