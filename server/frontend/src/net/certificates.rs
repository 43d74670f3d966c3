//! The node's TLS certificates, which can be reloaded at run time.

use super::cipher_suites::{self, allowed_cryptography};
use super::client_certificates::{NotingVerifier, first_end};
use super::resumption;
use super::tls::Tls;
use larder_base::clock;
use larder_base::clock::UnixMs;
use larder_client::AnyName;
use larder_config::{Rotation, Secret, SettingName, Settings, setting};
use larder_peer::{PeerCertificates, PeerTls, TlsMode};
use parking_lot::RwLock;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ClientCertVerifierBuilder, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig, ServerConnection};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;
use x509_cert::der::Decode;

/// The settings that name a file.
const FILES: [SettingName; 3] = [setting!("tls-cert-file"), setting!("tls-key-file"), setting!("tls-ca-cert-file")];
/// The settings for a separate client certificate and key, used on outgoing connections.
const CLIENT_FILES: [SettingName; 2] = [setting!("tls-client-cert-file"), setting!("tls-client-key-file")];

/// The TLS configuration for new connections.
pub struct Certificates {
    current: RwLock<(TlsConfigs, Version)>,
}

/// The configuration built from the certificate files.
struct TlsConfigs {
    clients: Arc<ServerConfig>,
    policy: ClientPolicy,
    /// The replaced CA certificates that `clients` still trusts.
    replaced: Vec<Vec<u8>>,
    /// For the HTTP port, which asks for no certificates.
    http: Arc<ServerConfig>,
    peers: PeerTls,
    ends_ms: Vec<(SettingName, UnixMs)>,
}

/// What the configuration for clients is built from.
struct ClientPolicy {
    own: CertifiedKey,
    /// The certificates of `tls-ca-cert-file`, in DER.
    authorities: Vec<Vec<u8>>,
    /// The value of `tls-auth-clients`.
    wanted: String,
    provider: Arc<CryptoProvider>,
    /// The value of `tls-session-caching`.
    resumes: bool,
}

impl ClientPolicy {
    /// The configuration that also trusts the CA certificates `replaced`.
    fn config(&self, replaced: &[Vec<u8>]) -> Result<Arc<ServerConfig>, String> {
        let Self { own, authorities, wanted, provider, resumes } = self;
        if wanted == "no" {
            return own.server(provider, None, *resumes);
        }
        if authorities.is_empty() {
            let file = FILES[2];
            return Err(format!(
                "tls-auth-clients {wanted} needs {file}, the CA of the clients' certificates. Or set it to no"
            ));
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities.iter().chain(replaced).map(|der| CertificateDer::from(&der[..])));
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider));
        let verifier = if wanted == "optional" { verifier.allow_unauthenticated() } else { verifier };
        own.server(provider, Some(verifier), *resumes)
    }
}

/// The file names, with their inodes and modification times. A file may be replaced by one of the same age.
type Version = Vec<(String, Option<(u64, SystemTime)>)>;

impl TlsConfigs {
    /// Records these CAs as the ones in use, and trusts earlier ones for clients during their grace period.
    fn trust_replaced(&mut self, settings: &Settings) -> Result<(), String> {
        let rotation = Rotation::of(settings);
        rotation.set(Secret::ClientCa, &self.policy.authorities);
        let replaced = rotation.replaced(Secret::ClientCa);
        if replaced != self.replaced {
            (self.clients, self.replaced) = (self.policy.config(&replaced)?, replaced);
        }
        Ok(())
    }
}

impl Certificates {
    /// Reads the files that the settings name.
    ///
    /// # Errors
    /// If a file is missing or invalid; the message names it.
    pub fn load(settings: &Settings) -> Result<Self, String> {
        let version = version(settings);
        let mut configs = read(settings)?;
        configs.trust_replaced(settings)?;
        Ok(Self { current: RwLock::new((configs, version)) })
    }

