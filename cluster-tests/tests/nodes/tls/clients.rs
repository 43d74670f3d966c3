//! The clients that a node with a certificate refuses.

use super::*;
use cluster_tests::process::{NodeSite, Ports, RedisServer, Security, WallClock, leave_out};
use rustls::client::Resumption;
use rustls::{CipherSuite, ClientConfig, HandshakeKind};
use std::sync::Arc;
use std::time::SystemTime;

fn authority(directory: &Path) -> Authority {
    let authority = Authority::new(directory);
    ["node", "client"].into_iter().for_each(|name| authority.sign(name));
    authority
}

/// Sends PING over TLS, and returns the connection if that is answered.
fn ping(address: SocketAddr, security: &Security) -> Option<ClientConnection> {
    let connection = ClientConnection::new(Arc::clone(security), address.ip().into()).unwrap();
    let (mut stream, mut reply) = (StreamOwned::new(connection, TcpStream::connect(address).unwrap()), [0; 7]);
    stream.write_all(b"PING\r\n").and_then(|()| stream.read_exact(&mut reply)).ok()?;
    (reply == *b"+PONG\r\n").then_some(stream.conn)
}

#[test]
fn where_all_clients_need_a_certificate_a_node_without_one_needs_the_secret() {
    let directory = tempfile::tempdir().unwrap();
    let (authority, secret) = (authority(directory.path()), directory.path().join("secret.txt"));
    std::fs::write(&secret, "0123456789abcdef0123456789abcdef").unwrap();
    for (name, shared, is_admitted) in [
        ("open", vec![], false),
        ("later", vec!["--tls-auth-clients=no".to_owned()], false),
        ("password", vec!["--requirepass=sesame".to_owned()], false),
        ("secret", vec![format!("--cluster-secret-file={}", secret.display())], true),
    ] {
        let ports = Ports::pick();
        let own = ["--port=0", &format!("--tls-port={}", ports.client), "--tls-cluster=no"].map(str::to_owned);
        let place = NodeSite { ports: Some(ports), ..NodeSite::default() };
        let flags = [&authority.flags("node")[..], &own, &shared].concat();
        let mut first = Node::start(name, directory.path(), NodeOptions { flags, place, ..NodeOptions::default() });
        first.wait_ready(LIMIT);
        if name == "later" {
            let mut client = Client::connect_by(first.address(), LIMIT, Some(&authority.client(None))).unwrap();
            assert_eq!(client.say("CONFIG SET tls-auth-clients yes"), "OK");
        }
        let options = NodeOptions { join: vec![first.peer_address()], flags: shared, ..NodeOptions::default() };
        let mut second = Node::start(&format!("{name}-second"), directory.path(), options);
        match is_admitted {
            true => _ = second.wait_ready(LIMIT),
            false => assert!(failure(&mut second).contains("only over TLS where all clients need a certificate")),
        }
    }
}

#[test]
fn with_port_0_no_port_serves_plaintext_and_the_nodes_own_clients_still_work() {
    let (directory, ports) = (tempfile::tempdir().unwrap(), Ports::pick());
    let authority = authority(directory.path());
    let own = ["--port=0", &format!("--tls-port={}", ports.client), "--http-commands=yes"].map(str::to_owned);
    let place = NodeSite { ports: Some(ports), ..NodeSite::default() };
    let flags = [&authority.flags("node")[..], &own].concat();
    let mut node = Node::start("first", directory.path(), NodeOptions { flags, place, ..NodeOptions::default() });
    node.wait_ready(LIMIT);
    assert_eq!(["/status.json", "/metrics"].map(|path| node.http(path).unwrap().0), [403, 200]);
    let security = authority.client(Some("client"));
    let connect = || Client::connect_by(node.address(), LIMIT, Some(&security)).unwrap();
    let mut client = connect();
    assert_eq!(client.say("SET card secret"), "OK");
    assert!(node.say("GET card").starts_with("DENIED") && node.say("AUTH a b").starts_with("DENIED"));
    assert!(node.connect_to_cluster_port().unwrap().say("GET card").starts_with("DENIED"));
    let mut console = TcpStream::connect((Ipv4Addr::LOCALHOST, ports.http)).unwrap();
    let head = "POST /commands HTTP/1.0\r\nHost: localhost\r\nContent-Type: application/x-resp\r\n\r\n";
    let mut answer = String::new();
    console.write_all(head.as_bytes()).and_then(|()| console.read_to_string(&mut answer)).unwrap();
    assert!(answer.contains("DENIED all clients need a certificate"), "{answer}");

    // The connections that are reserved for operators.
    assert_eq!(client.say("CONFIG SET maxclients 1"), "OK");
    assert!(node.say("LARDER STATUS").starts_with("DENIED"));
    assert!(connect().say("LARDER STATUS").contains("1 of 1 nodes up"));
    assert!(run_larder(&["health", &ports.client.to_string()]).unwrap().status.success());
    assert_eq!(client.say("CONFIG SET maxclients 100"), "OK");
    let status =
        run_larder(&["status", "-p", &ports.client.to_string(), "--cacert", &authority.path("ca.pem")]).unwrap();
    assert!(String::from_utf8_lossy(&status.stderr).contains("give --cert and --key"), "{status:?}");

    let options = NodeOptions { join: vec![node.address()], flags: authority.flags("node"), ..NodeOptions::default() };
    let mut second = Node::start("second", directory.path(), options);
    second.wait_ready(LIMIT);
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let [ca, certificate, key, file] = ["ca.pem", "client.pem", "client.key", "dump"].map(|name| authority.path(name));
    let mut dump = std::process::Command::new("redis-cli");
    dump.args(["--tls", "--cacert", &ca, "--cert", &certificate, "--key", &key, "--rdb", &file]);
    assert!(dump.args(["-p", &ports.client.to_string()]).output().unwrap().status.success());
    assert!(std::fs::read(&file).unwrap().windows(6).any(|bytes| bytes == b"secret"));
    assert_eq!(redis.connect().unwrap().say("SET followed 1"), "OK");
    assert_eq!(client.say(&format!("REPLICAOF 127.0.0.1 {}", redis.address().port())), "OK");
    second.wait_reply("GET followed", "1");
}

