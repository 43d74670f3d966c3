//! TLS between nodes, and on all ports.

mod by_default;
mod clients;
mod tools;

use cluster_tests::process::{
    Authority, Client, Cluster, Load, Node, NodeOptions, Report, View, run_larder, security, wait_until,
};
use larder_client::{ClusterClient, Options, Tls};
use rustls::pki_types::ServerName;
use rustls::{ClientConnection, StreamOwned};
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
/// Number of clients that work meanwhile.
const CLIENTS: u32 = 6;
/// Their operations between two steps.
const PHASE: u64 = 1000;

/// Writes an authority's certificate, and one that it has signed, as ca.pem, node.pem and node.key.
fn write_certificates(directory: &Path) {
    // The certificate's name matches no node's address.
    Authority::new(directory).sign_for("node", &["node.example"]);
}

fn flags(directory: &Path, wanted: &str) -> Vec<String> {
    let path = |name| directory.join(name).to_str().unwrap().to_owned();
    let files = [("--tls-cert-file", "node.pem"), ("--tls-key-file", "node.key"), ("--tls-ca-cert-file", "ca.pem")];
    let files = files.into_iter().flat_map(|(flag, name)| [flag.to_owned(), path(name)]);
    files.chain(["--tls-cluster".to_owned(), wanted.to_owned()]).collect()
}

fn words(flags: &[String]) -> Vec<&str> {
    flags.iter().map(String::as_str).collect()
}

/// Starts a node that must refuse to, and returns its log.
fn refusal(directory: &Path, name: &str, flags: &[&str]) -> String {
    let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    failure(&mut Node::start(name, directory, NodeOptions { flags, ..NodeOptions::default() }))
}

fn failure(node: &mut Node) -> String {
    let (status, _) = wait_until("the node ends", LIMIT, || node.try_wait().ok_or("it runs"));
    assert!(!status.success(), "{}", node.log());
    node.log()
}

/// Requests a page over HTTPS.
fn https(authority: &Path, port: u16, path: &str) -> String {
    let config = security(authority.to_str().unwrap(), None);
    let connection = ClientConnection::new(config, ServerName::try_from("node.example").unwrap()).unwrap();
    let mut stream = StreamOwned::new(connection, TcpStream::connect((Ipv4Addr::LOCALHOST, port)).unwrap());
    write!(stream, "GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

/// Writes and reads at every node.
fn check(cluster: &Cluster, round: &str) {
    for node in 0..cluster.len() {
        let mut client = cluster[node].connect().unwrap();
        for key in 0..50 {
            assert_eq!(client.words(&format!("SET {round}:{key} {node}")).unwrap().text(), "OK", "{round}");
        }
    }
    let mut client = cluster[0].connect().unwrap();
    assert_eq!(client.words(&format!("GET {round}:7")).unwrap().text(), (cluster.len() - 1).to_string());
}

/// Moves from plaintext to TLS only, with two rolling restarts.
#[test]
fn nodes_change_to_tls_one_by_one() {
    let directory = tempfile::tempdir().unwrap();
    write_certificates(directory.path());
    let mut cluster = Cluster::start(3, &[]);
    check(&cluster, "plain");
    for wanted in ["optional", "yes"] {
        let flags = flags(directory.path(), wanted);
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        for node in 0..3 {
            cluster[node].stop(LIMIT);
            cluster[node].set_flags(&flags);
            cluster[node].start_again();
            cluster.wait_ready();
            check(&cluster, &format!("{wanted}{node}"));
        }
    }
    // A node without TLS learns why it is refused.
    let peer = cluster[0].peer_address();
    let options = NodeOptions { join: vec![peer], ..NodeOptions::default() };
    let mut stranger = Node::start("stranger", directory.path(), options);
    wait_until("the new node says why it cannot join", LIMIT, || {
        let log = stranger.log();
        if log.contains("this node wants TLS between nodes") { Ok(()) } else { Err(log) }
    });
    stranger.kill();

    // So do the clients: that of operators, and the library with all nodes.
    let [authority, certificate, key] = ["ca.pem", "node.pem", "node.key"].map(|name| directory.path().join(name));
    let (address, port) = (cluster[0].address().to_string(), cluster[0].ports().client.to_string());
    let files = [&authority, &certificate, &key].map(|path| path.to_str().unwrap());
    let command = ["status", "--port", &port, "--cacert", files[0], "--cert", files[1], "--key", files[2]];
    wait_until("the cluster is healthy", LIMIT, || match run_larder(&command).unwrap() {
        output if output.status.success() => Ok(()),
        output => Err(format!("{output:?}")),
    });
    let tls = Tls::with_any_name(&authority, Some((&certificate, &key))).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let user = ["ACL", "SETUSER", "app", "on", ">p@ss", "~key:*", "+@all"];
        assert_eq!(cluster[1].connect().unwrap().words(&user.join(" ")).unwrap().text(), "OK");
        let seeds = [format!("rediss://app:p%40ss@{address}")];
        let mut client = ClusterClient::connect_tls(&seeds, Options::default(), tls).await.unwrap();
        let refused = client.call(&[b"GET", b"other"]).await.unwrap_err();
        assert_eq!(refused.prefix(), Some("NOPERM"), "{refused}");
        let commands: Vec<_> = (0..1000).map(|key| ["SET".to_owned(), format!("key:{key}"), "x".to_owned()]).collect();
        for reply in client.pipeline(&commands).await {
            assert_eq!(reply.unwrap().as_str(), Some("OK"));
        }
        assert_eq!(client.topology().nodes().len(), 3);
    });

    // The HTTP port speaks it, too.
    let answer = https(&directory.path().join("ca.pem"), cluster[0].ports().http, "/healthz");
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    assert_eq!(cluster[0].http("/healthz").unwrap().0, 200);
    let metrics = cluster[0].http("/metrics").unwrap().1;
    let ends: Vec<u64> = metrics
        .lines()
        .filter(|line| line.starts_with("larder_certificate_end_timestamp_seconds{"))
        .map(|line| line.rsplit_once(' ').unwrap().1.parse().unwrap())
        .collect();
    assert!(ends.len() == 2 && ends.iter().all(|end| *end > 1_800_000_000), "{ends:?}");
}

