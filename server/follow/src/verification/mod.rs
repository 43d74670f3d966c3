//! Verifies a server's certificate as OpenSSL does, and so libpq.
//!
//! rustls follows the rules of the web. They exclude what the common recipes for Postgres and Redis produce:
//! certificates of X.509 version 1, a CA's certificate as the server's, and a host that is only in the common name. For
//! these, the chain is followed here, and is refused if it has constraints that only rustls evaluates.

pub(crate) mod certificate;

use certificate::{Algorithms, Certificate};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use std::net::IpAddr;

/// The most signatures that the search for a chain checks.
const SIGNATURES_MAX: u8 = 100;
const REMEDY: &str = ". Connect by a name that it has, or turn the check off with --tls-verify-host no";

/// The host that a certificate must name.
#[derive(Debug, Clone)]
pub enum HostCheck {
    Off,
    Only(String),
    /// The host of the connection, or this one, at which the server that has named the other was verified. The members
    /// of a cluster often announce IP addresses, and share a certificate for the cluster's name.
    OwnOr(String),
    /// The host of the connection, unless that is a loopback address.
    OwnUnlessLoopback,
}

impl HostCheck {
    /// The host for which the certificate counts; `None` if it needs none.
    fn find(&self, leaf: &Certificate<'_>, own: &ServerName<'_>) -> Result<Option<String>, String> {
        let own = own.to_str().into_owned();
        let (hosts, remedy) = match self {
            Self::Off => return Ok(None),
            Self::OwnUnlessLoopback if own.parse::<IpAddr>().is_ok_and(|address| address.is_loopback()) => {
                return Ok(None);
            }
            Self::Only(host) => (vec![host], ""),
            Self::OwnOr(given) if *given != own => (vec![given, &own], REMEDY),
            Self::OwnOr(_) | Self::OwnUnlessLoopback => (vec![&own], REMEDY),
        };
        let all = Vec::from_iter(hosts.iter().map(|host| host.as_str())).join(" or ");
        let found = hosts.into_iter().find(|host| leaf.names(host));
        found.cloned().map(Some).ok_or_else(|| format!("does not name the host {all}{remedy}"))
    }
}

#[derive(Debug)]
pub struct Verifier {
    /// The trusted certificates. With `None`, the server only has to hold the key of the certificate that it shows.
    pub roots: Option<Vec<CertificateDer<'static>>>,
    pub host: HostCheck,
    pub algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        own: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let refuse = |reason: &str| Err(Error::General(format!("the server's certificate {reason}")));
        let leaf = parse(der)?;
        if !leaf.is_valid_at(now) {
            return refuse("has expired, or is not valid yet");
        }
        if !leaf.is_for_servers() || !leaf.is_for_handshakes() || !leaf.has_server_type() {
            return refuse("has a key usage that excludes TLS servers");
        }
        let host = match self.host.find(&leaf, own) {
            Ok(host) => host,
            Err(reason) => return refuse(&reason),
        };
        let issuers = Issuers {
            roots: authorities(roots, true, now),
            intermediates: authorities(intermediates, false, now),
            algorithms: self.algorithms.all,
        };
        // A root's name constraints apply only to the certificates below it.
        let is_own_root = leaf.is_self_issued() && roots.contains(der) && !leaf.has_unknown_critical_extension();
        let is_trusted = is_own_root
            || issuers.verify_with_rustls(der, host.as_deref(), now).is_some()
            || (!leaf.has_other_constraints() && issuers.lead_to_root(&leaf));
        if !is_trusted {
            return refuse("has no valid chain of supported signatures to a trusted CA");
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let certificate = parse(der)?;
        let scheme = self.algorithms.mapping.iter().find(|(scheme, _)| *scheme == signed.scheme);
        let is_valid = scheme.is_some_and(|scheme| certificate.has_signed(message, signed.signature(), scheme.1));
        if is_valid { Ok(HandshakeSignatureValid::assertion()) } else { Err(CertificateError::BadSignature.into()) }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature_with_raw_key(message, &parse(der)?.public_key.into(), signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

fn parse(der: &[u8]) -> Result<Certificate<'_>, Error> {
    Certificate::parse(der).ok_or(CertificateError::BadEncoding.into())
}

/// The certificates that may vouch for a server now. rustls does not check this for roots.
fn authorities<'a>(all: &'a [CertificateDer<'_>], are_trusted: bool, now: UnixTime) -> Vec<Certificate<'a>> {
    let all =
        all.iter().filter_map(|der| Certificate::parse(der)).filter(|issuer| !issuer.has_unknown_critical_extension());
    all.filter(|issuer| issuer.is_authority(are_trusted) && issuer.is_for_servers() && issuer.is_valid_at(now))
        .collect()
}

/// The CAs of which a chain may consist.
struct Issuers<'a> {
    roots: Vec<Certificate<'a>>,
    intermediates: Vec<Certificate<'a>>,
    algorithms: Algorithms<'a>,
}

impl Issuers<'_> {
    fn verify_with_rustls(&self, leaf: &CertificateDer<'_>, host: Option<&str>, now: UnixTime) -> Option<()> {
        let leaf = ParsedCertificate::try_from(leaf).ok()?;
        if let Some(host) = host {
            // rustls applies name constraints only to the names that it accepts itself.
            verify_server_name(&leaf, &ServerName::try_from(host).ok()?).ok()?;
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.roots.iter().map(|root| root.der.into()));
        let intermediates: Vec<_> = self.intermediates.iter().map(|issuer| issuer.der.into()).collect();
        verify_server_cert_signed_by_trust_anchor(&leaf, &roots, &intermediates, now, self.algorithms).ok()
    }

    /// Searches breadth first, so that each intermediate CA is needed only once.
    fn lead_to_root(&self, leaf: &Certificate<'_>) -> bool {
        let mut unused: Vec<_> = self.intermediates.iter().collect();
        let (mut reached, mut depth, mut budget) = (vec![leaf], 0, 0..SIGNATURES_MAX);
        while !reached.is_empty() {
            let mut continues = |issuer: &Certificate<'_>| {
                let mut issued = reached.iter().filter(|child| child.issuer == issuer.subject);
                issuer.allows_intermediates(depth)
                    && !issuer.has_other_constraints()
                    && issued.any(|child| budget.next().is_some() && child.is_signed_by(issuer, self.algorithms))
            };
            if self.roots.iter().any(&mut continues) {
                return true;
            }
            (reached, unused) = unused.into_iter().partition(|issuer| continues(issuer));
            depth += 1;
        }
        false
    }
}

#[cfg(test)]
mod tests;
