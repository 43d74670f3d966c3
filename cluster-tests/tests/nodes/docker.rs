//! The files in `docker/`: their commands form clusters that start in any order, and again after a full stop.
//!
//! This needs no containers: each command runs in a network namespace of its own, under the host name that the file
//! gives its container. Namespaces need root; if they cannot be had, the test says so and passes.

use cluster_tests::process::{
    Client, Network, Node, NodeOptions, NodeSite, Ports, larder_binary, run_larder, wait_until,
};
use parking_lot::Mutex;
use std::path::Path;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const NODES: usize = 3;
const LOCALHOST: &str = "127.0.0.1 localhost\n";
const PASSWORD: &str = "of the pods";
/// Only one cluster runs at a time, because test machines have few cores.
static TURN: Mutex<()> = Mutex::new(());

fn file(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docker").join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The flags of `larder serve` in a YAML file, one list for each container.
fn flags(yaml: &str) -> Vec<Vec<String>> {
    let mut all: Vec<Vec<String>> = Vec::new();
    for line in yaml.lines() {
        match line.trim().strip_prefix("- ") {
            Some("serve") => all.push(Vec::new()),
            Some(flag) if flag.starts_with("--") => all.last_mut().expect("flags of a command").push(flag.to_owned()),
            _ => {}
        }
    }
    all
}

/// Nodes that stand for containers, with their flags and host names.
struct Containers {
    directory: tempfile::TempDir,
    /// The lines of the file of host names.
    names: String,
    places: Vec<NodeSite>,
    flags: Vec<Vec<String>>,
}

impl Containers {
    fn new(network: &Network, names: &[String], flags: Vec<Vec<String>>) -> Self {
        assert_eq!((names.len(), flags.len()), (NODES, NODES));
        let directory = tempfile::tempdir().unwrap();
        let hosts = directory.path().join("hosts");
        std::fs::write(&hosts, LOCALHOST).unwrap();
        let names = names.iter().enumerate().map(|(n, name)| format!("{} {name}\n", network.host(n))).collect();
        let places = network.places().into_iter().map(|place| named(place, &hosts)).collect();
        Self { directory, names, places, flags }
    }

    /// Makes the host names known. Kubernetes does this only after the containers have started.
    fn publish_names(&self) {
        std::fs::write(self.directory.path().join("hosts"), format!("{LOCALHOST}{}", self.names)).unwrap();
    }

    fn start(&self, number: usize) -> Node {
        // Leaves out the flags for what only a container has, its volume and its secret; the address comes with the
        // place.
        let of_container = ["--data-dir", "--cluster-secret-file", "--bind"];
        let given = |flag: &&String| !of_container.iter().any(|name| flag.starts_with(name));
        let flags = self.flags[number].iter().filter(given).cloned().collect();
        let options = NodeOptions { join: Vec::new(), flags, place: self.places[number].clone() };
        Node::start(&format!("container-{number}"), self.directory.path(), options)
    }
}

/// The same place, with its own file of host names.
fn named(place: NodeSite, hosts: &Path) -> NodeSite {
    let script = format!("mount --bind {} /etc/hosts && exec \"$0\" \"$@\"", hosts.display());
    let words = ["unshare", "--mount", "sh", "-c", &script].map(str::to_owned);
    NodeSite { launcher: [place.launcher, words.to_vec()].concat(), ports: Some(Ports::USUAL), ..place }
}

fn serves(node: &Node, password: Option<&str>) {
    let mut client = Client::connect(node.address(), LIMIT).unwrap();
    if let Some(password) = password {
        assert_eq!(client.command(&[b"AUTH", password.as_bytes()]).unwrap().text(), "OK");
    }
    assert_eq!(client.command(&[b"SET", b"k", b"v"]).unwrap().text(), "OK");
    let address = node.address().to_string();
    let login = password.map(|password| ["--password", password]);
    let status: Vec<&str> = ["status", "--node", &address].into_iter().chain(login.into_iter().flatten()).collect();
    wait_until("all is well", LIMIT, || match run_larder(&status).unwrap() {
        output if output.status.success() => Ok(()),
        output => Err(format!("{output:?}")),
    });
}

fn start_in_any_order_and_again(names: &[String], flags: Vec<Vec<String>>, password: Option<&str>) {
    let _turn = TURN.lock();
    let Some(network) = Network::or_leave_out(NODES) else { return };
    let containers = Containers::new(&network, names, flags);
    let mut nodes: Vec<Node> = [2, 0, 1].map(|number| containers.start(number)).into();
    containers.publish_names();
    nodes.iter_mut().for_each(|node| assert!(node.wait_ready(LIMIT) < LIMIT));
    nodes.iter().for_each(|node| serves(node, password));
    nodes.iter_mut().for_each(Node::kill);
    nodes.iter_mut().rev().for_each(Node::start_again);
    nodes.iter_mut().for_each(|node| assert!(node.wait_ready(LIMIT) < LIMIT));
    nodes.iter().for_each(|node| serves(node, password));
}

#[test]
fn the_compose_file_makes_a_cluster() {
    let names: Vec<String> = (1..=NODES).map(|number| format!("node-{number}")).collect();
    start_in_any_order_and_again(&names, flags(&file("compose.yaml")), None);
}

#[test]
fn the_stateful_set_makes_a_cluster() {
    let [common] = flags(&file("statefulset.yaml")).try_into().expect("one command for all pods");
    let pods = (0..NODES).map(|number| format!("larder-{number}"));
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&secret, PASSWORD).unwrap();
    let of_pod = |pod: String| {
        let mounted = ("/etc/larder-secrets/password", secret.path().to_str().unwrap());
        let variables = [("$(POD)", pod.as_str()), ("$(NAMESPACE)", "default"), ("$(ZONE)", ""), mounted];
        let filled =
            |flag: &String| variables.iter().fold(flag.clone(), |flag, (name, value)| flag.replace(name, value));
        common.iter().map(filled).collect()
    };
    let names: Vec<String> =
        pods.clone().map(|pod| format!("{pod}.larder-nodes {pod}.larder-nodes.default.svc")).collect();
    start_in_any_order_and_again(&names, pods.map(of_pod).collect(), Some(PASSWORD));
}

