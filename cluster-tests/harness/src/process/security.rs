//! TLS of the clients in tests.

use larder_client::crypto_provider;
use rustls::client::Resumption;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

/// A client's TLS settings: trusted CAs and client certificate.
pub type Security = Arc<ClientConfig>;

/// TLS settings for clients that trust the CAs in a PEM file and, given a name, present `NAME.pem` with the key
/// `NAME.key`. Every connection performs a full handshake.
///
/// # Panics
/// If a file is missing or invalid.
pub fn security(authorities: &str, name: Option<&str>) -> Security {
    let mut roots = RootCertStore::empty();
    for authority in CertificateDer::pem_file_iter(authorities).expect("a file") {
        roots.add(authority.expect("a certificate")).expect("an authority");
    }
    let builder = ClientConfig::builder_with_provider(crypto_provider()).with_safe_default_protocol_versions();
    let builder = builder.expect("versions").with_root_certificates(roots);
    let mut config = match name {
        None => builder.with_no_client_auth(),
        Some(name) => {
            let certificate = CertificateDer::from_pem_file(format!("{name}.pem")).expect("a certificate");
            let key = PrivateKeyDer::from_pem_file(format!("{name}.key")).expect("a key");
            builder.with_client_auth_cert(vec![certificate], key).expect("a pair")
        }
    };
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

/// What a connection reads from and writes to.
pub trait Stream: Read + Write + Send {}

impl<T: Read + Write + Send> Stream for T {}

/// Performs the TLS handshake with the server at `address`.
pub fn secure(tcp: TcpStream, address: SocketAddr, security: &Security) -> io::Result<impl Stream + use<>> {
    let tls = ClientConnection::new(Arc::clone(security), ServerName::from(address.ip())).map_err(io::Error::other)?;
    let mut stream = StreamOwned::new(tls, tcp);
    while stream.conn.is_handshaking() {
        stream.conn.complete_io(&mut stream.sock)?;
    }
    Ok(stream)
}
