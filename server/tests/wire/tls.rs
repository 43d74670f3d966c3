//! The port that speaks TLS.

use super::harness::{Node, TIMEOUT, array, until};
use larder_client::{Address, Client, Connection, Options, Tls};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// An authority, and certificates that it has signed, in files.
struct Authority {
    directory: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let mut params = CertificateParams::new(Vec::default()).expect("parameters");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        let key = KeyPair::generate().expect("a key");
        let certificate = params.self_signed(&key).expect("a certificate");
        std::fs::write(directory.path().join("ca.pem"), certificate.pem()).expect("a file");
        Self { directory, issuer: Issuer::new(params, key) }
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).to_str().expect("text").to_owned()
    }

    /// Writes NAME.pem and NAME.key; the name is in the certificate.
    fn sign(&self, name: &str) {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).expect("parameters");
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate().expect("a key");
        let certificate = params.signed_by(&key, &self.issuer).expect("a certificate");
        std::fs::write(self.path(&format!("{name}.pem")), certificate.pem()).expect("a file");
        std::fs::write(self.path(&format!("{name}.key")), key.serialize_pem()).expect("a file");
    }

    fn start(&self, clients: &str) -> Node {
        self.start_for("10000", clients)
    }

    fn start_for(&self, maxclients: &str, clients: &str) -> Node {
        self.sign("node");
        let [certificate, key, authority] = ["node.pem", "node.key", "ca.pem"].map(|name| self.path(name));
        Node::alone(&[
            ("tls-cert-file", &certificate),
            ("tls-key-file", &key),
            ("tls-ca-cert-file", &authority),
            ("tls-auth-clients", clients),
            ("maxclients", maxclients),
        ])
    }

    /// A client, with a certificate of its own if one is named.
    fn connect(&self, address: SocketAddr, certificate: Option<&str>) -> Secure {
        let mut roots = RootCertStore::empty();
        let file = |name: &str| CertificateDer::from_pem_file(PathBuf::from(self.path(name))).expect("a certificate");
        roots.add(file("ca.pem")).expect("an authority");
        #[expect(deprecated, reason = "as in the server")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let builder = builder.expect("versions").with_root_certificates(roots);
        let config = match certificate {
            None => builder.with_no_client_auth(),
            Some(name) => {
                let key = PrivateKeyDer::from_pem_file(self.path(&format!("{name}.key"))).expect("a key");
                builder.with_client_auth_cert(vec![file(&format!("{name}.pem"))], key).expect("a pair")
            }
        };
        let name = ServerName::try_from("localhost").expect("a name");
        let connection = ClientConnection::new(Arc::new(config), name).expect("a connection");
        let socket = TcpStream::connect(address).expect("the server accepts");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        Secure(StreamOwned::new(connection, socket))
    }
}

struct Secure(StreamOwned<ClientConnection, TcpStream>);

impl Secure {
    #[track_caller]
    fn expect(&mut self, reply: &[u8]) {
        let mut bytes = vec![0; reply.len()];
        self.0.read_exact(&mut bytes).expect("a reply");
        assert!(bytes == reply, "{}", bytes[..bytes.len().min(200)].escape_ascii());
    }

    #[track_caller]
    fn ask(&mut self, request: &[u8], reply: &[u8]) {
        self.0.write_all(request).expect("the server reads");
        self.expect(reply);
    }
}

#[test]
fn commands_work_over_tls() {
    let authority = Authority::new();
    let node = authority.start("no");
    let address = node.server.addresses()[2].1;
    let mut client = authority.connect(address, None);
    client.ask(b"ping\r\n", b"+PONG\r\n");
    let value: Vec<u8> = (0..5_000_000u32).map(|at| (at * 7 / 3) as u8).collect();
    client.ask(&array(&[b"set", b"a", &value]), b"+OK\r\n");
    let reply = [format!("${}\r\n", value.len()).as_bytes(), &value, b"\r\n"].concat();
    // Two replies of 5 MB, of which the client reads none before it has sent all.
    client.ask(b"get a\r\nget a\r\nincr n\r\n", &[&reply[..], &reply, b":1\r\n"].concat());
    let many = b"incr n\r\n".repeat(50_000);
    client.0.write_all(&many).expect("the server reads");
    let expected: String = (2..50_002).map(|number| format!(":{number}\r\n")).collect();
    client.expect(expected.as_bytes());
    // A waiting command, and messages.
    client.0.write_all(b"blpop list 0\r\n").expect("the server reads");
    let mut plain = node.connect();
    until("the client waits", || {
        plain.send(b"client list\r\n");
        [plain.line(), plain.line()][1].contains("cmd=blpop")
    });
    plain.ask(b"rpush list x\r\n", b":1\r\n");
    client.expect(b"*2\r\n$4\r\nlist\r\n$1\r\nx\r\n");
    client.ask(b"subscribe news\r\n", b"*3\r\n$9\r\nsubscribe\r\n$4\r\nnews\r\n:1\r\n");
    plain.ask(b"publish news hello\r\n", b":1\r\n");
    client.expect(b"*3\r\n$7\r\nmessage\r\n$4\r\nnews\r\n$5\r\nhello\r\n");
    client.0.write_all(b"quit\r\n").expect("the server reads");
    client.expect(b"+OK\r\n");
    assert_eq!(client.0.read(&mut [0]).expect("a proper end"), 0);
}