#[test]
fn all_containers_listen_on_both_address_families_as_a_numeric_user() {
    let image: serde_json::Value = file("../server/package/image.json").parse().unwrap();
    let dockerfile = file("Dockerfile");
    let instruction = |name: &str| dockerfile.lines().find_map(|line| line.strip_prefix(name)).unwrap();
    assert_eq!((instruction("USER "), &image["User"]), ("999:999", &"999:999".into()));
    assert_eq!(instruction("CMD ").parse::<serde_json::Value>().unwrap(), image["Cmd"]);
    let command: Vec<String> = serde_json::from_value(image["Cmd"].clone()).unwrap();
    let manifests = [flags(&file("compose.yaml")), flags(&file("statefulset.yaml"))].concat();
    let binds = manifests.iter().map(|all| all.iter().filter(|it| it.starts_with("--bind")).cloned().collect());
    let Some(network) = Network::or_leave_out(1) else { return };
    for flags in binds.chain([command[1..command.len() - 2].to_vec()]).collect::<std::collections::BTreeSet<Vec<_>>>() {
        let launcher = &network.places()[0].launcher;
        let directory = tempfile::tempdir().unwrap();
        let mut process = std::process::Command::new(&launcher[0]);
        process.args(&launcher[1..]).arg(larder_binary()).arg("serve").args(flags).current_dir(&directory);
        let mut node = process.stderr(std::process::Stdio::null()).spawn().unwrap();
        let listens = |table: &str| {
            let sockets = std::fs::read_to_string(format!("/proc/{}/net/{table}", node.id()));
            // A machine without IPv6 has no such table.
            sockets.map_or(table == "tcp6", |text| text.contains("00000000:18EB "))
        };
        let has_both = std::panic::catch_unwind(|| {
            wait_until("both are bound", LIMIT, || (listens("tcp") && listens("tcp6")).then_some(()).ok_or("not yet"))
        });
        node.kill().and_then(|()| node.wait()).unwrap();
        assert!(has_both.is_ok());
    }
}