    /// Reloads the files if they have changed. Open connections are not affected.
    ///
    /// # Errors
    /// If the files are invalid; the previous certificates then stay in use.
    pub fn renew(&self, settings: &Settings) -> Result<bool, String> {
        // A grace period ends even if the files are invalid.
        self.current.write().0.trust_replaced(settings)?;
        let version = version(settings);
        if self.current.read().1 == version {
            return Ok(false);
        }
        let read = read(settings);
        let mut current = self.current.write();
        current.1 = version;
        let mut new = read?;
        // Only the node's own certificates are checked: an expired CA certificate beside valid ones does no harm.
        let now = clock::unix_ms();
        for own in [FILES[0], CLIENT_FILES[0]] {
            let is_over =
                |loaded: &TlsConfigs| loaded.ends_ms.iter().any(|(file, end_ms)| *file == own && *end_ms < now);
            if is_over(&new) && !is_over(&current.0) {
                return Err(format!("{own} {}: it has already expired", settings.get(own)));
            }
        }
        new.trust_replaced(settings)?;
        // Other nodes may require TLS, and would refuse every new link. Status reports the obstacle.
        if new.peers.mode.is_none() && new.peers.obstacle.is_some() {
            new.peers.certificates = current.0.peers.certificates.take().or(new.peers.certificates);
        }
        current.0 = new;
        Ok(true)
    }

    /// The configuration for HTTPS.
    pub fn http(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.current.read().0.http)
    }

    /// The configuration for peer links.
    pub fn peers(&self) -> PeerTls {
        self.current.read().0.peers.clone()
    }

    /// The earliest expiry time in each certificate file, by setting.
    pub fn ends_ms(&self) -> Vec<(SettingName, UnixMs)> {
        self.current.read().0.ends_ms.clone()
    }

    /// Creates the TLS state of a new connection.
    pub(super) fn begin(&self) -> io::Result<Box<Tls>> {
        let config = Arc::clone(&self.current.read().0.clients);
        let connection = ServerConnection::new(config).map_err(io::Error::other)?;
        Ok(Box::new(Tls::new(connection)))
    }
}

fn version(settings: &Settings) -> Version {
    let changed = |path: &String| std::fs::metadata(path).and_then(|file| Ok((file.ino(), file.modified()?))).ok();
    let others = [setting!("tls-auth-clients"), setting!("tls-cluster"), setting!("tls-session-caching")];
    let names = FILES.into_iter().chain(CLIENT_FILES).chain(others).chain(cipher_suites::SETTINGS);
    // The default of `tls-cluster` changes by itself.
    let files = names.map(|name| if settings.is_given(name) { settings.get(name) } else { String::new() });
    files.map(|path| (path.clone(), changed(&path))).collect()
}

fn read(settings: &Settings) -> Result<TlsConfigs, String> {
    let own = CertifiedKey::read(settings, [FILES[0], FILES[1]])?;
    let has_client_files = CLIENT_FILES.into_iter().any(|name| settings.text(name).is_some());
    let as_client = has_client_files.then(|| CertifiedKey::read(settings, CLIENT_FILES)).transpose()?;
    let provider = allowed_cryptography(settings)?;
    let mut ends_ms: Vec<_> = [&own].into_iter().chain(&as_client).map(|own| (own.files[0], own.end_ms)).collect();
    let mut in_der = Vec::new();
    let authorities = match settings.text(FILES[2]) {
        None => None,
        Some(path) => {
            let all = certificates(FILES[2], &path)?;
            in_der.extend(all.iter().map(|authority| authority.to_vec()));
            let (roots, end_ms) = authorities(&path, all)?;
            ends_ms.push((FILES[2], end_ms));
            Some(roots)
        }
    };
    let mode = settings.is_given(setting!("tls-cluster")).then(|| match &settings.get(setting!("tls-cluster"))[..] {
        "yes" => TlsMode::Yes,
        "optional" => TlsMode::Optional,
        _ => TlsMode::No,
    });
    let guards_logins = settings.is_tls_only() && settings.get(setting!("tls-auth-clients")) == "yes";
    let peers = match &authorities {
        Some(roots) => {
            PeerTls { mode, guards_logins, ..for_peers(&own, as_client.as_ref().unwrap_or(&own), &provider, roots)? }
        }
        None if mode.is_none_or(|mode| mode == TlsMode::No) => {
            PeerTls { mode, obstacle: Some(format!("{} is not set", FILES[2])), ..PeerTls::default() }
        }
        None => return Err(format!("tls-cluster needs {}, the CA of the nodes' certificates", FILES[2])),
    };
    let (wanted, resumes) =
        (settings.get(setting!("tls-auth-clients")), settings.get(setting!("tls-session-caching")) == "yes");
    let http = own.server(&provider, None, resumes)?;
    let policy = ClientPolicy { own, authorities: in_der, wanted, provider, resumes };
    Ok(TlsConfigs { clients: policy.config(&[])?, policy, replaced: Vec::new(), http, peers, ends_ms })
}

