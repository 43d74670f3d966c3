//! What a certificate protects without a further setting.

use super::*;
use cluster_tests::process::{NO_COMPRESSION, NodeSite, Ports, larder_binary, leave_out};
use parking_lot::Mutex;
use rcgen::ExtendedKeyUsagePurpose;
use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;

const RECIPE: &str = include_str!("../../../../docs/operating/tls.md");
const USUAL_UMASK: [&str; 3] = ["sh", "-c", "umask 022 && exec \"$0\" \"$@\""];
const UNENCRYPTED: &str = "traffic between nodes is not encrypted";

/// All bytes of each direction of each connection through the relays.
type Streams = Arc<Mutex<Vec<Vec<u8>>>>;

/// Relays connections to a peer port, and returns its own address.
fn relay(port: u16, streams: &Streams) -> SocketAddr {
    let (listener, streams) = (TcpListener::bind("127.0.0.1:0").unwrap(), Arc::clone(streams));
    let address = listener.local_addr().unwrap();
    let copy = move |mut from: TcpStream, mut to: TcpStream| {
        let streams = Arc::clone(&streams);
        std::thread::spawn(move || {
            let (mut buffer, mut all) = (vec![0; 1 << 16], streams.lock());
            all.push(Vec::new());
            let own = all.len() - 1;
            drop(all);
            while let Ok(count @ 1..) = from.read(&mut buffer) {
                streams.lock()[own].extend_from_slice(&buffer[..count]);
                let _ = to.write_all(&buffer[..count]);
            }
            to.shutdown(std::net::Shutdown::Both)
        });
    };
    std::thread::spawn(move || {
        for front in listener.incoming().flatten() {
            let Ok(back) = TcpStream::connect((Ipv4Addr::LOCALHOST, port)) else { continue };
            [&front, &back].into_iter().for_each(|stream| stream.set_nodelay(true).unwrap());
            copy(front.try_clone().unwrap(), back.try_clone().unwrap());
            copy(back, front);
        }
    });
    address
}

/// Three nodes that reach each other through relays, in data directories that all users may enter.
fn start_relayed(directory: &Path, flags: &[String], streams: &Streams) -> Vec<Node> {
    let ports = [(); 3].map(|()| Ports::pick());
    let relays = ports.map(|ports| relay(ports.peer, streams));
    let start = |at: usize| {
        let data = directory.join(format!("data-{}", ports[at].client));
        fs::create_dir(&data).and_then(|()| fs::set_permissions(&data, Permissions::from_mode(0o755))).unwrap();
        let launcher = USUAL_UMASK.map(str::to_owned).to_vec();
        let place = NodeSite { launcher, data: Some(data), ports: Some(ports[at]), ..NodeSite::default() };
        let own = [format!("--advertise-peer={}", relays[at]), "--appendonly=yes".into(), NO_COMPRESSION.into()];
        let options = NodeOptions { join: relays.to_vec(), flags: [flags, &own].concat(), place };
        Node::start(&format!("node-{}", ports[at].client), directory, options)
    };
    let mut nodes = Vec::from_iter((0..3).map(start));
    nodes.iter_mut().for_each(|node| _ = node.wait_ready(LIMIT));
    nodes
}

/// The names of the files in a directory to which others have access.
fn open_files(directory: &Path) -> Vec<String> {
    let is_open = |entry: &fs::DirEntry| entry.metadata().is_ok_and(|file| file.permissions().mode() & 0o077 != 0);
    fs::read_dir(directory).unwrap().flatten().filter(is_open).map(|it| it.file_name().into_string().unwrap()).collect()
}

#[test]
fn with_the_manuals_recipe_a_value_is_in_no_byte_between_nodes_and_in_no_open_file() {
    let (directory, marker) = (tempfile::tempdir().unwrap(), "marker-0123456789abcdef");
    let commands = RECIPE.split("```sh\n").nth(1).unwrap().split("```").next().unwrap();
    let Ok(_) = Command::new("openssl").arg("version").output() else { return leave_out("openssl") };
    assert!(Command::new("sh").args(["-ec", commands]).current_dir(&directory).output().unwrap().status.success());
    let flags = RECIPE.lines().find_map(|line| line.strip_prefix("larder serve ")).unwrap().split(' ');
    let in_directory = |word: &str| directory.path().join(word).to_str().unwrap().to_owned();
    let flags = Vec::from_iter(flags.map(|word| if word.contains('.') { in_directory(word) } else { word.into() }));
    // Without a certificate, the relays see the marker.
    for (flags, is_seen) in [(&[][..], true), (&flags, false)] {
        let streams = Streams::default();
        let mut nodes = start_relayed(directory.path(), flags, &streams);
        assert_eq!(nodes[0].say(&format!("SET card {marker}")), "OK");
        assert_eq!([nodes[1].say("GET card"), nodes[2].say("GET card"), nodes[2].say("SAVE")], [marker, marker, "OK"]);
        let has_marker = |bytes: &Vec<u8>| bytes.windows(marker.len()).any(|window| window == marker.as_bytes());
        assert_eq!(streams.lock().iter().any(has_marker), is_seen);

        let copies = tempfile::tempdir().unwrap();
        for verb in ["backup", "export"] {
            let mut tool = Command::new(USUAL_UMASK[0]);
            tool.args(&USUAL_UMASK[1..]).arg(larder_binary()).args([verb, verb, "-u", &nodes[0].address().to_string()]);
            assert!(tool.current_dir(&copies).output().unwrap().status.success());
        }
        let data = nodes[2].data_dir();
        assert!(has_marker(&fs::read(data.join("items.saved")).unwrap()));
        assert_eq!([open_files(copies.path()), open_files(&data)].concat(), [""; 0]);

        // The files of an earlier version, beside one that is not the node's.
        nodes[2].stop(LIMIT);
        fs::write(data.join("items.txt"), "").unwrap();
        for file in fs::read_dir(&data).unwrap().flatten() {
            fs::set_permissions(file.path(), Permissions::from_mode(0o644)).unwrap();
        }
        nodes[2].start_again();
        nodes[2].wait_ready(LIMIT);
        assert_eq!(open_files(&data), ["items.txt"]);
        assert_eq!(fs::metadata(&data).unwrap().permissions().mode() & 0o777, 0o755);
    }
}