/// Clients may lose the connection to a node that stops, but no command may fail.
#[track_caller]
fn no_problems(report: &Report, stopped: &[SocketAddr]) {
    let problems = report.problems_besides(stopped);
    assert!(problems.is_empty(), "{} problems, first {:?}", problems.len(), &problems[..problems.len().min(10)]);
}

/// First the nodes get certificates, then the clients change to TLS, then the nodes speak nothing else to each other.
#[test]
fn clients_notice_nothing_of_the_way_to_tls() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new(directory.path());
    ["node", "client"].into_iter().for_each(|name| authority.sign(name));
    let mut cluster = Cluster::start(3, &[]);
    let load = Load::start(cluster.addresses(), CLIENTS);
    load.progress(PHASE);
    for wanted in ["optional", "yes"] {
        let flags = flags(directory.path(), wanted);
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        for node in 0..3 {
            cluster[node].stop(LIMIT);
            cluster[node].set_flags(&flags);
            cluster[node].start_again();
            load.progress(PHASE / 4);
        }
        cluster.wait_ready();
        load.set_security(Some(authority.client(Some("client"))));
        load.progress(PHASE);
    }
    let report = load.stop();
    eprintln!("{report}");
    no_problems(&report, &cluster.addresses());
    report.verify(cluster[0].address());
}

/// A certificate that the others do not accept is replaced while the node waits for them.
#[test]
fn a_node_that_others_refuse_needs_no_restart() {
    let directory = tempfile::tempdir().unwrap();
    let [own, foreign] = ["own", "foreign"].map(|name| {
        let path = directory.path().join(name);
        std::fs::create_dir(&path).unwrap();
        let authority = Authority::new(&path);
        authority.sign("node");
        authority
    });
    let [certificate, key] = ["node.pem", "node.key"].map(|name| directory.path().join(name));
    let copy = |from: &Authority| {
        std::fs::copy(from.path("node.pem"), &certificate).unwrap();
        std::fs::copy(from.path("node.key"), &key).unwrap();
    };
    let flags = [own.flags("node"), ["--tls-cluster", "yes"].map(str::to_owned).to_vec()].concat();
    let mut cluster = Cluster::start(3, &flags.iter().map(String::as_str).collect::<Vec<_>>());

    cluster[2].stop(LIMIT);
    copy(&foreign);
    let files = [certificate.to_str().unwrap(), key.to_str().unwrap(), &own.path("ca.pem")];
    let names = ["--tls-cert-file", "--tls-key-file", "--tls-ca-cert-file"];
    let flags = names.into_iter().zip(files).flat_map(|(name, file)| [name, file]);
    cluster[2].set_flags(&flags.chain(["--tls-cluster", "yes"]).collect::<Vec<_>>());
    cluster[2].start_again();
    wait_until("it waits for the others", LIMIT, || {
        let reason = cluster[2].http("/readyz")?.1;
        if reason.contains("cannot be reached") { Ok(()) } else { Err(std::io::Error::other(reason)) }
    });
    cluster[0].wait_for(View::Log, "Each node needs a current certificate for servers and clients");
    copy(&own);
    cluster.wait_ready();
    check(&cluster, "mended");
}