/// The client port and the cluster port take both, and tell them apart.
#[test]
fn other_ports_speak_tls_too() {
    let authority = Authority::new();
    let node = authority.start("no");
    for (kind, address) in &node.server.addresses()[..2] {
        let mut plain = TcpStream::connect(address).expect("the server accepts");
        plain.write_all(b"*1\r\n$4\r\nping\r\n").expect("the server reads");
        let mut reply = [0; 7];
        plain.read_exact(&mut reply).expect("a reply");
        assert_eq!(&reply, b"+PONG\r\n", "{kind:?}");
        let mut secure = authority.connect(*address, None);
        let long = vec![b'x'; 300_000];
        secure.ask(&array(&[b"echo", &long]), &[b"$300000\r\n", &long[..], b"\r\n"].concat());
        // An invalid TLS record closes the connection.
        let mut broken = TcpStream::connect(address).expect("the server accepts");
        broken.write_all(&[0x16; 600]).expect("the server reads");
        broken.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let _ = broken.read_to_end(&mut Vec::new());
    }
    let mut idle = node.connect();
    idle.ask(b"ping\r\n", b"+PONG\r\n");
}

#[test]
fn clients_may_have_to_show_a_certificate() {
    let authority = Authority::new();
    let stranger = Authority::new();
    authority.sign("client");
    stranger.sign("client");
    for (wanted, without) in [("yes", false), ("optional", true), ("no", true)] {
        let node = authority.start(wanted);
        let address = node.server.addresses()[2].1;
        authority.connect(address, Some("client")).ask(b"ping\r\n", b"+PONG\r\n");
        let answers =
            |mut client: Secure| client.0.write_all(b"ping\r\n").is_ok() && client.0.read_exact(&mut [0; 7]).is_ok();
        assert_eq!(answers(authority.connect(address, None)), without, "{wanted}");
        for file in ["client.pem", "client.key"] {
            std::fs::copy(stranger.path(file), authority.path(&file.replace("client", "stranger"))).expect("a copy");
        }
        assert_eq!(answers(authority.connect(address, Some("stranger"))), wanted == "no", "{wanted}");
        // A plaintext client is disconnected.
        let mut plain = TcpStream::connect(address).expect("the server accepts");
        plain.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        plain.write_all(b"ping\r\n").expect("the server reads");
        let mut rest = Vec::new();
        let _ = plain.read_to_end(&mut rest);
        assert!(!rest.starts_with(b"+PONG"), "{}", rest.escape_ascii());
    }
}

#[test]
fn one_client_too_many_can_read_why() {
    let authority = Authority::new();
    let node = authority.start_for("1", "no");
    let address = node.server.addresses()[2].1;
    let mut first = authority.connect(address, None);
    first.ask(b"ping\r\n", b"+PONG\r\n");
    authority.connect(address, None).expect(b"-ERR max number of clients reached\r\n");
    first.ask(b"ping\r\n", b"+PONG\r\n");
}

#[test]
fn new_certificates_are_used_when_their_files_change() {
    let authority = Authority::new();
    let node = authority.start("no");
    let address = node.server.addresses()[2].1;
    let certificate = |client: &Secure| {
        let chain = client.0.conn.peer_certificates().expect("a certificate");
        chain[0].to_vec()
    };
    let mut old = authority.connect(address, None);
    old.ask(b"ping\r\n", b"+PONG\r\n");
    let certificates = node.certificates.as_ref().expect("certificates");
    assert_eq!(certificates.renew(node.dispatcher.node.settings()), Ok(false));
    std::fs::write(authority.path("node.pem"), "half a file").expect("a file");
    let error = certificates.renew(node.dispatcher.node.settings()).unwrap_err();
    assert!(error.starts_with("tls-cert-file ") && error.contains("node.pem"), "{error}");
    authority.connect(address, None).ask(b"ping\r\n", b"+PONG\r\n");
    authority.sign("node");
    assert_eq!(certificates.renew(node.dispatcher.node.settings()), Ok(true));
    let mut new = authority.connect(address, None);
    new.ask(b"ping\r\n", b"+PONG\r\n");
    assert_ne!(certificate(&old), certificate(&new));
    old.ask(b"ping\r\n", b"+PONG\r\n");
}