/// The configuration for peer links. It verifies the node's own certificates as another node would. Links last long,
/// and resume no sessions.
fn for_peers(
    own: &CertifiedKey,
    as_client: &CertifiedKey,
    provider: &Arc<CryptoProvider>,
    roots: &Arc<RootCertStore>,
) -> Result<PeerTls, String> {
    let of_clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider));
    let of_servers = WebPkiServerVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(provider)).build();
    let of_servers = AnyName::new(of_servers.map_err(|error| error.to_string())?);
    let (name, now) = (ServerName::from(std::net::Ipv4Addr::LOCALHOST), UnixTime::now());
    let as_server = of_servers.verify_server_cert(&own.chain[0], &own.chain[1..], &name, &[], now).err();
    let verifier = of_clients.clone().build().map_err(|error| error.to_string())?;
    let dialing = verifier.verify_client_cert(&as_client.chain[0], &as_client.chain[1..], now).err();
    let explain = |key: &CertifiedKey, role, error| {
        format!("{} does not accept {} for a {role} ({error})", FILES[2], key.files[0])
    };
    let obstacle = as_server.map(|error| explain(own, "server", error));
    let obstacle = obstacle.or_else(|| dialing.map(|error| explain(as_client, "client", error)));
    let (server, client) = (own.server(provider, Some(of_clients), false)?, as_client.client(provider, of_servers)?);
    Ok(PeerTls { certificates: Some(PeerCertificates { server, client }), mode: None, obstacle, guards_logins: false })
}

/// The node's certificate chain and private key.
struct CertifiedKey {
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    /// The settings that name their files.
    files: [SettingName; 2],
    /// The earliest expiry time in the chain.
    end_ms: UnixMs,
}

impl CertifiedKey {
    fn read(settings: &Settings, files: [SettingName; 2]) -> Result<Self, String> {
        let path = |name| settings.text(name).ok_or_else(|| format!("TLS needs {name}"));
        let [certificate, key] = [path(files[0])?, path(files[1])?];
        let chain = certificates(files[0], &certificate)?;
        let key = PrivateKeyDer::from_pem_file(&key).map_err(|error| {
            // Some encrypted keys have the PEM header of an unencrypted one.
            let is_encrypted = std::fs::read_to_string(&key).is_ok_and(|text| text.contains("ENCRYPTED"));
            match error {
                _ if is_encrypted => {
                    format!("{} {key}: the key has a passphrase; `openssl pkey` writes one without", files[1])
                }
                pem::Error::NoItemsFound => format!("{} {key}: there is no private key in it", files[1]),
                error => format!("{} {key}: {}", files[1], unreadable(&error)),
            }
        })?;
        let end_ms = own_end(&chain).map_err(|error| format!("{} {certificate}: {error}", files[0]))?;
        Ok(Self { chain, key, files, end_ms })
    }

