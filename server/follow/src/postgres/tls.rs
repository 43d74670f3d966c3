//! The TLS configuration for `sslmode` and its related parameters.

use super::parameters::Parameters;
use crate::verification::certificate::Certificate;
use crate::verification::{HostCheck, Verifier};
use larder_client::crypto_provider;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::kx_group::SECP384R1;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, SupportedProtocolVersion};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// libpq's `sslmode`, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SslMode {
    Disable,
    Allow,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

/// What the URL and the files in `~/.postgresql` say about TLS.
#[derive(Clone)]
pub(super) struct TlsPolicy {
    pub mode: SslMode,
    /// Whether the handshake begins without a request for it.
    pub is_direct: bool,
    sends_name: bool,
    versions: Vec<&'static SupportedProtocolVersion>,
    /// A file of CA certificates. Without one, `verify-full` uses those of the system.
    authorities: Option<PathBuf>,
    /// The client certificate and its key.
    own: Option<(PathBuf, PathBuf)>,
}

impl TlsPolicy {
    pub fn read(parameters: &Parameters, home: Option<&Path>) -> Result<Self, String> {
        let default = |name: &str| Some(home?.join(".postgresql").join(name)).filter(|path| path.exists());
        let file = |parameter: &str, name: &str| parameters.get(parameter).map(PathBuf::from).or_else(|| default(name));
        parameters.choice("gssencmode", &["disable", "prefer"])?;
        let mode = mode(parameters)?;
        let authorities = file("sslrootcert", "root.crt").filter(|path| path.as_os_str() != "system");
        if mode == SslMode::VerifyCa && authorities.is_none() {
            return Err("sslmode=verify-ca needs sslrootcert=FILE".into());
        }
        if let Some(path) = default("root.crl").filter(|_| authorities.is_some() && mode != SslMode::Disable) {
            return Err(about(&path, "revocation lists cannot be checked; run the feed with another HOME"));
        }
        let is_direct = parameters.choice("sslnegotiation", &["postgres", "direct"])? == Some("direct");
        if is_direct && mode < SslMode::Require {
            return Err("sslnegotiation=direct needs sslmode=require or stronger".into());
        }
        let is_anonymous = parameters.choice("sslcertmode", &["disable", "allow"])? == Some("disable");
        let own = file("sslcert", "postgresql.crt").zip(file("sslkey", "postgresql.key"));
        if own.is_none() && !is_anonymous && parameters.get("sslcert").or(parameters.get("sslkey")).is_some() {
            return Err("give both sslcert and sslkey. A CA certificate, Prisma's sslcert, is sslrootcert here".into());
        }
        Ok(Self {
            mode,
            is_direct,
            sends_name: parameters.choice("sslsni", &["0", "1"])? != Some("0"),
            versions: versions(parameters)?,
            authorities,
            own: own.filter(|_| !is_anonymous),
        })
    }

    /// Reads the files again, so that a new connection uses renewed certificates.
    pub fn config(&self, host: &str) -> Result<ClientConfig, String> {
        let mut provider = Arc::unwrap_or_clone(crypto_provider());
        // Postgres before version 18 accepts a single group, which may be this one.
        provider.kx_groups.push(SECP384R1);
        let own = self.own.as_ref().map(|(certificate, key)| identity(certificate, key, &provider)).transpose()?;
        let host = (self.mode == SslMode::VerifyFull).then(|| host.to_owned());
        let roots = match &self.authorities {
            Some(path) => Some(certificates(path)?),
            None => host.is_some().then(|| rustls_native_certs::load_native_certs().certs),
        };
        let verifier = Arc::new(Verifier {
            roots,
            host: host.map_or(HostCheck::Off, HostCheck::Only),
            algorithms: provider.signature_verification_algorithms,
        });
        let builder = ClientConfig::builder_with_provider(Arc::new(provider)).with_protocol_versions(&self.versions);
        let builder =
            builder.map_err(|error| error.to_string())?.dangerous().with_custom_certificate_verifier(verifier);
        let mut config = match own {
            Some(own) => builder.with_client_cert_resolver(Arc::new(own)),
            None => builder.with_no_client_auth(),
        };
        config.enable_sni = self.sends_name;
        config.alpn_protocols = vec![b"postgresql".to_vec()];
        Ok(config)
    }
}

