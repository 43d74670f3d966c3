//! The contents of an X.509 certificate of any version.

use rustls::pki_types::{SignatureVerificationAlgorithm, UnixTime};
use sha2::{Digest, Sha224, Sha256, Sha384, Sha512};
use std::net::IpAddr;
use x509_cert::der::asn1::{AnyRef, BitStringRef};
use x509_cert::der::oid::AssociatedOid;
use x509_cert::der::oid::db::{rfc4519, rfc5280, rfc5912};
use x509_cert::der::{Decode, Reader, SliceReader};
use x509_cert::ext::Extensions;
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, ExtendedKeyUsage, KeyUsage, SubjectAltName};
use x509_cert::name::Name;
use x509_cert::spki::{AlgorithmIdentifierRef, ObjectIdentifier};
use x509_cert::time::Validity;

/// The DER tags of the optional fields `[0]` and `[3]`.
const FIELD_0: u8 = 0xa0;
const FIELD_3: u8 = 0xa3;

/// The extensions that the methods here read.
const READ_EXTENSIONS: [ObjectIdentifier; 4] =
    [BasicConstraints::OID, KeyUsage::OID, ExtendedKeyUsage::OID, SubjectAltName::OID];
/// The others that OpenSSL allows to be critical.
const OTHER_KNOWN_EXTENSIONS: [ObjectIdentifier; 7] = [
    NETSCAPE_TYPE,
    rfc5280::ID_CE_NAME_CONSTRAINTS,
    rfc5280::ID_CE_CERTIFICATE_POLICIES,
    rfc5280::ID_CE_POLICY_CONSTRAINTS,
    rfc5280::ID_CE_POLICY_MAPPINGS,
    rfc5280::ID_CE_INHIBIT_ANY_POLICY,
    rfc5280::ID_CE_CRL_DISTRIBUTION_POINTS,
];
/// `nsCertType`, the predecessor of the extended key usage, and its flag for TLS servers.
const NETSCAPE_TYPE: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.16.840.1.113730.1.1");
const NETSCAPE_SERVER: u8 = 0x40;

pub(crate) type Algorithms<'a> = &'a [&'a dyn SignatureVerificationAlgorithm];

/// The fields in their original encoding, which signatures cover. Most are decoded only for a check, so that an
/// oddity does not matter in a mode that checks nothing.
pub(crate) struct Certificate<'a> {
    pub der: &'a [u8],
    signed: &'a [u8],
    algorithm: &'a [u8],
    signature: &'a [u8],
    is_version_1: bool,
    pub issuer: &'a [u8],
    validity: &'a [u8],
    pub subject: &'a [u8],
    pub public_key: &'a [u8],
    extensions: Extensions,
}

impl<'a> Certificate<'a> {
    pub fn parse(der: &'a [u8]) -> Option<Self> {
        let [signed, algorithm, signature] = elements(der)?[..] else { return None };
        let fields = elements(signed)?;
        let is_version_1 = fields.first()?[0] != FIELD_0;
        let fields = &fields[usize::from(!is_version_1)..];
        let &[_serial, signed_algorithm, issuer, validity, subject, public_key, ref optional @ ..] = fields else {
            return None;
        };
        let extensions = match optional.iter().find(|field| field[0] == FIELD_3) {
            Some(field) => Extensions::from_der(contents(field)?).ok()?,
            None => Vec::new(),
        };
        let signature = bits(signature).filter(|_| algorithm == signed_algorithm)?;
        Some(Self {
            der,
            signed,
            algorithm,
            signature,
            is_version_1,
            issuer,
            validity,
            subject,
            public_key,
            extensions,
        })
    }

    /// Whether its key has signed `message` with one of the `algorithms`.
    pub fn has_signed(&self, message: &[u8], signature: &[u8], algorithms: Algorithms<'_>) -> bool {
        let Some(&[kind, key]) = elements(self.public_key).as_deref() else { return false };
        let algorithm = algorithms.iter().find(|algorithm| Some(&*algorithm.public_key_alg_id()) == contents(kind));
        let Some((algorithm, key)) = algorithm.zip(bits(key)) else { return false };
        algorithm.verify_signature(key, message, signature).is_ok()
    }

