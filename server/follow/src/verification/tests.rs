//! Compares the verifier with `openssl verify`, whose rules libpq uses, on generated chains.

#[path = "../../../../cluster-tests/harness/src/process/left_out.rs"]
mod left_out;

use super::*;
use larder_client::crypto_provider;
use rustls::crypto::ring::sign::any_eddsa_type;
use rustls::sign::SigningKey;
use sha2::{Digest, Sha256};
use std::fs;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

const SEEDS: u32 = 1_000;
/// 2030-01-01.
const NOW: Duration = Duration::from_secs(1_893_456_000);
const HOST: &str = "db.shop.test";
const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";

/// A way in which a certificate differs from the usual one of its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Oddity {
    Version1,
    Expired,
    NotYetValid,
    WrongSignature,
    WrongIssuer,
    NoBasicConstraints,
    /// A server's certificate says that it is a CA's, or the reverse.
    OtherRole,
    PathLength(u8),
    KeyUsage(u8),
    /// An extended key usage: 1 for servers, 2 for clients.
    Purpose(u8),
    NetscapeType(u8),
    UnknownExtension {
        is_critical: bool,
    },
    NoAlternativeName,
    AlternativeName(&'static str),
    PermittedDomain(&'static str),
}

const ODDITIES: &[Oddity] = &[
    Oddity::Version1,
    Oddity::Expired,
    Oddity::NotYetValid,
    Oddity::WrongSignature,
    Oddity::WrongIssuer,
    Oddity::NoBasicConstraints,
    Oddity::OtherRole,
    Oddity::PathLength(0),
    Oddity::PathLength(1),
    // Handshakes, certificates, and both.
    Oddity::KeyUsage(0x80),
    Oddity::KeyUsage(0x04),
    Oddity::KeyUsage(0x84),
    Oddity::Purpose(1),
    Oddity::Purpose(2),
    // Clients, and servers.
    Oddity::NetscapeType(0x80),
    Oddity::NetscapeType(0x40),
    Oddity::UnknownExtension { is_critical: false },
    Oddity::UnknownExtension { is_critical: true },
    Oddity::NoAlternativeName,
    Oddity::AlternativeName("*.shop.test"),
    Oddity::AlternativeName("db.other.test"),
    Oddity::PermittedDomain("shop.test"),
    Oddity::PermittedDomain("other.test"),
];

fn tagged(tag: u8, contents: &[u8]) -> Vec<u8> {
    let head = match u16::try_from(contents.len()).unwrap().to_be_bytes() {
        [0, low @ ..0x80] => vec![tag, low],
        [0, low] => vec![tag, 0x81, low],
        [high, low] => vec![tag, 0x82, high, low],
    };
    [&head, contents].concat()
}

fn sequence(elements: &[&[u8]]) -> Vec<u8> {
    tagged(0x30, &elements.concat())
}

fn extension(id: &[u8], is_critical: bool, value: &[u8]) -> Vec<u8> {
    sequence(&[&tagged(6, id), if is_critical { b"\x01\x01\xff" } else { b"" }, &tagged(4, value)])
}

fn extensions(oddities: &[Oddity], is_server: bool) -> Vec<u8> {
    let flags = |bits: u8| tagged(3, &[bits.trailing_zeros() as u8, bits]);
    let dns_name = |name: &str| sequence(&[&tagged(0x82, name.as_bytes())]);
    let is_authority = is_server == oddities.contains(&Oddity::OtherRole);
    let mut constraints = if is_authority { b"\x01\x01\xff".to_vec() } else { Vec::new() };
    let mut host = is_server.then_some(HOST);
    let mut all = Vec::new();
    for oddity in oddities {
        match *oddity {
            Oddity::PathLength(length) if is_authority => constraints.extend(tagged(2, &[length])),
            Oddity::KeyUsage(bits) => all.extend(extension(b"\x55\x1d\x0f", true, &flags(bits))),
            Oddity::Purpose(purpose) => {
                let purposes = sequence(&[&tagged(6, &[0x2b, 6, 1, 5, 5, 7, 3, purpose])]);
                all.extend(extension(b"\x55\x1d\x25", false, &purposes));
            }
            Oddity::NetscapeType(bits) => {
                all.extend(extension(b"\x60\x86\x48\x01\x86\xf8\x42\x01\x01", false, &flags(bits)));
            }
            Oddity::UnknownExtension { is_critical } => all.extend(extension(b"\x2a\x03\x04", is_critical, b"\x05\0")),
            Oddity::NoAlternativeName => host = None,
            Oddity::AlternativeName(name) if is_server => host = Some(name),
            Oddity::PermittedDomain(domain) => {
                all.extend(extension(b"\x55\x1d\x1e", true, &sequence(&[&tagged(0xa0, &dns_name(domain))])));
            }
            _ => {}
        }
    }
    if !oddities.contains(&Oddity::NoBasicConstraints) {
        all.extend(extension(b"\x55\x1d\x13", true, &sequence(&[&constraints])));
    }
    if let Some(host) = host {
        all.extend(extension(b"\x55\x1d\x11", false, &dns_name(host)));
    }
    if all.is_empty() { all } else { tagged(0xa3, &sequence(&[&all])) }
}

/// The subject or the issuer of a certificate.
struct Party {
    name: Vec<u8>,
    key: Arc<dyn SigningKey>,
}

impl Party {
    /// The seed is the organization, so that no two chains share a name.
    fn new(seed: u32, common_name: &str) -> Self {
        let attribute =
            |id, text: &str| tagged(0x31, &sequence(&[&tagged(6, &[0x55, 4, id]), &tagged(12, text.as_bytes())]));
        let name = sequence(&[&attribute(10, &seed.to_string()), &attribute(3, common_name)]);
        let pkcs8 = sequence(&[b"\x02\x01\0", ED25519, &tagged(4, &tagged(4, &Sha256::digest(&name)))]);
        Self { name, key: any_eddsa_type(&pkcs8.into()).unwrap() }
    }

    fn issue(&self, subject: &Self, oddities: &[Oddity], is_server: bool) -> CertificateDer<'static> {
        let has = |oddity| oddities.contains(&oddity);
        let from = tagged(0x17, if has(Oddity::NotYetValid) { b"300101000001Z" } else { b"300101000000Z" });
        let to = tagged(0x17, if has(Oddity::Expired) { b"291231235959Z" } else { b"300101000001Z" });
        let issuer = if has(Oddity::WrongIssuer) { &Self::new(0, "nobody").name } else { &self.name };
        let key = subject.key.public_key().unwrap();
        let fields = [b"\x02\x01\x01", ED25519, issuer, &sequence(&[&from, &to]), &subject.name, &key].concat();
        let signed = match has(Oddity::Version1) {
            true => sequence(&[&fields]),
            false => sequence(&[b"\xa0\x03\x02\x01\x02", &fields, &extensions(oddities, is_server)]),
        };
        let mut signature = self.key.choose_scheme(&[SignatureScheme::ED25519]).unwrap().sign(&signed).unwrap();
        signature[0] ^= u8::from(has(Oddity::WrongSignature));
        signature.insert(0, 0);
        sequence(&[&signed, ED25519, &tagged(3, &signature)]).into()
    }
}

