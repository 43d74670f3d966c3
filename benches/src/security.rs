//! Certificates for servers that are measured over TLS, and for their clients.

use cluster_harness::process::{Authority, Security};
use rustls::ClientConfig;
use rustls::client::Resumption;
use std::io;
use std::sync::Arc;
use tempfile::TempDir;

/// A server's certificate and a client's. Servers read the files when they start, so these may be gone later.
pub struct Certificates {
    authority: Authority,
    _directory: TempDir,
}

impl Certificates {
    /// Makes them in a new directory.
    ///
    /// # Errors
    /// If the directory cannot be created.
    pub fn make() -> io::Result<Self> {
        let directory = tempfile::tempdir()?;
        let authority = Authority::new(directory.path());
        authority.sign("server");
        authority.sign("client");
        Ok(Self { authority, _directory: directory })
    }

    /// The flags of a server. Clients may show a certificate.
    pub fn flags(&self) -> Vec<String> {
        [self.authority.flags("server"), vec!["--tls-auth-clients".to_owned(), "optional".to_owned()]].concat()
    }

    /// TLS settings for clients without a certificate. Every connection performs a full handshake.
    pub fn client(&self) -> Security {
        self.authority.client(None)
    }

    /// The same for clients that present a certificate or resume their sessions.
    pub fn client_with(&self, certificate: bool, resume: bool) -> Security {
        let mut config = ClientConfig::clone(&self.authority.client(certificate.then_some("client")));
        if resume {
            config.resumption = Resumption::default();
        }
        Arc::new(config)
    }
}