    pub fn is_signed_by(&self, issuer: &Self, algorithms: Algorithms<'_>) -> bool {
        let mut algorithms = algorithms.to_vec();
        algorithms.retain(|algorithm| Some(&*algorithm.signature_alg_id()) == contents(self.algorithm));
        issuer.has_signed(self.signed, self.signature, &algorithms)
    }

    pub fn is_self_issued(&self) -> bool {
        self.issuer == self.subject
    }

    pub fn is_valid_at(&self, now: UnixTime) -> bool {
        <Validity>::from_der(self.validity).is_ok_and(|Validity { not_before, not_after, .. }| {
            let [from, to] = [not_before, not_after].map(|time| time.to_unix_duration().as_secs());
            (from..to).contains(&now.as_secs())
        })
    }

    /// Whether an extension passes `test`, or `None` if it is absent. One that is malformed or repeated fails.
    fn extension<T: AssociatedOid + for<'b> Decode<'b>>(&self, test: impl FnOnce(T) -> bool) -> Option<bool> {
        let mut found = self.extensions.iter().filter(|extension| extension.extn_id == T::OID);
        Some(T::from_der(found.next()?.extn_value.as_bytes()).is_ok_and(test) && found.next().is_none())
    }

    /// Whether it is a CA's. As in OpenSSL, a trusted root need not say so if it is of version 1, or has a key usage.
    pub fn is_authority(&self, is_trusted: bool) -> bool {
        let signs = self.extension(|usage: KeyUsage| usage.key_cert_sign());
        let is_implied = is_trusted && self.is_self_issued() && (self.is_version_1 || signs.is_some());
        signs != Some(false) && self.extension(|constraints: BasicConstraints| constraints.ca).unwrap_or(is_implied)
    }

    /// Whether `count` CAs may stand between this one and a server.
    pub fn allows_intermediates(&self, count: u8) -> bool {
        self.extension(|basic: BasicConstraints| basic.path_len_constraint.is_none_or(|max| count <= max))
            != Some(false)
    }

    pub fn is_for_servers(&self) -> bool {
        self.extension(|usage: ExtendedKeyUsage| usage.0.contains(&rfc5280::ID_KP_SERVER_AUTH)) != Some(false)
    }

    pub fn is_for_handshakes(&self) -> bool {
        let fits = |usage: KeyUsage| usage.digital_signature() || usage.key_encipherment() || usage.key_agreement();
        self.extension(fits) != Some(false)
    }

    /// Whether its Netscape certificate type, if it has one, includes TLS servers.
    pub fn has_server_type(&self) -> bool {
        self.extensions.iter().filter(|extension| extension.extn_id == NETSCAPE_TYPE).all(|extension| {
            let flags = BitStringRef::from_der(extension.extn_value.as_bytes());
            flags.is_ok_and(|flags| flags.raw_bytes().first().is_some_and(|first| first & NETSCAPE_SERVER != 0))
        })
    }

    pub fn has_unknown_critical_extension(&self) -> bool {
        let is_known = |id| READ_EXTENSIONS.contains(id) || OTHER_KNOWN_EXTENSIONS.contains(id);
        self.extensions.iter().any(|extension| extension.critical && !is_known(&extension.extn_id))
    }

    /// Whether it has name constraints, or a critical extension that no method here reads.
    pub fn has_other_constraints(&self) -> bool {
        self.extensions.iter().any(|extension| {
            extension.extn_id == rfc5280::ID_CE_NAME_CONSTRAINTS
                || (extension.critical && !READ_EXTENSIONS.contains(&extension.extn_id))
        })
    }