#[test]
fn the_client_library_speaks_it_too() {
    let authority = Authority::new();
    authority.sign("client");
    let node = authority.start("yes");
    let address = node.server.addresses()[2].1;
    let [roots, certificate, key] = ["ca.pem", "client.pem", "client.key"].map(|name| authority.path(name));
    let (roots, own) = (Path::new(&roots), Some((Path::new(&certificate), Path::new(&key))));
    let options = || Options { deadline: Duration::ZERO, ..Options::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let named = Address::new("localhost", address.port());
        let by_number = Address::new("127.0.0.1", address.port());
        let tls = Tls::new(Some(roots), own).expect("files");
        let mut client = Client::new(named, options()).with_tls(tls.clone());
        // More than the socket and rustls hold, in both directions.
        let value = vec![b'x'; 3 << 20];
        let commands = vec![[&b"echo"[..], &value]; 8];
        for reply in client.pipeline(&commands).await {
            assert!(reply.expect("a reply").as_bytes().is_some_and(|reply| reply[..] == value));
        }
        let refused = Client::new(by_number.clone(), options()).with_tls(tls).call(&[b"ping"]).await;
        assert!(refused.unwrap_err().to_string().contains("not valid for name"), "the name counts");
        let any_name = Tls::with_any_name(roots, own).expect("files");
        let mut client = Client::new(by_number.clone(), options()).with_tls(any_name);
        assert_eq!(client.call(&[b"ping"]).await.expect("a reply").as_str(), Some("PONG"));
        // Without a certificate, and from another authority.
        let nobody = Tls::with_any_name(roots, None).expect("files");
        Connection::connect_tls(&by_number, &options(), &nobody).await.unwrap_err();
        let stranger = Authority::new();
        let other = Tls::with_any_name(Path::new(&stranger.path("ca.pem")), own).expect("files");
        let refused = Connection::connect_tls(&by_number, &options(), &other).await.unwrap_err().to_string();
        assert!(refused.contains("invalid peer certificate"), "{refused}");
    });
}

/// As in Redis 8.6: a client need not log in, and one whose name no user has stays `default`.
#[test]
fn a_certificate_may_authenticate_the_user() {
    let authority = Authority::new();
    ["shop", "gone", "off", "default"].into_iter().for_each(|name| authority.sign(name));
    let node = authority.start("optional");
    let mut admin = node.connect();
    admin.ask(b"acl setuser shop on >pw ~shop:* +@all\r\nacl setuser off >pw +@all\r\n", b"+OK\r\n+OK\r\n");
    let who = |name: Option<&str>, port: usize| {
        let mut client = authority.connect(node.server.addresses()[port].1, name);
        client.0.write_all(b"acl whoami\r\n").expect("the server reads");
        let (mut length, mut text) = ([0; 4], Vec::new());
        client.0.read_exact(&mut length).expect("a reply");
        text.resize(usize::from(length[1] - b'0') + 2, 0);
        client.0.read_exact(&mut text).expect("a reply");
        String::from_utf8(text).expect("text").trim().to_owned()
    };
    assert_eq!(who(Some("shop"), 0), "default");
    admin.ask(b"config set tls-auth-clients-user cn\r\n", b"+OK\r\n");
    // On each port, also that for TLS alone.
    for port in 0..3 {
        assert_eq!(who(Some("shop"), port), "shop", "{port}");
        for other in [Some("gone"), Some("off"), Some("default"), None] {
            assert_eq!(who(other, port), "default", "{port} {other:?}");
        }
    }
    let mut client = authority.connect(node.server.addresses()[0].1, Some("shop"));
    client.ask(b"get other\r\n", b"-NOPERM No permissions to access a key\r\n");
    admin.ask(b"acl log 1\r\n", b"*1\r\n*20\r\n$5\r\ncount\r\n:1\r\n$6\r\nreason\r\n$3\r\nkey\r\n");
    let mut admin = node.connect();
    admin.send(b"info stats\r\n");
    let denied = std::iter::repeat_with(|| admin.line()).find(|line| line.starts_with("acl_access_denied_tls_cert:"));
    assert_eq!(denied.as_deref(), Some("acl_access_denied_tls_cert:6"));
    // A client with a certificate needs no password, although other clients do.
    node.connect().ask(b"config set requirepass x\r\n", b"+OK\r\n");
    let address = node.server.addresses()[0].1;
    authority.connect(address, Some("shop")).ask(b"get shop:a\r\n", b"$-1\r\n");
    authority.connect(address, Some("gone")).ask(b"get a\r\n", b"-NOAUTH Authentication required.\r\n");
}

/// Thousands of clients reconnect at once after a network outage; none is refused.
#[test]
fn many_clients_may_come_at_once() {
    let authority = Authority::new();
    let node = authority.start("no");
    let mut clients: Vec<Secure> = Vec::new();
    for port in [0, 2] {
        let address = node.server.addresses()[port].1;
        // They have sent nothing yet, and wait all together.
        clients.extend((0..200).map(|_| authority.connect(address, None)));
    }
    std::thread::scope(|scope| {
        // A client that waited for the handshakes of others would use up the time that it has for its own.
        for client in &mut clients {
            scope.spawn(|| client.ask(b"ping\r\n", b"+PONG\r\n"));
        }
    });
}