/// Another authority signs new certificates for all nodes and clients, and the earlier one is not trusted any more. No
/// node is restarted, and clients connect all the time.
#[test]
fn all_certificates_change_while_clients_work() {
    let directory = tempfile::tempdir().unwrap();
    let authorities = ["old", "new"].map(|name| {
        let own = directory.path().join(name);
        std::fs::create_dir(&own).unwrap();
        let authority = Authority::new(&own);
        ["node", "client"].into_iter().for_each(|name| authority.sign(name));
        authority
    });
    let [old, new] = &authorities;
    let both = directory.path().join("both.pem").to_str().unwrap().to_owned();
    let read = |authority: &Authority| std::fs::read_to_string(authority.path("ca.pem")).unwrap();
    std::fs::write(&both, read(old) + &read(new)).unwrap();

    let flags = [old.flags("node"), ["--tls-cluster", "yes"].map(str::to_owned).to_vec()].concat();
    let mut cluster = Cluster::start(3, &flags.iter().map(String::as_str).collect::<Vec<_>>());
    let load = Load::start_by(cluster.addresses(), CLIENTS, Some(old.client(Some("client"))));
    load.progress(PHASE);
    let set_everywhere = |settings: String| {
        for node in 0..3 {
            let reply = cluster[node].connect().unwrap().words(&format!("CONFIG SET {settings}")).unwrap();
            assert_eq!(reply.text(), "OK", "{settings}: {reply:?}");
            load.progress(PHASE / 4);
        }
    };
    set_everywhere(format!("tls-ca-cert-file {both}"));
    load.set_security(Some(security(&both, Some(&old.path("client")))));
    load.progress(PHASE);
    set_everywhere(format!("tls-cert-file {} tls-key-file {}", new.path("node.pem"), new.path("node.key")));
    load.set_security(Some(new.client(Some("client"))));
    load.progress(PHASE);
    set_everywhere(format!("tls-ca-cert-file {}", new.path("ca.pem")));
    load.progress(PHASE);
    let report = load.stop();
    eprintln!("{report}");
    no_problems(&report, &[]);
    report.verify(cluster[0].address());

    // No node trusts the earlier CA any more; new links between nodes use the new certificates.
    let refused = Client::connect_by(cluster[0].address(), LIMIT, Some(&security(&both, Some(&old.path("client")))));
    assert!(refused.and_then(|mut client| client.words("PING")).is_err());
    wait_until("the log says who was refused", LIMIT, || {
        let log = cluster[0].log();
        let is_told = log.contains("refused a client for its certificate") && log.contains("CN=client");
        if is_told { Ok(()) } else { Err(log) }
    });
    let flags = [new.flags("node"), ["--tls-cluster", "yes"].map(str::to_owned).to_vec()].concat();
    cluster[0].stop(LIMIT);
    cluster[0].set_flags(&flags.iter().map(String::as_str).collect::<Vec<_>>());
    cluster[0].start_again();
    cluster[0].wait_ready(LIMIT);
}

/// The certificate that the new node serves with is of an authority that the cluster does not trust.
#[test]
fn a_node_connects_with_its_client_certificate() {
    let (directory, foreign) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    write_certificates(directory.path());
    write_certificates(foreign.path());
    let trusted = flags(directory.path(), "yes");
    let cluster = Cluster::start(1, &trusted.iter().map(String::as_str).collect::<Vec<_>>());
    let files = [
        ("--tls-cert-file", foreign.path().join("node.pem")),
        ("--tls-key-file", foreign.path().join("node.key")),
        ("--tls-client-cert-file", directory.path().join("node.pem")),
        ("--tls-client-key-file", directory.path().join("node.key")),
        ("--tls-ca-cert-file", directory.path().join("ca.pem")),
        ("--tls-cluster", "yes".into()),
    ];
    let flags = files.iter().flat_map(|(flag, path)| [(*flag).to_owned(), path.display().to_string()]).collect();
    let options = NodeOptions { join: vec![cluster[0].peer_address()], flags, ..NodeOptions::default() };
    let node = Node::start("new", foreign.path(), options);
    node.wait_for(View::Log, "joined a cluster");
}
