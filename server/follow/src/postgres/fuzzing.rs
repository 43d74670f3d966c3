//! Fuzz targets for the decoders of what Postgres sends. Each panics if a guarantee is broken.

use crate::pgoutput::Message;
use crate::verification::certificate::Certificate;
use crate::verification::{HostCheck, Verifier};
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use std::time::Duration;

/// 2030-01-01, when the certificates of the corpus are valid.
const NOW: Duration = Duration::from_secs(1_893_456_000);
const HOST: &str = "db.shop.test";

/// Any certificate can be examined in any role, and none is trusted without a root.
pub fn certificate(input: &[u8]) {
    let Some(certificate) = Certificate::parse(input) else { return };
    assert!(Certificate::parse(&input[..input.len() - 1]).is_none(), "a truncated certificate is read");
    assert!(certificate.is_authority(true) || !certificate.is_authority(false), "trust makes a CA invalid");
    assert_eq!(certificate.names(HOST), certificate.names(&HOST.to_uppercase()), "the host's case matters");
    let _ = certificate.binding_hash();
    let algorithms = larder_client::crypto_provider().signature_verification_algorithms;
    let chain = [CertificateDer::from(input.to_vec())];
    let name = ServerName::try_from(HOST).expect("a valid name");
    let accepts = |roots: &[CertificateDer<'static>], host: Option<&str>| {
        let verifier = Verifier {
            roots: Some(roots.to_vec()),
            host: host.map_or(HostCheck::Off, |host| HostCheck::Only(host.into())),
            algorithms,
        };
        verifier.verify_server_cert(&chain[0], &chain, &name, &[], UnixTime::since_unix_epoch(NOW)).is_ok()
    };
    assert!(!accepts(&[], None), "a certificate is trusted without a root");
    if !accepts(&chain, None) {
        for host in [HOST, "127.0.0.1", "::1"] {
            assert!(!accepts(&chain, Some(host)), "verify-full accepts what verify-ca refuses");
        }
    }
}

/// A message of the replication stream is read or refused, and has no more elements than bytes.
pub fn pgoutput(input: &[u8]) {
    for is_in_block in [false, true] {
        let elements = match Message::read(input, is_in_block) {
            Some(Message::Relation(_, columns)) => columns.len(),
            Some(Message::Truncate(tables)) => tables.len(),
            Some(Message::Change(change)) => {
                assert!(change.new.is_some() || change.old.is_some() && !change.is_insert, "a change lacks its row");
                assert_eq!(Message::read(&input[..input.len() - 1], is_in_block), None, "a truncated row is read");
                change.old.iter().chain(&change.new).map(Vec::len).sum()
            }
            _ => 0,
        };
        assert!(elements <= input.len(), "a message has more elements than bytes");
    }
}
