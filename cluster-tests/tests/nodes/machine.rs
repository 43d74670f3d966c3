//! Trouble on the machine of a node: its terminal closes, its disk is full, its clock is changed, or all connections
//! are taken.

use cluster_tests::process::{
    Client, Cluster, Node, NodeOptions, NodeSite, SmallDisk, Value, WallClock, free_ports, larder_binary, leave_out,
    run_larder, wait_until,
};
use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// A place whose nodes are started by a shell that runs `script` first; in the script, `"$@"` starts the node.
fn started_by(script: &str) -> NodeSite {
    NodeSite { launcher: ["sh", "-c", script, "sh"].map(str::to_owned).to_vec(), ..NodeSite::default() }
}

fn start(name: &str, directory: &tempfile::TempDir, place: NodeSite, flags: &[&str]) -> Node {
    let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    let mut node = Node::start(name, directory.path(), NodeOptions { place, flags, ..Default::default() });
    node.wait_ready(LIMIT);
    node
}

/// The terminal sends SIGHUP when it closes, and from then on the node cannot write its log.
#[test]
fn a_terminal_that_is_closed_does_not_take_the_node_along() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = start("alone", &directory, started_by("exec \"$@\" 2>/dev/full"), &[]);
    let mut client = node.connect().unwrap();
    assert_eq!(client.say("SET k v"), "OK");
    node.signal(Signal::HUP);
    // A client that speaks HTTP makes the node log a warning.
    let mut browser = TcpStream::connect(node.address()).unwrap();
    browser.write_all(b"POST / HTTP/1.1\r\n\r\n").unwrap();
    assert_eq!(browser.read(&mut [0]).unwrap(), 0);
    assert_eq!(client.say("GET k"), "v");
    // The exit status is success: the node ended because of SIGTERM, not because of SIGHUP.
    node.stop(LIMIT);
}

#[test]
fn a_full_disk_is_waited_for() {
    let disk = match SmallDisk::mount(8 * 1024 * 1024) {
        Ok(disk) => disk,
        Err(reason) => return leave_out(&format!("no disk can be mounted: {reason}")),
    };
    let directory = tempfile::tempdir().unwrap();
    let place = NodeSite { data: Some(disk.path().join("data")), ..NodeSite::default() };
    // A node whose final checkpoint fails keeps running.
    let mut alone = start("alone", &directory, place, &["--shutdown-grace", "0", "--save", ""]);
    let mut client = alone.connect().unwrap();
    assert_eq!(client.say("SET k v"), "OK");
    let mut second = disk.while_full(|| {
        // A node joins, and the metadata group must record it. Its zone has a name so long that the file has to grow.
        let flags = vec!["--zone".to_owned(), "z".repeat(100_000)];
        let options = NodeOptions { join: vec![alone.peer_address()], flags, ..Default::default() };
        let second = Node::start("second", directory.path(), options);
        wait_until("it says why it is not ready", LIMIT, || match alone.http("/readyz").unwrap() {
            (503, reason) if reason.contains("until there is room") => Ok(()),
            other => Err(format!("{other:?}")),
        });
        assert_eq!(client.say("GET k"), "v");
        assert_eq!(client.say("SET k w"), "OK");
        second
    });
    alone.wait_ready(LIMIT);
    second.wait_ready(LIMIT);
    assert_eq!(client.say("GET k"), "w");
    assert_eq!(alone.log().matches("cannot be written").count(), 1, "it is said once");
    // A clean shutdown does not wait for disk space either.
    disk.while_full(|| {
        second.kill();
        alone.stop(LIMIT);
    });
}

