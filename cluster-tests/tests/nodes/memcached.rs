//! memcached's clients on real nodes.

mod differential;

use cluster_tests::process::{
    Authority, Cluster, NodeSite, Ports, Value, free_ports, leave_out, run_larder, security, wait_until,
};
use rustls::{ClientConnection, StreamOwned};
use std::collections::BTreeMap;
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
fn exchange(stream: &mut (impl Read + Write), request: &[u8], end: &[u8]) -> Vec<u8> {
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
fn say(stream: &mut (impl Read + Write), request: &str) -> String {
    let response = exchange(stream, format!("{request}|mn|").replace('|', "\r\n").as_bytes(), b"MN\r\n");
    String::from_utf8_lossy(&response[..response.len() - 4]).replace("\r\n", "|")
}

/// The response to `stats`, by name.
fn stats(stream: &mut TcpStream, request: &str) -> BTreeMap<String, String> {
    let response = say(stream, request);
    let lines = response.strip_suffix("END|").expect(&response).split_terminator('|');
    let pairs = lines.map(|line| line.strip_prefix("STAT ").and_then(|pair| pair.split_once(' ')).expect(line));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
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
        assert_eq!(cluster[0].ask("FLUSHALL").text(), "OK");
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
fn flush_all_spares_what_is_no_cached_string_and_its_delay_outlasts_the_node() {
    const KEPT: [&str; 5] = ["RPUSH mail 1", "HSET job a 1", "SET session:1 a", "SET arq:job:1 a", "SET theme a"];
    let (mut cluster, addresses) = start(3, &["--maxmemory-protect", "session:*", "--keys", "spread"]);
    for command in KEPT.into_iter().chain(["SET page a", "BLESS SET theme NO-EVICT"]) {
        assert!(!matches!(cluster[1].ask(command), Value::Error(_)), "{command}");
    }
    let kept = |cluster: &Cluster| cluster[2].ask("EXISTS mail job session:1 arq:job:1 theme").integer();
    let mut stream = connect(addresses[0]);
    assert_eq!(say(&mut stream, "set a 0 0 1|v|flush_all|set b 0 0 1|v"), "STORED|OK|STORED|");
    assert_eq!(say(&mut connect(addresses[2]), "get a page b"), "VALUE b 0 1|v|END|");
    assert_eq!(cluster[1].ask("BLESS CLEAR theme NO-EVICT").integer(), 1);
    assert_eq!(kept(&cluster), 5);

    assert_eq!(say(&mut stream, "flush_all 1000|get b|flush_all 2"), "OK|VALUE b 0 1|v|END|OK|");
    cluster[0].kill();
    until(addresses[1], "get b", "END|");
    wait_until("the flushed keys are swept", LIMIT, || {
        matches!(cluster[2].ask("DBSIZE"), Value::Integer(4)).then_some(()).ok_or("there are others")
    });
    assert_eq!(kept(&cluster), 4);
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

#[test]
fn earlier_reads_are_reported_without_log_entries() {
    let (cluster, addresses) = start(3, &[]);
    let entries = || -> u64 {
        let page = cluster[0].http("/metrics").unwrap().1;
        let indexes = page.lines().filter(|line| line.starts_with("larder_partition_applied_index"));
        indexes.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
    };
    for address in addresses {
        // A read may move to another replica, and goes through the log while the leader has no read lease.
        until(address, "ms k 1|v|mg k h u|mg k h|mg k h", "HD|HD h0|HD h0|HD h1|");
        wait_until("reads leave the log alone", LIMIT, || {
            let (before, mut stream) = (entries(), connect(address));
            let is_fetched = (0..50).all(|_| say(&mut stream, "mg k v h l") == "VA 1 h1 l0|v|");
            (is_fetched && before > 0 && entries() == before).then_some(()).ok_or("there are new entries")
        });
    }
}

/// Prometheus's memcached exporter reports a server as down unless these hold.
#[test]
fn stats_are_numbers_and_count_the_requests_of_their_node() {
    let (_cluster, addresses) = start(3, &[]);
    for address in addresses {
        let mut stream = connect(address);
        assert_eq!(say(&mut stream, "set k 0 0 1|v|cas k 0 0 1 1|w|cas none 0 0 1 1|w"), "STORED|EXISTS|NOT_FOUND|");
        let all = stats(&mut stream, "stats");
        assert_eq!(["cmd_set", "cas_hits", "cas_badval", "cas_misses"].map(|name| &all[name]), ["3", "0", "1", "1"]);
        assert!(all.iter().all(|(name, value)| name.ends_with("version") || value.parse::<f64>().is_ok()), "{all:?}");
        assert_eq!(["rusage_user", "rusage_system"].map(|name| all[name].split_once('.').unwrap().1.len()), [6, 6]);
        assert_eq!(stats(&mut stream, "stats settings")["maxconns"], all["max_connections"]);
        assert_eq!(say(&mut stream, "stats slabs|stats items|set k 0 0 1|v|stats reset"), "END|END|STORED|RESET|");
        assert_eq!(stats(&mut stream, "stats")["cmd_set"], "0");
    }
}

#[test]
fn the_port_takes_tls_and_checks_client_certificates() {
    let directory = tempfile::tempdir().unwrap();
    let authority = Authority::new(directory.path());
    ["node", "app"].into_iter().for_each(|name| authority.sign(name));
    let [ca, certificate, key, app] =
        ["ca.pem", "node.pem", "node.key", "app"].map(|name| directory.path().join(name).display().to_string());
    let (cluster, addresses) =
        start(1, &["--tls-ca-cert-file", &ca, "--tls-cert-file", &certificate, "--tls-key-file", &key]);
    let secure = |name| {
        let connection = ClientConnection::new(security(&ca, name), "localhost".try_into().unwrap()).unwrap();
        StreamOwned::new(connection, connect(addresses[0]))
    };
    let value = "v".repeat(100_000);
    assert_eq!(say(&mut secure(Some(&app)), &format!("ms k 100000|{value}|mg k v")), format!("HD|VA 100000|{value}|"));
    let noop = |magic| [&[magic, 0x0a][..], &[0; 22]].concat();
    assert_eq!(exchange(&mut secure(Some(&app)), &noop(0x80), &noop(0x81)), noop(0x81));
    let mut anonymous = secure(None);
    assert!(anonymous.write_all(b"md k\r\n").and_then(|()| anonymous.read_exact(&mut [0])).is_err());
    assert_eq!(say(&mut connect(addresses[0]), "mg k s"), "HD s100000|");

    let mut admin = cluster[0].connect().unwrap();
    for command in ["ACL SETUSER app on ~app:* +@string", "CONFIG SET tls-auth-clients-user CN"] {
        assert_eq!(admin.words(command).unwrap().text(), "OK");
    }
    let response = say(&mut secure(Some(&app)), "mg app:k|mg k");
    assert!(response.starts_with("EN|CLIENT_ERROR NOPERM"), "{response}");
}