    /// Whether it names `host`. As in libpq, the common name counts unless an alternative name is of the host's kind.
    pub fn names(&self, host: &str) -> bool {
        let address = host.parse().ok().map(|address| match address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        });
        let is_common_name = Name::from_der(self.subject).is_ok_and(|subject| {
            let name = subject.iter().find(|attribute| attribute.oid == rfc4519::CN);
            name.is_some_and(|name| matches_host(name.value.value(), host))
        });
        let is_named = self.extension(|SubjectAltName(names)| {
            let mut has_same_kind = false;
            for name in names {
                match name {
                    GeneralName::DnsName(name) if matches_host(name.as_bytes(), host) => return true,
                    GeneralName::IpAddress(octets) if Some(octets.as_bytes()) == address.as_deref() => return true,
                    GeneralName::DnsName(_) => has_same_kind |= address.is_none(),
                    GeneralName::IpAddress(_) => has_same_kind |= address.is_some(),
                    _ => {}
                }
            }
            is_common_name && !has_same_kind
        });
        is_named.unwrap_or(is_common_name)
    }

    /// The channel binding `tls-server-end-point`: its hash by the function of its signature, with SHA-256 in place
    /// of MD5 and SHA-1.
    pub fn binding_hash(&self) -> Option<Vec<u8>> {
        use rfc5912::*;
        const ECDSA_WITH_SHA_1: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.4.1");
        let mut id = AlgorithmIdentifierRef::from_der(self.algorithm).ok()?.oid;
        if id == ID_RSASSA_PSS {
            id = match elements(elements(self.algorithm)?.get(1)?)?.iter().find(|field| field[0] == FIELD_0) {
                Some(hash) => AlgorithmIdentifierRef::from_der(contents(hash)?).ok()?.oid,
                None => ID_SHA_1,
            };
        }
        Some(match id {
            MD_5_WITH_RSA_ENCRYPTION | SHA_1_WITH_RSA_ENCRYPTION | ECDSA_WITH_SHA_1 | ID_SHA_1 => {
                Sha256::digest(self.der).to_vec()
            }
            SHA_224_WITH_RSA_ENCRYPTION | ECDSA_WITH_SHA_224 | ID_SHA_224 => Sha224::digest(self.der).to_vec(),
            SHA_256_WITH_RSA_ENCRYPTION | ECDSA_WITH_SHA_256 | ID_SHA_256 => Sha256::digest(self.der).to_vec(),
            SHA_384_WITH_RSA_ENCRYPTION | ECDSA_WITH_SHA_384 | ID_SHA_384 => Sha384::digest(self.der).to_vec(),
            SHA_512_WITH_RSA_ENCRYPTION | ECDSA_WITH_SHA_512 | ID_SHA_512 => Sha512::digest(self.der).to_vec(),
            _ => return None,
        })
    }
}

/// A leading `*.` in `pattern` stands for one label.
fn matches_host(pattern: &[u8], host: &str) -> bool {
    match pattern.strip_prefix(b"*.").zip(host.split_once('.')) {
        Some((domain, (label, rest))) => {
            !label.is_empty() && !rest.is_empty() && domain.eq_ignore_ascii_case(rest.as_bytes())
        }
        None => pattern.eq_ignore_ascii_case(host.as_bytes()),
    }
}

/// A DER value without its tag and length.
fn contents(der: &[u8]) -> Option<&[u8]> {
    AnyRef::from_der(der).ok().map(AnyRef::value)
}

fn bits(der: &[u8]) -> Option<&[u8]> {
    BitStringRef::from_der(der).ok()?.as_bytes()
}

/// The elements of a DER sequence, each with its tag and length.
fn elements(der: &[u8]) -> Option<Vec<&[u8]>> {
    let mut reader = SliceReader::new(contents(der)?).ok()?;
    std::iter::from_fn(|| (!reader.is_finished()).then(|| reader.tlv_bytes().ok())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_one_whole_label() {
        assert!(matches_host(b"*.Shop.test", "db.shop.test") && matches_host(b"DB", "db"));
        assert!(["shop.test", ".shop.test", "a.db.shop.test"].iter().all(|host| !matches_host(b"*.shop.test", host)));
        assert!(["*", "d*.test", "db.*", "db.test\0.a"].iter().all(|name| !matches_host(name.as_bytes(), "db.test")));
    }

    #[test]
    fn malformed_certificates_are_not_read() {
        for der in [&b""[..], b"\x30\x00", b"\x30\x02\x30\x05", b"\x30\x06\x30\x00\x30\x00\x03\x00"] {
            assert!(Certificate::parse(der).is_none());
        }
    }
}