/// With a WAL, each write gets a reply, and the acknowledged ones survive a crash while the disk is still full.
#[test]
fn a_full_disk_holds_up_no_writes_and_a_crashed_node_starts_on_it() {
    let disk = match SmallDisk::mount(32 * 1024 * 1024) {
        Ok(disk) => disk,
        Err(reason) => return leave_out(&format!("no disk can be mounted: {reason}")),
    };
    let directory = tempfile::tempdir().unwrap();
    let place = NodeSite { data: Some(disk.path().join("data")), ..NodeSite::default() };
    let mut alone = start("alone", &directory, place, &["--appendonly", "yes", "--save", ""]);
    let mut client = alone.connect().unwrap();
    let (value, items) = ("v".repeat(10_000), 800);
    for item in 0..items {
        assert_eq!(client.say(&format!("SET item:{item} {value}")), "OK");
    }
    disk.fill();
    let mut written = 0;
    let refusal = loop {
        match client.say(&format!("SET k {written}{value}")) {
            answer if answer == "OK" => written += 1,
            refusal => break refusal,
        }
        assert!(written < 10_000, "the disk is not full");
    };
    assert!(refusal.starts_with("MISCONF"), "{refusal}");
    assert!(written > 0);
    // The second time, nothing was saved since the first.
    for _ in 0..2 {
        alone.kill();
        alone.start_again();
        alone.wait_ready(LIMIT);
        client = alone.connect().unwrap();
        assert_eq!(client.say("GET k"), format!("{}{value}", written - 1));
        assert_eq!(client.words("DBSIZE").unwrap().integer(), items + 1);
    }
    disk.free();
    wait_until("writes are let in again", LIMIT, || match client.say("SET k w") {
        answer if answer == "OK" => Ok(()),
        refusal => Err(refusal),
    });
    alone.stop(LIMIT);
}

#[test]
fn reads_go_on_and_writes_are_refused_while_most_disks_are_full() {
    let disks = match (0..3).map(|_| SmallDisk::mount(96 * 1024 * 1024)).collect::<Result<Vec<_>, _>>() {
        Ok(disks) => disks,
        Err(reason) => return leave_out(&format!("no disk can be mounted: {reason}")),
    };
    let place = |disk: &SmallDisk| NodeSite { data: Some(disk.path().join("data")), ..NodeSite::default() };
    let cluster = Cluster::start_at(disks.iter().map(place).collect(), &["--persist", "log", "--keys", "spread"]);
    let mut client = cluster[0].connect().unwrap();
    (0..40).for_each(|key| assert_eq!(client.say(&format!("SET key:{key} {key}")), "OK"));
    disks[1..].iter().for_each(|disk| _ = disk.fill());
    // The disks fill up in the middle of a distributed transaction, which must not leave its keys locked.
    let pairs = (0..40).map(|key| format!(" key:{key} {key} long:{key} {}", "v".repeat(1250)));
    let long = format!("MSET{}", pairs.collect::<String>());
    let refusal = (0..1000).map(|_| client.say(&long)).find(|reply| reply != "OK").expect("the disks are full");
    assert!(refusal.starts_with("MISCONF"), "{refusal}");
    for node in 0..3 {
        let mut client = cluster[node].connect().unwrap();
        (0..40).for_each(|key| assert_eq!(client.say(&format!("GET key:{key}")), key.to_string()));
        let sum = "local sum = 0 for key = 0, 39 do sum = sum + redis.call('GET', 'key:' .. key) end return sum";
        for name in ["EVAL_RO", "EVAL"] {
            let reply = client.command(&[name, sum, "2", "key:0", "key:1"].map(str::as_bytes)).unwrap();
            assert_eq!(reply, Value::Integer(780), "{name} at node {node}");
        }
    }
    disks[1].free();
    wait_until("writes are let in again", LIMIT, || match client.say(&long) {
        answer if answer == "OK" => Ok(()),
        refusal => Err(refusal),
    });
}

