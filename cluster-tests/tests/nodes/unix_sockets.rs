//! Clients on a node's Unix socket, and the life of its file.

use cluster_tests::process::{Client, Cluster, Node, NodeOptions, Value, larder_binary, run_larder, wait_until};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// Connects once the node serves keys.
fn connect(path: &Path) -> Client {
    let served = || {
        let mut client = Client::connect_unix(path, LIMIT).map_err(|error| error.to_string())?;
        match client.words("GET nothing") {
            Ok(Value::Bulk(None)) => Ok(client),
            other => Err(format!("{other:?}")),
        }
    };
    wait_until("the socket serves", LIMIT, served).0
}

/// The error of a node that refuses to start.
fn refusal(data: &Path, flags: &[&str]) -> String {
    let output =
        run_larder(&[&["serve", "--port", "0", "--data-dir", data.to_str().unwrap()], flags].concat()).unwrap();
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn clients_of_the_socket_reach_every_key_and_are_shown_as_in_redis() {
    let directory = tempfile::tempdir().unwrap();
    let other = Cluster::start(1, &[]);
    let path = directory.path().join("s");
    let shown = path.to_str().unwrap();
    // No PROXY protocol header is expected on the socket, whatever the networks.
    let flags = ["--unixsocket", shown, "--proxy-protocol-from", "0.0.0.0/0 ::/0"].map(String::from).into();
    let options = NodeOptions { join: vec![other[0].peer_address()], flags, ..NodeOptions::default() };
    let mut node = Node::start("socket", directory.path(), options);
    node.wait_ready(LIMIT);
    let (mut client, mut monitor, mut tcp) = (connect(&path), connect(&path), other[0].connect().unwrap());
    // More than the socket's buffers hold, sent before anything is read.
    let value = vec![b'v'; 100_000];
    for key in (0..30).map(|number| format!("key{number}")) {
        client.queue(&[b"SET", key.as_bytes(), &value]);
        client.queue(&[b"GET", key.as_bytes()]);
    }
    client.flush().unwrap();
    for _ in 0..30 {
        assert_eq!((client.read().unwrap().text(), client.read().unwrap().text().len()), ("OK".into(), value.len()));
    }
    assert_eq!(tcp.words("STRLEN key7").unwrap().integer(), 100_000);

    let addresses = format!("addr={shown}:0 laddr={shown}:0 ");
    let line = client.say("CLIENT INFO");
    assert!(line.contains(&addresses) && line.contains(" flags=U "), "{line}");
    assert!(client.say("INFO server").contains(&format!("listener2:name=unix,bind={shown}\r\n")));
    client.say("AUTH nobody wrong");
    assert!(client.say("ACL LOG").contains(&addresses));
    client.say("CONFIG SET slowlog-log-slower-than 0");
    assert_eq!(monitor.say("MONITOR"), "OK");
    client.say("ECHO seen");
    assert!(monitor.read().unwrap().text().ends_with(&format!("[0 unix:{shown}] \"ECHO\" \"seen\"")));
    assert!(client.say("SLOWLOG GET").contains(&format!("{shown}:0")));
    assert_eq!(tcp.words(&format!("CLIENT KILL ADDR {shown}:0")).unwrap().integer(), 2);
    assert!(client.read().is_err());
}

#[test]
fn the_file_is_replaced_after_a_crash_and_removed_at_shutdown() {
    let directory = tempfile::tempdir().unwrap();
    let (path, data) = (directory.path().join("s"), directory.path().join("second"));
    let (shown, group) = (path.to_str().unwrap(), directory.path().metadata().unwrap().gid().to_string());
    let mut cluster =
        Cluster::start(1, &["--unixsocket", shown, "--unixsocketperm", "760", "--unixsocketgroup", &group]);
    assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o760);
    assert!(refusal(&data, &["--unixsocket", shown]).contains("another process listens there"));
    assert!(refusal(&data, &["--unixsocket", &"long".repeat(30)]).contains("the path is too long"));
    assert!(refusal(&data, &["--unixsocket", "s", "--unixsocketgroup", "no-such"]).contains("no such group"));
    assert!(refusal(&data, &["--unixsocket", "s", "--join", "127.0.0.1:1"]).contains("join: with port 0"));
    connect(&path);
    cluster[0].kill();
    assert!(path.exists());
    cluster[0].start_again();
    cluster.wait_ready();
    connect(&path);
    cluster[0].stop(LIMIT);
    assert!(!path.exists());
}

#[test]
fn a_member_of_a_cluster_does_not_start_without_its_ports() {
    let mut cluster = Cluster::start(2, &[]);
    cluster[0].kill();
    let socket = tempfile::tempdir().unwrap();
    let said = refusal(&cluster[0].data_dir(), &["--unixsocket", socket.path().join("s").to_str().unwrap()]);
    assert!(said.contains("belongs to a cluster of several nodes"), "{said}");
}

/// A process that is killed when it is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// How many TCP sockets a process has.
fn tcp_sockets(pid: u32) -> usize {
    let tables = ["tcp", "tcp6"].map(|name| std::fs::read_to_string(format!("/proc/{pid}/net/{name}")));
    let tables: String = tables.into_iter().flatten().collect();
    let sockets = tables.lines().filter_map(|line| Some(format!("socket:[{}]", line.split_whitespace().nth(9)?)));
    let sockets: Vec<String> = sockets.collect();
    let open = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().flatten().flat_map(|fd| fd.path().read_link());
    open.filter(|target| sockets.iter().any(|socket| target == Path::new(socket))).count()
}

#[test]
fn port_0_with_a_socket_opens_no_tcp_port() {
    let directory = tempfile::tempdir().unwrap();
    let (file, path) = (directory.path().join("redis.conf"), directory.path().join("data/redis.sock"));
    let text = "bind 0.0.0.0\nport 0\ndir data\nunixsocket redis.sock\nunixsocketperm 700\n";
    std::fs::write(&file, text).unwrap();
    for expected in [1, 2] {
        let mut command = Command::new(larder_binary());
        command.args(["serve", "redis.conf"]).current_dir(directory.path()).stderr(Stdio::null());
        // The node ends with this process, even if that is killed.
        let mut node = Running(command.env("LARDER_STOP_WITH_PARENT", "1").spawn().unwrap());
        let mut client = connect(&path);
        assert_eq!(client.words("INCR starts").unwrap().integer(), expected);
        assert_eq!(tcp_sockets(node.0.id()), 0);
        let info = client.say("INFO server");
        assert!(info.contains("tcp_port:0\r\n") && info.contains("listener0:name=unix,"), "{info}");
        assert!(client.say("CLUSTER MEET 127.0.0.1 1 1").contains("runs alone"));
        assert_eq!(client.say("CONFIG REWRITE"), "OK");
        assert!(std::fs::read_to_string(&file).unwrap().starts_with(text));
        let _ = client.words("SHUTDOWN");
        assert!(wait_until("the node ends", LIMIT, || node.0.try_wait().unwrap().ok_or("it runs")).0.success());
        assert!(!path.exists());
    }
}