#[test]
fn versions_and_cipher_suites_are_those_of_the_settings() {
    let directory = tempfile::tempdir().unwrap();
    let authority = authority(directory.path());
    let flags = [authority.flags("node"), vec!["--tls-ciphersuites=TLS_AES_256_GCM_SHA384".to_owned()]].concat();
    let cluster = Cluster::start(1, &words(&flags));
    let suite = || {
        let connection = ping(cluster[0].address(), &authority.client(Some("client")));
        connection.unwrap().negotiated_cipher_suite().unwrap().suite()
    };
    assert_eq!(suite(), CipherSuite::TLS13_AES_256_GCM_SHA384);
    assert_eq!(cluster[0].say("CONFIG SET tls-protocols TLSv1.2 tls-ciphers HIGH:!AES"), "OK");
    assert_eq!(suite(), CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256);
    assert!(cluster[0].say("CONFIG SET tls-ciphers RC4").contains("none of the supported"));
    assert!(cluster[0].say("CONFIG SET tls-ciphers aRSA").contains("no cipher suite for the key"));
    assert_eq!(suite(), CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256);
    let log = refusal(directory.path(), "old", &[&words(&flags)[..], &["--tls-protocols", "TLSv1.1"]].concat());
    assert!(log.contains("tls-protocols TLSv1.1: the supported versions"), "{log}");
}

#[test]
fn a_session_ends_with_its_certificate_and_with_its_ca() {
    let [directory, foreign] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let (authority, mut place) = (authority(directory.path()), NodeSite::default());
    let in_an_hour = SystemTime::UNIX_EPOCH.elapsed().unwrap() + Duration::from_secs(3600);
    authority.sign_with("brief", &["a"], |it| it.not_after = rcgen::date_time_ymd(1970, 1, 1) + in_an_hour);
    let Ok(clock) = WallClock::attach(&mut place, directory.path(), 0) else { return leave_out("libfaketime") };
    let cluster = Cluster::start_at(vec![place], &words(&authority.flags("node")));
    let kind = |security: &Security| ping(cluster[0].address(), security)?.handshake_kind();
    let resuming = |name| {
        let mut config = ClientConfig::clone(&authority.client(Some(name)));
        config.resumption = Resumption::default();
        let security = Arc::new(config);
        // The third connection has a ticket from a resumed session.
        let kinds = [(); 3].map(|()| kind(&security) == Some(HandshakeKind::Resumed));
        assert_eq!(kinds, [false, true, true]);
        security
    };
    let set = |setting: &str| assert_eq!(cluster[0].say(&format!("CONFIG SET {setting}")), "OK");
    for version in ["TLSv1.2", "TLSv1.3"] {
        set(&format!("tls-protocols {version} tls-ca-cert-file {}", authority.path("ca.pem")));
        clock.set(0);
        wait_until("the clock is right", LIMIT, || kind(&authority.client(Some("brief"))).ok_or("it is ahead"));
        let (brief, lasting) = (resuming("brief"), resuming("client"));
        clock.set(7200);
        wait_until("the certificate expires", LIMIT, || {
            kind(&authority.client(Some("brief"))).map_or(Ok(()), |_| Err("no"))
        });
        assert_eq!([kind(&brief), kind(&lasting)], [None, Some(HandshakeKind::Resumed)], "{version}");
        set(&format!("tls-ca-cert-file {}", Authority::new(foreign.path()).path("ca.pem")));
        assert_eq!(kind(&lasting), None, "{version}");
    }
}