/// One to four certificates, from the root to the server's, and the oddities of each.
struct Chain {
    certificates: Vec<CertificateDer<'static>>,
    oddities: Vec<Vec<Oddity>>,
}

impl Chain {
    fn generate(seed: u32) -> Self {
        let mut random = Sha256::digest(seed.to_le_bytes()).into_iter();
        let mut below = |limit: usize| usize::from(random.next().unwrap()) % limit;
        let length = 1 + below(4);
        let mut oddities = vec![Vec::new(); length];
        for _ in 0..1 + below(3) {
            let own = &mut oddities[below(length)];
            let oddity = ODDITIES[below(ODDITIES.len())];
            own.retain(|other| std::mem::discriminant(other) != std::mem::discriminant(&oddity));
            own.push(oddity);
        }
        let mut parties: Vec<_> = (1..length).map(|at| Party::new(seed, &format!("CA {at}"))).collect();
        parties.push(Party::new(seed, HOST));
        let issue = |at: usize| parties[at.saturating_sub(1)].issue(&parties[at], &oddities[at], at + 1 == length);
        Self { certificates: (0..length).map(issue).collect(), oddities }
    }

    fn server(&self) -> &CertificateDer<'static> {
        self.certificates.last().unwrap()
    }

    fn intermediates(&self) -> &[CertificateDer<'static>] {
        self.certificates.get(1..self.certificates.len() - 1).unwrap_or_default()
    }

    fn is_accepted(&self) -> bool {
        let algorithms = crypto_provider().signature_verification_algorithms;
        let verifier =
            Verifier { roots: Some(self.certificates[..1].to_vec()), host: HostCheck::Only(HOST.into()), algorithms };
        let now = UnixTime::since_unix_epoch(NOW);
        verifier.verify_server_cert(self.server(), self.intermediates(), &HOST.try_into().unwrap(), &[], now).is_ok()
    }

    /// Whether `docs/internals/postgres.md` lists this verdict as a difference from psql.
    fn may_differ(&self, is_accepted: bool) -> bool {
        use Oddity::*;
        if is_accepted {
            let is_exceeded = |length: u8| usize::from(length) < self.intermediates().len();
            let is_unchecked = |it: &Oddity| *it == WrongIssuer || matches!(it, PathLength(max) if is_exceeded(*max));
            return self.certificates.len() > 1 && self.oddities[0].iter().any(is_unchecked);
        }
        self.oddities.iter().flatten().any(|it| matches!(it, PermittedDomain(_)))
            && self.oddities.last().unwrap().iter().any(|it| matches!(it, Version1 | OtherRole | NoAlternativeName))
    }
}