    fn unmatched(&self, error: &rustls::Error) -> String {
        format!("{} and {} do not go together: {error}", self.files[0], self.files[1])
    }

    /// The configuration for incoming connections. With a verifier, clients must present a certificate.
    fn server(
        &self,
        provider: &Arc<CryptoProvider>,
        verifier: Option<ClientCertVerifierBuilder>,
        resumes: bool,
    ) -> Result<Arc<ServerConfig>, String> {
        let builder = ServerConfig::builder_with_provider(Arc::clone(provider)).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| error.to_string())?;
        let builder = match verifier {
            None => builder.with_no_client_auth(),
            Some(verifier) => {
                let verifier = verifier.build().map_err(|error| error.to_string())?;
                builder.with_client_cert_verifier(Arc::new(NotingVerifier(verifier)))
            }
        };
        let mut config = builder
            .with_single_cert(self.chain.clone(), self.key.clone_key())
            .map_err(|error| self.unmatched(&error))?;
        let key =
            provider.key_provider.load_private_key(self.key.clone_key()).map_err(|error| self.unmatched(&error))?;
        if !provider.cipher_suites.iter().any(|suite| suite.usable_for_signature_algorithm(key.algorithm())) {
            return Err(format!("tls-ciphers allows no cipher suite for the key in {}", self.files[1]));
        }
        // Use the server's order, since most clients prefer the most expensive cipher suite.
        config.ignore_client_order = true;
        resumption::configure(&mut config, resumes).map_err(|error| error.to_string())?;
        Ok(Arc::new(config))
    }

    /// The configuration for connections to other nodes.
    fn client(&self, provider: &Arc<CryptoProvider>, verifier: AnyName) -> Result<Arc<ClientConfig>, String> {
        let builder = ClientConfig::builder_with_provider(Arc::clone(provider)).with_safe_default_protocol_versions();
        let builder = builder.map_err(|error| error.to_string())?;
        let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = builder
            .with_client_auth_cert(self.chain.clone(), self.key.clone_key())
            .map_err(|error| self.unmatched(&error))?;
        config.resumption = Resumption::disabled();
        Ok(Arc::new(config))
    }
}

fn unreadable(error: &pem::Error) -> String {
    match error {
        pem::Error::MissingSectionEnd { .. } => "it is cut off: a line that begins with -----END is missing".to_owned(),
        pem::Error::Base64Decode(_) => "it is damaged, or not in the PEM format".to_owned(),
        error => error.to_string(),
    }
}

/// Checks the CA certificates of a file, and returns their earliest expiry time too.
fn authorities(path: &str, all: Vec<CertificateDer<'static>>) -> Result<(Arc<RootCertStore>, UnixMs), String> {
    let about = |error: String| format!("{} {path}: {error}", FILES[2]);
    let end_ms = first_end(&all).map_err(about)?;
    let mut roots = RootCertStore::empty();
    for authority in all {
        roots.add(authority).map_err(|error| about(error.to_string()))?;
    }
    Ok((Arc::new(roots), end_ms))
}

/// The earliest expiry time in a node's chain.
fn own_end(chain: &[CertificateDer<'_>]) -> Result<UnixMs, String> {
    let own = x509_cert::Certificate::from_der(&chain[0]).map_err(|error| error.to_string())?;
    if own.tbs_certificate().version() != x509_cert::Version::V3 {
        return Err("clients accept certificates of version 3 alone, which openssl makes with -extfile".to_owned());
    }
    first_end(chain)
}

fn certificates(name: SettingName, path: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let read = CertificateDer::pem_file_iter(Path::new(path)).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    match read.map_err(|error| format!("{name} {path}: {}", unreadable(&error)))? {
        none if none.is_empty() => Err(format!("{name} {path}: there is no certificate in it")),
        chain => Ok(chain),
    }
}