fn restart(node: &mut Node, flags: &[String]) {
    node.stop(LIMIT);
    node.set_flags(&words(flags));
    node.start_again();
}

fn wait_mode(cluster: &Cluster, mode: &str) {
    for node in 0..cluster.len() {
        cluster[node].wait_view(View::Reply("CONFIG GET tls-cluster"), mode, |reply| reply.ends_with(mode));
    }
}

#[test]
fn one_rolling_restart_with_certificates_ends_plaintext_until_an_operator_allows_it() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new(directory.path());
    authority.sign("node");
    let (mut cluster, flags) = (Cluster::start(3, &[]), authority.flags("node"));
    for node in [2, 0, 1] {
        restart(&mut cluster[node], &flags);
        cluster.wait_ready();
        check(&cluster, &format!("secure{node}"));
        if node != 1 {
            cluster[node].wait_for(View::Status, UNENCRYPTED);
        }
    }
    wait_mode(&cluster, "yes");
    cluster[0].wait_view(View::Status, "no warning", |status| !status.contains(UNENCRYPTED));
    let options = NodeOptions { join: vec![cluster[0].peer_address()], ..NodeOptions::default() };
    Node::start("stranger", directory.path(), options).wait_for(View::Log, "this node wants TLS between nodes");
    restart(&mut cluster[2], &[]);
    assert!(failure(&mut cluster[2]).contains("first set tls-cluster optional"));
    cluster[2].set_flags(&words(&flags));
    cluster[2].start_again();
    cluster.wait_ready();

    (0..3).for_each(|node| assert_eq!(cluster[node].say("CONFIG SET tls-cluster optional"), "OK"));
    for node in [2, 0, 1] {
        restart(&mut cluster[node], &["--tls-cluster=no".to_owned()]);
        cluster.wait_ready();
    }
    wait_until("the record ends", LIMIT, || {
        (0..3).any(|node| cluster[node].log().contains("is_required=false")).then_some(()).ok_or("not yet")
    });
    // Every node has applied the earlier entry when this is answered.
    assert_eq!(cluster[2].say("CONFIG SET timeout 1000"), "OK");
    restart(&mut cluster[2], &[]);
    cluster.wait_ready();
    check(&cluster, "plain");
}

#[test]
fn a_certificate_that_peers_refuse_founds_no_cluster_and_stops_none() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new(directory.path());
    authority.sign("both");
    authority.sign_with("server", &["a"], |it| it.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]);
    let flags = authority.flags("server");
    let without_ca = [&words(&flags)[..4], &["--tls-auth-clients", "no"]].concat();
    for (name, flags, cause) in [("usage", words(&flags), "for a client"), ("ca", without_ca, "is not set")] {
        let log = refusal(directory.path(), name, &flags);
        assert!(log.contains(cause) && log.contains("set tls-cluster no"), "{log}");
        drop(Cluster::start(1, &[&flags[..], &["--tls-cluster", "no"]].concat()));
    }
    let mut cluster = Cluster::start(3, &[]);
    for node in 0..3 {
        restart(&mut cluster[node], &flags);
        cluster.wait_ready();
    }
    check(&cluster, "plain");
    cluster[0].wait_for(View::Status, &format!("{UNENCRYPTED}: tls-ca-cert-file does not accept"));
    wait_mode(&cluster, "optional");
    let [certificate, key] = ["both.pem", "both.key"].map(|name| authority.path(name));
    let remedy = format!("CONFIG SET tls-client-cert-file {certificate} tls-client-key-file {key}");
    (0..3).for_each(|node| assert_eq!(cluster[node].say(&remedy), "OK"));
    wait_mode(&cluster, "yes");

    // A renewal that peers would refuse does not reach them.
    let [certificate, key] = ["server.pem", "server.key"].map(|name| authority.path(name));
    let renewal = format!("CONFIG SET tls-client-cert-file {certificate} tls-client-key-file {key}");
    assert_eq!(cluster[0].say(&renewal), "OK");
    cluster[1].wait_for(View::Status, "a restart would fail");
    restart(&mut cluster[2], &flags);
    assert!(failure(&mut cluster[2]).contains("does not accept tls-cert-file for a client"));
    // Nor is a node cut off that is the first to get `no`.
    cluster[2].set_flags(&[&words(&authority.flags("both"))[..], &["--tls-cluster=no"]].concat());
    cluster[2].start_again();
    cluster.wait_ready();
    cluster.wait_balanced();
}
