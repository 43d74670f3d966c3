//! Client certificates: their common names and expiry times, and the subjects of refused ones for the log.

use super::resumption::set_session_end;
use larder_base::clock::UnixMs;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use std::cell::RefCell;
use std::sync::Arc;
use x509_cert::Version;
use x509_cert::der::asn1::ObjectIdentifier;
use x509_cert::der::{Decode, Tag, Tagged};

/// Attribute of a subject that names the user (`tls-auth-clients-user CN`).
const COMMON_NAME: ObjectIdentifier = ObjectIdentifier::new_unwrap("2.5.4.3");
/// Maximum length of a logged subject, which is untrusted input.
const SUBJECT_CHARS_MAX: usize = 200;

thread_local! {
    static REFUSED: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Takes the subject of the certificate that this thread refused last. rustls reports only the reason.
pub(super) fn take_refused() -> Option<String> {
    REFUSED.take()
}

/// The common name of a certificate's subject.
pub(super) fn common_name(certificate: &CertificateDer<'_>) -> Option<Vec<u8>> {
    let certificate = x509_cert::Certificate::from_der(certificate).ok()?;
    let subject = certificate.tbs_certificate().subject();
    let name = subject.iter().find(|attribute| attribute.oid == COMMON_NAME)?;
    let is_text = matches!(name.value.tag(), Tag::Utf8String | Tag::PrintableString | Tag::Ia5String);
    is_text.then(|| name.value.value().to_vec())
}

/// The earliest expiry time of some certificates.
pub(super) fn first_end<'a>(all: impl IntoIterator<Item = &'a CertificateDer<'a>>) -> Result<UnixMs, String> {
    all.into_iter().try_fold(UnixMs::MAX, |first_ms, der| {
        let certificate = x509_cert::Certificate::from_der(der).map_err(|error| error.to_string())?;
        Ok(first_ms.min(certificate.tbs_certificate().validity().not_after.to_unix_duration().as_millis() as UnixMs))
    })
}

fn subject(certificate: &CertificateDer<'_>) -> String {
    let Ok(known) = x509_cert::Certificate::from_der(certificate) else { return "unreadable".to_owned() };
    let subject = known.tbs_certificate().subject().to_string();
    let subject: String = subject.chars().take(SUBJECT_CHARS_MAX).flat_map(char::escape_debug).collect();
    match known.tbs_certificate().version() {
        Version::V3 => subject,
        _ => format!("{subject}; it needs version 3, which openssl makes with -extfile"),
    }
}

/// Delegates to another verifier, and records the subject of a refused certificate, or the end of an accepted one.
#[derive(Debug)]
pub(super) struct NotingVerifier(pub Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for NotingVerifier {
    fn offer_client_auth(&self) -> bool {
        self.0.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.0.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified = self.0.verify_client_cert(end_entity, intermediates, now);
        match verified {
            Ok(_) => set_session_end(first_end(intermediates.iter().chain([end_entity])).unwrap_or(0)),
            Err(_) => REFUSED.set(Some(subject(end_entity))),
        }
        verified
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, DnType, KeyPair};

    #[test]
    fn a_name_is_taken_as_it_is() {
        let of = |names: &[(DnType, &str)]| {
            let mut params = CertificateParams::new(Vec::default()).unwrap();
            params.distinguished_name = rcgen::DistinguishedName::new();
            names.iter().for_each(|(kind, name)| params.distinguished_name.push(kind.clone(), *name));
            params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone()
        };
        let shop = of(&[(DnType::OrganizationName, "office"), (DnType::CommonName, "shop")]);
        assert_eq!(common_name(&shop).unwrap(), b"shop");
        assert!(subject(&shop).contains("CN=shop"), "{}", subject(&shop));
        // This must not match the user `shop`.
        assert_eq!(common_name(&of(&[(DnType::CommonName, "shop\0x")])).unwrap(), b"shop\0x");
        assert_eq!(common_name(&of(&[(DnType::OrganizationName, "office")])), None);
        let long = subject(&of(&[(DnType::CommonName, &"\n".repeat(1000))]));
        assert!(!long.contains('\n') && long.len() < 3 * SUBJECT_CHARS_MAX, "{long}");
    }
}
