//! memcached's clients on real nodes.

mod differential;

use cluster_tests::process::{Cluster, NodeSite, Ports, free_ports, leave_out, run_larder, wait_until};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

/// Nodes on different hosts, and their addresses for memcached's clients.
fn start(count: u8, flags: &[&str]) -> (Cluster, Vec<SocketAddr>) {
    let (ports, port) = (Some(Ports::pick()), free_ports(1)[0]);
    let sites = (1..=count).map(|last| NodeSite { host: [127, 0, 0, last].into(), ports, ..NodeSite::default() });
    let cluster = Cluster::start_at(sites.collect(), &[&["--memcached-port", &port.to_string()], flags].concat());
    (cluster, (1..=count).map(|last| ([127, 0, 0, last], port).into()).collect())
}

fn connect(address: SocketAddr) -> TcpStream {
    let stream = wait_until("the port is open", LIMIT, || TcpStream::connect(address)).0;
    stream.set_read_timeout(Some(LIMIT)).and_then(|()| stream.set_nodelay(true)).unwrap();
    stream
}

/// Sends bytes, and reads until the response has this end.
fn exchange(stream: &mut TcpStream, request: &[u8], end: &[u8]) -> Vec<u8> {
    stream.write_all(request).unwrap();
    let (mut response, mut buffer) = (Vec::new(), [0; 4096]);
    while !response.ends_with(end) {
        let length = stream.read(&mut buffer).unwrap_or(0);
        assert!(length > 0, "{}: only {}", request.escape_ascii(), response.escape_ascii());
        response.extend_from_slice(&buffer[..length]);
    }
    response
}

/// Requests and responses have `|` for the end of a line.
fn say(stream: &mut TcpStream, request: &str) -> String {
    let response = exchange(stream, format!("{request}|mn|").replace('|', "\r\n").as_bytes(), b"MN\r\n");
    String::from_utf8_lossy(&response[..response.len() - 4]).replace("\r\n", "|")
}

fn until(address: SocketAddr, request: &str, expected: &str) {
    wait_until(request, LIMIT, || {
        let response = say(&mut connect(address), request);
        (response == expected).then_some(()).ok_or(response)
    });
}

#[test]
fn flags_survive_a_failover_a_full_restart_and_a_backup() {
    let (mut cluster, addresses) = start(3, &["--appendonly", "yes"]);
    let leader = cluster.foremost_leader();
    let [one, other] = [1, 2].map(|step| addresses[(leader + step) % 3]);
    assert_eq!(say(&mut connect(one), "set k 77 0 1|v"), "STORED|");
    let (item, lease) = (say(&mut connect(one), "gets k"), say(&mut connect(one), "mg leased c N600"));
    let token = |response: &str, at| response.split([' ', '|']).nth(at).unwrap().trim_start_matches('c').to_owned();
    assert!(item.starts_with("VALUE k 77 1 ") && lease.ends_with(" W|"), "{item} {lease}");
    cluster[leader].kill();
    until(other, "gets k", &item);
    until(other, "mg leased c N600", &lease.replace('W', "Z"));
    until(other, &format!("ms leased 1 F5 C{}|w", token(&lease, 1)), "HD|");
    (0..3).filter(|node| *node != leader).for_each(|node| cluster[node].kill());
    (0..3).for_each(|node| cluster[node].start_again());
    cluster.wait_ready();
    addresses.iter().for_each(|address| until(*address, "gets k|mg leased f v", &format!("{item}VA 1 f5|w|")));
    let swap = format!("cas k 0 0 1 {}|w", token(&item, 4));
    assert_eq!(say(&mut connect(addresses[leader]), &format!("{swap}|{swap}")), "STORED|EXISTS|");
    assert_eq!(cluster[0].connect().unwrap().words("GET k").unwrap().text(), "w");

    let directory = tempfile::tempdir().unwrap();
    let node = cluster[0].address().to_string();
    for (write, read) in [("backup", "restore"), ("export", "import")] {
        let run = |command| {
            let output = run_larder(&[command, directory.path().join(write).to_str().unwrap(), "--node", &node]);
            assert!(output.as_ref().is_ok_and(|output| output.status.success()), "{output:?}");
        };
        run(write);
        until(addresses[0], "flush_all", "OK|");
        run(read);
        until(addresses[1], "get leased k", "VALUE leased 5 1|w|VALUE k 0 1|w|END|");
    }
}

#[test]
fn users_log_in_and_keep_to_their_permissions() {
    let (cluster, addresses) = start(1, &[]);
    let mut admin = cluster[0].connect().unwrap();
    for command in ["SET other v", "ACL SETUSER app on >sesame ~app:* +@string", "CONFIG SET requirepass secret"] {
        assert_eq!(admin.words(command).unwrap().text(), "OK");
    }
    let mut stream = connect(addresses[0]);
    let attempts = "get other|set x 0 0 9|app wrong|set x 0 0 10|app sesame";
    assert_eq!(say(&mut stream, attempts), "CLIENT_ERROR unauthenticated|CLIENT_ERROR authentication failure|STORED|");
    assert_eq!(say(&mut stream, "set app:k 0 0 1|v|get app:k"), "STORED|VALUE app:k 0 1|v|END|");
    for request in ["get other", "md other", "flush_all", "flush_all 1", "stats"] {
        let response = say(&mut stream, request);
        assert!(response.starts_with("CLIENT_ERROR NOPERM") && response.matches('|').count() == 1, "{response}");
    }
    let mut stream = connect(addresses[0]);
    assert_eq!(say(&mut stream, "set x 0 0 14|default secret|flush_all 1"), "STORED|OK|");
    drop(stream);
    wait_until("the delayed flush", LIMIT, || {
        (admin.words("DBSIZE").unwrap().integer() == 0).then_some(()).ok_or("there are keys")
    });
}

#[test]
fn memccapable_passes_at_a_follower() {
    let (cluster, addresses) = start(3, &[]);
    let address = addresses[(cluster.foremost_leader() + 1) % 3];
    let args = ["-h", &address.ip().to_string(), "-p", &address.port().to_string(), "-t", "60"];
    match Command::new("memccapable").args(args).output() {
        Ok(output) => assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout)),
        Err(error) => leave_out(&format!("memccapable: {error}")),
    }
}