/// The strongest mode that any parameter asks for.
fn mode(parameters: &Parameters) -> Result<SslMode, String> {
    let mut asked = None;
    for name in ["sslmode", "ssl", "requiressl"] {
        asked = asked.max(Some(match (name, parameters.get(name)) {
            (_, None) | ("requiressl", Some("0")) => continue,
            (_, Some("disable")) | ("ssl", Some("false" | "0")) => SslMode::Disable,
            (_, Some("allow")) => SslMode::Allow,
            (_, Some("prefer")) => SslMode::Prefer,
            (_, Some("require" | "no-verify")) | ("ssl" | "requiressl", Some("true" | "1")) => SslMode::Require,
            (_, Some("verify-ca")) => SslMode::VerifyCa,
            (_, Some("verify-full")) => SslMode::VerifyFull,
            _ => return Err(format!("{name} must be disable, allow, prefer, require, verify-ca or verify-full")),
        }));
    }
    let is_strict = parameters.choice("sslaccept", &["strict", "accept_invalid_certs"])? == Some("strict");
    Ok(match (asked.unwrap_or(SslMode::Prefer), parameters.get("sslrootcert")) {
        (SslMode::Disable, _) => SslMode::Disable,
        (_, root) if is_strict || root == Some("system") => SslMode::VerifyFull,
        (mode, Some(_)) => mode.max(SslMode::VerifyCa),
        (mode, None) => mode,
    })
}

fn versions(parameters: &Parameters) -> Result<Vec<&'static SupportedProtocolVersion>, String> {
    let names = ["TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3"];
    let min = parameters.choice("ssl_min_protocol_version", &names)?;
    match (min, parameters.choice("ssl_max_protocol_version", &names[2..])?) {
        (Some("TLSv1.3"), Some("TLSv1.2")) => Err("ssl_min_protocol_version exceeds ssl_max_protocol_version".into()),
        (Some("TLSv1.3"), _) => Ok(vec![&TLS13]),
        (_, Some("TLSv1.2")) => Ok(vec![&TLS12]),
        _ => Ok(vec![&TLS13, &TLS12]),
    }
}

/// Loads a client certificate. rustls's own comparison with the key would refuse one of X.509 version 1.
fn identity(certificate: &Path, key: &Path, provider: &CryptoProvider) -> Result<SingleCertAndKey, String> {
    let chain = certificates(certificate)?;
    let bytes = std::fs::read(key).map_err(|error| about(key, error))?;
    let der = PrivateKeyDer::from_pem_slice(&bytes).ok().or_else(|| PrivateKeyDer::try_from(bytes).ok());
    let der = der.ok_or_else(|| about(key, "sslkey must be a private key without a passphrase"))?;
    let signer = provider.key_provider.load_private_key(der).map_err(|error| about(key, error))?;
    if Certificate::parse(&chain[0]).map(|own| own.public_key) != signer.public_key().as_deref() {
        return Err(about(key, format_args!("it is not the key of {}", certificate.display())));
    }
    Ok(CertifiedKey::new(chain, signer).into())
}

/// The certificates of a file, of which there is at least one.
fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let all = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let all: Vec<_> = all.map_err(|error| about(path, error))?;
    if all.is_empty() { Err(about(path, "it has no certificate in PEM format")) } else { Ok(all) }
}

fn about(path: &Path, reason: impl std::fmt::Display) -> String {
    format!("{}: {reason}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_strongest_request_decides_the_mode() {
        for (query, mode) in [
            ("", Some(SslMode::Prefer)),
            ("sslmode=allow", Some(SslMode::Allow)),
            ("sslmode=no-verify", Some(SslMode::Require)),
            ("ssl=true&sslmode=disable", Some(SslMode::Require)),
            ("requiressl=1", Some(SslMode::Require)),
            ("sslmode=verify-full&ssl=true", Some(SslMode::VerifyFull)),
            ("sslmode=require&sslaccept=strict", Some(SslMode::VerifyFull)),
            ("sslrootcert=ca.pem", Some(SslMode::VerifyCa)),
            ("sslrootcert=system", Some(SslMode::VerifyFull)),
            ("sslmode=verify-ca", None),
            ("sslmode=yes", None),
        ] {
            let parameters = Parameters::read(&format!("postgres://?{query}"), &|_| None).unwrap();
            assert_eq!(TlsPolicy::read(&parameters, None).ok().map(|policy| policy.mode), mode, "{query}");
        }
    }
}
