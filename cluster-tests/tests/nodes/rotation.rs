//! What the Helm chart needs of the nodes: secrets that change in `secrets-dir`, and settings for a new cluster only.

use cluster_tests::process::{Authority, Client, Cluster, Load, Node, NodeOptions, free_ports, security, wait_until};
use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const SECRETS: [&str; 3] = ["cluster-secret", "http-token", "sentinel-password"];

/// Writes the directory `name`, with its own CA. Its name is the value of all its secrets.
fn write_secrets(home: &Path, name: &str) {
    let directory = home.join(name);
    fs::create_dir(&directory).unwrap();
    Authority::new(&directory).sign("node");
    SECRETS.iter().for_each(|file| fs::write(directory.join(file), format!("{name}\n")).unwrap());
}

/// A node whose files are behind a link, as in a mounted Secret.
struct Pod {
    node: Node,
    link: PathBuf,
    sentinel_port: u16,
}

impl Pod {
    fn start(home: &Path, name: &str, secrets: &str, others: &[Self]) -> Self {
        let (link, sentinel_port) = (home.join(format!("{name}-secrets")), free_ports(1)[0]);
        std::os::unix::fs::symlink(secrets, &link).unwrap();
        let files = [
            ("secrets-dir", ""),
            ("tls-cert-file", "node.pem"),
            ("tls-key-file", "node.key"),
            ("tls-ca-cert-file", "ca.pem"),
        ];
        let mut flags = files.map(|(flag, file)| format!("--{flag}={}", link.join(file).display())).to_vec();
        flags.extend(["--tls-cluster=yes".to_owned(), format!("--sentinel-port={sentinel_port}")]);
        let join = others.iter().map(|pod| pod.node.peer_address()).collect();
        let node = Node::start(name, home, NodeOptions { join, flags, ..NodeOptions::default() });
        Self { node, link, sentinel_port }
    }

    fn mount(&self, secrets: &str) {
        let next = self.link.with_extension("next");
        std::os::unix::fs::symlink(secrets, &next).unwrap();
        fs::rename(next, &self.link).unwrap();
    }

    /// Whether the token, the Sentinel password and the client certificate of `secrets` are valid.
    fn accepts(&self, secrets: &str) -> [bool; 3] {
        let mut http = TcpStream::connect((Ipv4Addr::LOCALHOST, self.node.ports().http)).unwrap();
        let headers = format!("host: localhost\r\nauthorization: Bearer {secrets}\r\nconnection: close");
        write!(http, "GET /metrics HTTP/1.1\r\n{headers}\r\n\r\n").unwrap();
        let mut page = String::new();
        http.read_to_string(&mut page).unwrap();
        let mut sentinel = Client::connect((Ipv4Addr::LOCALHOST, self.sentinel_port).into(), LIMIT).unwrap();
        let own = self.link.with_file_name(secrets).join("node");
        let tls = security(self.link.join("ca.pem").to_str().unwrap(), own.to_str());
        [
            page.starts_with("HTTP/1.1 200"),
            sentinel.words(&format!("AUTH {secrets}")).unwrap().text() == "OK",
            Client::connect_by(self.node.address(), LIMIT, Some(&tls))
                .and_then(|mut client| client.words("PING"))
                .is_ok(),
        ]
    }

    fn until_it_waits_for(&self, other: &Self) {
        wait_until("it waits for one node", LIMIT, || {
            let reason = self.node.http("/readyz")?.1;
            let is_it = reason.contains(&format!("secret and CA as {}", other.node.peer_address()));
            let is_alone = reason.matches("127.0.0.1:").count() == 1;
            if is_it && is_alone { Ok(()) } else { Err(std::io::Error::other(reason)) }
        });
    }
}

#[test]
fn all_secrets_change_in_one_rolling_restart() {
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    ["old", "new"].iter().for_each(|name| write_secrets(home, name));
    let mut pods = Vec::new();
    for name in ["a", "b", "c"] {
        pods.push(Pod::start(home, name, "old", &pods));
        pods.iter_mut().for_each(|pod| assert!(pod.node.wait_ready(LIMIT) < LIMIT));
    }
    let addresses: Vec<_> = pods.iter().map(|pod| pod.node.address()).collect();
    let load = Load::start(addresses.clone(), 3);

    // The first node to restart has the new files before the others.
    pods[2].node.stop(LIMIT);
    pods[2].mount("new");
    pods[2].node.start_again();
    pods[0].mount("new");
    pods[2].until_it_waits_for(&pods[1]);
    load.progress(100);
    pods[1].mount("new");
    pods[2].node.wait_ready(LIMIT);
    for number in [1, 0] {
        let node = &mut pods[number].node;
        node.stop(LIMIT);
        if number == 1 {
            node.lose_data();
        }
        node.start_again();
        node.wait_ready(LIMIT);
        load.progress(100);
    }
    let report = load.stop();
    assert!(report.problems_besides(&addresses).is_empty(), "{report}");
    report.verify(addresses[0]);

    for pod in &pods {
        assert_eq!([pod.accepts("old"), pod.accepts("new")], [[true; 3]; 2], "{}", pod.node.name());
        assert_eq!(pod.node.connect().unwrap().words("CONFIG SET secrets-grace 0").unwrap().text(), "OK");
    }
    for pod in &pods {
        wait_until("the old values end", LIMIT, || (pod.accepts("old") == [false; 3]).then_some(()).ok_or("valid"));
        assert_eq!(pod.accepts("new"), [true; 3]);
    }
    for file in ["node.pem", "node.key", "ca.pem"] {
        fs::copy(home.join("new").join(file), home.join("old").join(file)).unwrap();
    }
    Pod::start(home, "outdated", "old", &pods[..1]).until_it_waits_for(&pods[0]);
}

#[test]
fn an_empty_or_missing_file_opens_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    ["old", "new"].iter().for_each(|name| write_secrets(home, name));
    let mut pod = Pod::start(home, "a", "old", &[]);
    pod.node.wait_ready(LIMIT);
    fs::write(home.join("old/http-token"), "\n").unwrap();
    fs::remove_file(home.join("old/sentinel-password")).unwrap();
    wait_until("both files are reported", LIMIT, || {
        (pod.node.log().matches("the earlier secret stays in use").count() == 2).then_some(()).ok_or(pod.node.log())
    });
    assert_eq!([pod.accepts("old"), pod.accepts("new")], [[true; 3], [false; 3]]);
    let reply = pod.node.connect().unwrap().words("CONFIG SET http-token new").unwrap();
    assert!(format!("{reply:?}").contains("secrets-dir"), "{reply:?}");
    assert!(pod.node.connect().unwrap().words("CONFIG GET http-token").unwrap().elements().is_empty());
    pod.node.kill();
    pod.node.start_again();
    wait_until("it refuses to start", LIMIT, || pod.node.try_wait().map(drop).ok_or("it runs"));
}

#[test]
fn only_a_new_cluster_takes_the_initial_protection() {
    let mut cluster = Cluster::start(1, &["--initial-maxmemory-protect", "@queues"]);
    cluster[0].stop(LIMIT);
    cluster[0].set_flags(&["--initial-maxmemory-protect", "@langgraph"]);
    cluster[0].start_again();
    cluster.wait_ready();
    let reply = cluster[0].connect().unwrap().words("CONFIG GET maxmemory-protect").unwrap();
    assert_eq!(reply.elements()[1].text(), "@queues");
}
