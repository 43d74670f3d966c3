//! Clusters below feature level 5: version 0.5 runs one on the recorded data directory of 0.2.

use super::{LIMIT, LOG, fifth, upgrade_at};
use cluster_tests::process::{Node, NodeOptions, NodeSite, free_ports, wait_until};
use larder_base::ids::{Incarnation, NodeName, NodeNo};
use larder_base::topology::HostPort;
use larder_metadata::Registration;
use larder_peer::{ClusterSecret, PeerIdentity, Peers};
use rustix::process::Signal;
use std::fs;
use std::path::{Path, PathBuf};

/// The control service of the peer port.
const CONTROL: u8 = 6;

fn options(join: Option<&Node>, place: NodeSite) -> NodeOptions {
    let flags = [LOG, &["--shutdown-grace", "1"]].concat().into_iter().map(str::to_owned).collect();
    NodeOptions { join: join.map(Node::peer_address).into_iter().collect(), flags, place }
}

/// Three nodes of version 0.5 at level 4, to which that version raises older files.
pub fn at_fourth_level(directory: &Path, earlier: &Path) -> [Node; 3] {
    let (released, data) =
        (Path::new(env!("CARGO_MANIFEST_DIR")).join("../server/tests/released"), directory.join("data"));
    fs::create_dir(&data).unwrap();
    for file in fs::read_dir(released.join("0.2.0")).unwrap().map(Result::unwrap) {
        if file.path().is_file() {
            fs::copy(file.path(), data.join(file.file_name())).unwrap();
        }
    }
    let site = |data: Option<PathBuf>| NodeSite { program: Some(earlier.to_owned()), data, ..NodeSite::default() };
    let mut first = Node::start("node-1", directory, options(None, site(Some(data))));
    first.wait_ready(LIMIT);
    let [second, third] =
        ["node-2", "node-3"].map(|name| Node::start(name, directory, options(Some(&first), site(None))));
    let mut nodes = [first, second, third];
    nodes.iter_mut().for_each(|node| _ = node.wait_ready(LIMIT));
    assert_eq!(nodes[0].status()["level"], 4);
    nodes
}

pub fn restart(node: &mut Node, program: Option<&Path>) {
    node.set_program(program.map(Path::to_owned));
    node.start_again();
}

fn assert_refuses(node: &mut Node) {
    let (exit, _) = wait_until("the node ends", LIMIT, || node.try_wait().ok_or("it runs"));
    assert!(!exit.success() && node.log().contains("larder upgrade --finish"), "{exit}");
}

fn assert_serves(node: &mut Node) {
    node.wait_ready(LIMIT);
    assert_eq!(node.status()["level"], 5);
    let mut client = node.connect().unwrap();
    assert_eq!(client.words("GET text").unwrap().text(), "hello world");
    assert_eq!(client.words("DBSIZE").unwrap().integer(), 49);
}

/// Registers a member of version 0.4 that never runs, and returns the reply.
fn register_fourth_version(at: &Node, name: u8) -> String {
    let (name, incarnation, version) = (NodeName([name; 20]), Incarnation(1), "0.4.0".to_owned());
    let address = |port| HostPort { host: "127.0.0.1".into(), port };
    let [client, cluster_address, peer] = [(); 3].map(|()| address(free_ports(1)[0]));
    let cluster = String::new();
    let me = PeerIdentity {
        cluster,
        no: NodeNo(0),
        name,
        incarnation,
        version: version.clone(),
        process: 1,
        ..Default::default()
    };
    let registration = Registration {
        cluster: None,
        name,
        incarnation,
        token: 1,
        client,
        cluster_address,
        peer,
        weight: 1 << 30,
        zone: None,
        version,
        resumes: Vec::new(),
    };
    let request = serde_json::json!({ "Register": registration }).to_string().into();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (_, reply) = runtime.block_on(async {
        let peers = Peers::new(ClusterSecret::default(), me, Vec::new());
        peers.call_as_guest(&address(at.ports().peer), CONTROL, &request, LIMIT).await.unwrap()
    });
    String::from_utf8_lossy(&reply).into_owned()
}

#[test]
fn no_node_joins_a_running_cluster_until_its_upgrade_is_finished() {
    let Some(earlier) = fifth() else { return };
    let directory = tempfile::tempdir().unwrap();
    let [first, _second, mut third] = at_fourth_level(directory.path(), &earlier);
    let mut new = Node::start("node-4", directory.path(), options(Some(&first), NodeSite::default()));
    assert_refuses(&mut new);
    third.stop(LIMIT);
    restart(&mut third, None);
    assert_refuses(&mut third);
    let seen = first.status();
    let versions: Vec<_> = seen["nodes"].as_array().unwrap().iter().map(|node| &node["version"]).collect();
    assert_eq!(versions, ["0.5.0"; 3], "neither has registered");
    assert_eq!(seen["level"], 4);

    // The files of the third node stay at level 4.
    let (done, text) = upgrade_at(&first, &["--finish"]);
    assert!(done && text.contains("level 5: no upgrade is under way"), "{text}");
    for node in [&mut third, &mut new] {
        node.start_again();
        assert_serves(node);
    }
}

#[test]
fn after_a_full_stop_the_level_rises_without_absent_members() {
    let Some(earlier) = fifth() else { return };
    for has_fourth_version in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let mut nodes = at_fourth_level(directory.path(), &earlier);
        if has_fourth_version {
            assert!(register_fourth_version(&nodes[0], 1).contains("Registered"));
        }
        nodes.iter().for_each(|node| node.signal(Signal::TERM));
        nodes.iter_mut().for_each(|node| _ = node.wait_exit(LIMIT));
        nodes[..2].iter_mut().for_each(|node| restart(node, None));
        wait_until("two nodes raise the level", LIMIT, || {
            let mut client = nodes[0].connect().map_err(|error| error.to_string())?;
            let text = client.words("LARDER STATUS JSON").map_err(|error| error.to_string())?.text();
            if text.contains(r#""level":5"#) { Ok(()) } else { Err(text) }
        });
        assert!(register_fourth_version(&nodes[0], 2).contains("start a later version"));
        // Version 0.5 can still come back.
        restart(&mut nodes[2], Some(&earlier));
        nodes.iter_mut().for_each(assert_serves);
    }
}