#[test]
fn a_sole_replica_refuses_writes_on_a_full_disk() {
    let disk = match SmallDisk::mount(32 * 1024 * 1024) {
        Ok(disk) => disk,
        Err(reason) => return leave_out(&format!("no disk can be mounted: {reason}")),
    };
    let places = vec![NodeSite { data: Some(disk.path().join("data")), ..NodeSite::default() }, NodeSite::default()];
    let cluster = Cluster::start_at(places, &["--persist", "log", "--keys", "spread", "--replicas", "1"]);
    let mut clients = [0, 1].map(|node| cluster[node].connect().unwrap());
    for key in 0..40 {
        assert_eq!(clients[0].say(&format!("SET {{{key}}} {key}")), "OK");
        assert_eq!(clients[0].say(&format!("RPUSH {{{key}}}list a")), "1");
    }
    disk.fill();
    let value = "v".repeat(10_000);
    let mut keys = (0..40).cycle().take(5_000);
    let key = keys.find(|key| clients[1].say(&format!("SET {{{key}}}long {value}")) != "OK").expect("the disk is full");
    let all: String = (0..40).map(|key| format!(" {{{key}}} new")).collect();
    for client in &mut clients {
        for write in [format!("SET {{{key}}} new"), format!("BLPOP {{{key}}}list 0"), format!("MSET{all}")] {
            let refusal = client.say(&write);
            assert!(refusal.starts_with("MISCONF"), "{write}: {refusal}");
        }
        (0..40).for_each(|key| assert_eq!(client.say(&format!("GET {{{key}}}")), key.to_string()));
        // These reads take locks.
        let keys: String = (0..40).map(|key| format!(" {{{key}}}")).collect();
        assert_eq!([client.say(&format!("WATCH{keys}")), client.say("MULTI")], ["OK", "OK"]);
        assert_eq!(client.say(&format!("EXISTS{keys}")), "QUEUED");
        assert_eq!(client.words("EXEC").unwrap().elements()[0], Value::Integer(40));
        wait_until("the other node's partitions take writes", LIMIT, || {
            let is_written = |key: &u32| client.say(&format!("SET {{{key}}}short a")) == "OK";
            (0..40).find(is_written).ok_or_else(|| "all are refused".to_owned())
        });
    }
    // The locks of such reads would soon use up the preallocated space, and then wait for more.
    let keys: String = (0..40).map(|key| format!(" {{{key}}}{value}")).collect();
    for _ in 0..40 {
        assert_eq!([clients[0].say(&format!("WATCH{keys}")), clients[0].say("MULTI")], ["OK", "OK"]);
        assert_eq!(clients[0].say(&format!("EXISTS{keys}")), "QUEUED");
        match clients[0].words("EXEC").unwrap() {
            Value::Error(refusal) => assert!(refusal.contains("MISCONF"), "{refusal}"),
            replies => assert_eq!(replies.elements(), [Value::Integer(0)]),
        }
    }
    disk.free();
    wait_until("writes are let in again", LIMIT, || match clients[1].say(&format!("MSET{all}")) {
        answer if answer == "OK" => Ok(()),
        refusal => Err(refusal),
    });
}

#[test]
fn a_clock_that_is_set_forward_makes_no_client_idle() {
    const HOUR: i64 = 3600;
    let directory = tempfile::tempdir().unwrap();
    let mut place = NodeSite::default();
    let clock = match WallClock::attach(&mut place, directory.path(), 0) {
        Ok(clock) => clock,
        Err(reason) => return leave_out(&reason),
    };
    let node = start("alone", &directory, place, &["--timeout", "600"]);
    let (mut quiet, mut client) = (node.connect().unwrap(), node.connect().unwrap());
    assert_eq!(quiet.say("CLIENT SETNAME quiet"), "OK");
    let time = |client: &mut Client| client.words("TIME").unwrap().elements()[0].text().parse::<i64>().unwrap();
    let before = time(&mut client);
    clock.set(HOUR);
    wait_until("the node follows its clock", LIMIT, || match time(&mut client) - before {
        ahead if ahead >= HOUR => Ok(()),
        ahead => Err(format!("{ahead} s")),
    });
    let clients = client.say("CLIENT LIST");
    for field in ["age=", "idle="] {
        for rest in clients.split(field).skip(1) {
            let seconds: i64 = rest.split(' ').next().unwrap().parse().unwrap();
            assert!(seconds < HOUR, "{clients}");
        }
    }
    assert!(clients.contains("name=quiet"), "{clients}");
    assert_eq!(quiet.say("PING"), "PONG");
}