fn pem(der: &CertificateDer<'_>) -> String {
    const BASE64: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = String::from("-----BEGIN CERTIFICATE-----\n");
    for line in der.chunks(48) {
        for group in line.chunks(3) {
            let bits = (0..3).fold(0, |bits, at| bits << 8 | usize::from(*group.get(at).unwrap_or(&0)));
            text.extend((0..=group.len()).map(|at| char::from(BASE64[bits >> (18 - 6 * at) & 63])));
            text.push_str(&"=".repeat(3 - group.len()));
        }
        text.push('\n');
    }
    text + "-----END CERTIFICATE-----\n"
}

/// The positions of the chains that OpenSSL accepts. One process verifies all.
fn accepted_by_openssl(chains: &[Chain]) -> Vec<usize> {
    let directory = std::env::temp_dir().join(format!("larder-chains-{}", std::process::id()));
    fs::create_dir_all(&directory).unwrap();
    let write = |name: &str, text: String| fs::write(directory.join(name), text).unwrap();
    write("roots", chains.iter().map(|chain| pem(&chain.certificates[0])).collect());
    write("intermediates", chains.iter().flat_map(Chain::intermediates).map(pem).collect());
    let mut command = Command::new("openssl");
    command.args(["verify", "-trusted", "roots", "-untrusted", "intermediates", "-purpose", "sslserver"]);
    command.args(["-verify_hostname", HOST, "-attime", &NOW.as_secs().to_string()]);
    for (at, chain) in chains.iter().enumerate() {
        write(&at.to_string(), pem(chain.server()));
        command.arg(at.to_string());
    }
    let output = command.current_dir(&directory).output().unwrap();
    fs::remove_dir_all(&directory).unwrap();
    let verdicts = String::from_utf8_lossy(&output.stdout);
    let accepted: Vec<_> = verdicts.lines().filter_map(|line| line.strip_suffix(": OK")?.parse().ok()).collect();
    let is_mixed = (chains.len() / 5..chains.len() * 4 / 5).contains(&accepted.len());
    assert!(is_mixed, "{} are accepted: {:.2000}", accepted.len(), String::from_utf8_lossy(&output.stderr));
    accepted
}

#[test]
fn generated_chains_get_the_verdicts_of_openssl() {
    if !Command::new("openssl").arg("version").output().is_ok_and(|output| output.stdout.starts_with(b"OpenSSL")) {
        return left_out::leave_out("openssl is not installed");
    }
    let chains: Vec<_> = (0..SEEDS).map(Chain::generate).collect();
    let accepted = accepted_by_openssl(&chains);
    let mut differences = Vec::new();
    for (seed, chain) in chains.iter().enumerate() {
        let is_accepted = chain.is_accepted();
        if is_accepted != accepted.contains(&seed) && !chain.may_differ(is_accepted) {
            let who = if is_accepted { "the feed" } else { "OpenSSL" };
            differences.push(format!("seed {seed}: only {who} accepts {:?}", chain.oddities));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