/// The machine lets the node open only a few files: clients get some of them, and the node reserves the others.
#[test]
fn operators_and_orchestrators_get_through_when_all_connections_are_taken() {
    let directory = tempfile::tempdir().unwrap();
    let node = start("alone", &directory, started_by("ulimit -n 256; exec \"$@\""), &[]);
    let mut client = node.connect().unwrap();
    assert_eq!(client.words("CONFIG GET maxclients").unwrap().elements()[1].text(), "128");
    let refused = client.say("CONFIG SET maxclients 10000");
    assert!(refused.ends_with("at most 128"), "{refused}");
    let mut clients = vec![client];
    while clients.len() < 128 {
        let mut client = node.connect().unwrap();
        assert_eq!(client.say("PING"), "PONG");
        clients.push(client);
    }
    assert!(node.connect().unwrap().say("PING").contains("max number of clients reached"));
    let status = run_larder(&["status", "--node", &node.address().to_string()]).unwrap();
    assert_eq!(status.status.code(), Some(0), "{status:?}");
    assert_eq!(node.http("/healthz").unwrap().0, 200);
    let metrics = node.http("/metrics").unwrap().1;
    assert!(metrics.contains("\nlarder_maxclients 128\n"), "{metrics}");
}

#[test]
fn repeated_refusals_do_not_flood_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let node = start("alone", &directory, NodeSite::default(), &[]);
    for _ in 0..100 {
        let mut browser = TcpStream::connect(node.address()).unwrap();
        browser.write_all(b"POST / HTTP/1.1\r\n\r\n").unwrap();
        assert_eq!(browser.read(&mut [0]).unwrap(), 0);
    }
    assert_eq!(node.log().matches("speaks HTTP").count(), 1, "{}", node.log());
}

/// One node reads the secret from a file that was saved by an editor on Windows, the other one from its environment.
#[test]
fn a_secret_is_the_same_wherever_it_is_written() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("secret");
    std::fs::write(&file, "\u{feff}schl\u{fc}ssel\r\n").unwrap();
    let first = start("first", &directory, NodeSite::default(), &["--cluster-secret-file", &file.to_string_lossy()]);
    let place = started_by("LARDER_CLUSTER_SECRET=' schl\u{fc}ssel' exec \"$@\"");
    let options = NodeOptions { join: vec![first.peer_address()], place, ..Default::default() };
    let mut second = Node::start("second", directory.path(), options);
    second.wait_ready(LIMIT);
}

/// A program that is killed at the end of its test, and its nodes with it.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_cluster_to_try_out_outlives_its_terminal_and_is_found_at_localhost() {
    // The cluster takes four ports at fixed distances; if one of them is in use, another start port is tried.
    let memcached = free_ports(1)[0].to_string();
    let started = free_ports(50).into_iter().find_map(|port| {
        let words =
            ["dev", "--nodes", "1", "--port", &port.to_string(), "--memcached-port", &memcached].map(str::to_owned);
        let mut command = Command::new(larder_binary());
        let command = command.args(words).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut running = Running(command.spawn().unwrap());
        let mut lines = BufReader::new(running.0.stdout.take().unwrap()).lines();
        let mut printed = String::new();
        let is_ready =
            lines.by_ref().map(Result::unwrap).inspect(|line| printed += line).any(|line| line.starts_with("Ready"));
        is_ready.then_some((running, lines, port, printed))
    });
    let (mut dev, _lines, port, printed) = started.expect("ports for a cluster");
    assert!(printed.contains(" MEMCACHED ") && printed.contains(&format!(":{memcached} ")), "{printed}");
    let has_ipv6 = TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok();
    let addresses = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into()];
    for address in addresses.into_iter().filter(|address| address.is_ipv4() || has_ipv6) {
        assert_eq!(Client::connect((address, port).into(), LIMIT).unwrap().say("PING"), "PONG");
    }
    let pid = Pid::from_raw(dev.0.id() as i32).unwrap();
    kill_process(pid, Signal::HUP).unwrap();
    kill_process(pid, Signal::TERM).unwrap();
    assert!(dev.0.wait().unwrap().success(), "SIGHUP ended it");
}
