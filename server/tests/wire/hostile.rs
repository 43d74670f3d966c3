//! Malicious clients: they use no more than their share of memory and time, and learn no secrets.

use super::harness::{Node, Wire, array, until};
use larder_engine::client::Activity;
use larder_engine::client::client_memory::ClientMemoryKind;
use larder_engine::node::NodePort;
use std::io::Write;
use std::time::Instant;

/// Resident memory of this process.
fn resident_bytes() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").expect("/proc");
    statm.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok()).expect("pages") * 4096
}

/// Checks that the node still serves other clients.
#[track_caller]
fn serves(node: &Node) {
    node.connect().ask(b"set ok 1\r\nget ok\r\n", b"+OK\r\n$1\r\n1\r\n");
}

#[test]
fn a_stranger_sends_no_long_argument() {
    let node = Node::start(&[("requirepass", "secret")]);
    for (sent, reply) in [
        (&b"*2\r\n$4\r\nAUTH\r\n$16385\r\n"[..], "unauthenticated bulk length"),
        (b"*1000000\r\n", "unauthenticated multibulk length"),
        (b"*2147483647\r\n", "unauthenticated multibulk length"),
        (b"*1\r\n$536870912\r\n", "unauthenticated bulk length"),
    ] {
        let mut wire = node.connect();
        wire.send(sent);
        assert_eq!(String::from_utf8_lossy(&wire.rest()), format!("-ERR Protocol error: {reply}\r\n"));
    }
    let mut wire = node.connect();
    // The node may close before it has read everything.
    let _ = wire.socket.write_all(&vec![b'x'; 200_000]);
    assert_eq!(wire.rest(), b"-ERR Protocol error: too big inline request\r\n");
}

/// Short arguments can make a command that is too long, and short beginnings of commands can be too many.
#[test]
fn strangers_together_hold_little() {
    let node = Node::start(&[("requirepass", "secret")]);
    let argument = [b"$16384\r\n", &vec![b'x'; 16384][..], b"\r\n"].concat();
    let mut wire = node.connect();
    wire.send(&[b"*10\r\n", &argument[..], &argument[..]].concat());
    assert_eq!(wire.rest(), b"-ERR Protocol error: too big request\r\n");
    until("it has left its place", || node.node.clients().is_empty());

    let half = [&b"*3\r\n$4\r\nAUTH\r\n"[..], &argument[..16_000]].concat();
    let wires: Vec<Wire> = (0..300)
        .map(|_| {
            let mut wire = node.connect();
            // Some connections are closed before everything is sent.
            let _ = wire.socket.write_all(&half);
            wire
        })
        .collect();
    let held =
        || node.node.clients().list().iter().map(|client| client.memory.get(ClientMemoryKind::Query)).sum::<u64>();
    until("some of them are kept", || node.node.clients().len() == 256 && held() == 256 * half.len() as u64);
    // A client that authenticates in one piece is served. One that stops half-way through AUTH is not, until others
    // have gone.
    node.connect().ask(b"auth secret\r\nping\r\n", b"+OK\r\n+PONG\r\n");
    let mut wire = node.connect();
    wire.send(b"auth sec");
    assert_eq!(wire.rest(), b"");
    drop(wires);
    until("they are gone", || node.node.clients().is_empty());
    let mut wire = node.connect();
    wire.send(b"auth sec");
    until("half of it is there", || held() == 8);
    wire.ask(b"ret\r\n", b"+OK\r\n");
}

/// A client that sends single bytes still counts as idle.
#[test]
fn half_a_command_does_not_outlive_the_timeout() {
    let node = Node::start(&[("timeout", "1")]);
    let mut wire = node.connect();
    wire.send(b"*2\r\n$3\r\nGET\r\n$100000\r\n");
    let closed = || wire.socket.write_all(b"x").is_err();
    until("it is closed", closed);
    serves(&node);
}

#[test]
fn half_a_command_holds_what_was_sent_of_it() {
    const CLIENTS: usize = 200;
    let node = Node::start(&[]);
    let before = resident_bytes();
    let wires: Vec<Wire> = (0..CLIENTS)
        .map(|number| {
            let mut wire = node.connect();
            // The clients announce half a gigabyte, two billion arguments, or a line that does not end.
            wire.send(match number % 3 {
                0 => b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$536870912\r\nabc",
                1 => b"*2147483647\r\n$3\r\nDEL\r\n$1\r\na\r\n",
                _ => b"set k \"vvvvvvvvvvvvvvvvvvvvvvvvvvvvvvvv",
            });
            wire
        })
        .collect();
    let waiting = |client: &std::sync::Arc<larder_engine::client::Client>| {
        client.activity() == Activity::Reading && client.memory.get(ClientMemoryKind::Query) > 0
    };
    until("all are read", || node.node.clients().list().iter().filter(|client| waiting(client)).count() == CLIENTS);
    assert!(node.node.clients().list().iter().all(|client| client.memory.get(ClientMemoryKind::Query) < 1000));
    // The margin is for other tests that run in this process; the announced memory is a thousand times as much.
    assert!(resident_bytes() < before + (1 << 30), "{before} {}", resident_bytes());
    serves(&node);
    drop(wires);
    until("they are gone", || node.node.clients().is_empty());
}

#[test]
fn idle_connections_give_back_their_descriptors() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
    let most = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    // Both ends of each connection are in this process, and other tests need descriptors, too.
    let connections = (most / 4).min(2000) as usize;
    let node = Node::start(&[]);
    let descriptors = || std::fs::read_dir("/proc/self/fd").expect("/proc").count();
    let before = descriptors();
    for _ in 0..3 {
        let wires: Vec<Wire> = (0..connections)
            .map(|_| {
                let mut wire = node.connect();
                wire.ask(b"get a\r\n", b"$-1\r\n");
                wire
            })
            .collect();
        assert_eq!(node.node.clients().len(), connections);
        drop(wires);
        until("they are gone", || node.node.clients().is_empty());
    }
    until("descriptors are given back", || descriptors() < before + connections / 2);
}

#[test]
fn a_client_that_sends_without_reading_is_made_to_wait() {
    let node = Node::start(&[("maxmemory-clients", "4mb")]);
    let mut wire = node.connect();
    let request = b"nosuch with some arguments that the error repeats\r\n".repeat(1000);
    // Sends until neither side's socket takes any more.
    wire.socket.set_nonblocking(true).unwrap();
    let (mut sent, mut refused) = (0, 0);
    while refused < 100 && sent < (1 << 30) {
        match wire.socket.write(&request) {
            Ok(length) => (sent, refused) = (sent + length, 0),
            Err(_) => {
                refused += 1;
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
        }
    }
    assert!(sent < 256 << 20, "{sent} bytes were taken of a client that reads nothing");
    let client = node.node.clients().list().remove(0);
    until("it waits to write", || client.activity() == Activity::Writing);
    assert!((4 << 20..6 << 20).contains(&client.memory.get(ClientMemoryKind::Output)));
    serves(&node);
}

#[test]
fn a_stranger_who_does_not_read_is_answered_no_further() {
    let node = Node::start(&[("requirepass", "secret"), ("maxmemory-clients", "0")]);
    const MANY: usize = 1_000_000;
    let wire = node.connect();
    let mut sender = wire.socket.try_clone().unwrap();
    let sending = std::thread::spawn(move || sender.write_all(&b"get a\r\n".repeat(MANY)));
    until("replies wait", || node.node.clients().replies.bytes() > 0);
    let client = node.node.clients().list().remove(0);
    // Other clients are served meanwhile.
    (0..100).for_each(|_| node.connect().ask(b"auth secret\r\nget a\r\n", b"+OK\r\n$-1\r\n"));
    assert!((client.commands.load(std::sync::atomic::Ordering::Relaxed) as usize) < MANY / 2);
    assert!(node.node.clients().replies.bytes() < 1000);
    wire.socket.shutdown(std::net::Shutdown::Both).unwrap();
    let _ = sending.join().unwrap();
}

#[test]
fn patterns_take_time_in_proportion() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    let long = b"a".repeat(10_000);
    wire.ask(&array(&[b"SET", &long, b"v"]), b"+OK\r\n");
    wire.ask(&array(&[b"HSET", b"h", &long, b"v"]), b":1\r\n");
    wire.ask(&array(&[b"SADD", b"s", &long]), b":1\r\n");
    let pattern = [b"a*".repeat(60), b"b".to_vec()].concat();
    let started = Instant::now();
    wire.ask(&array(&[b"KEYS", &pattern]), b"*0\r\n");
    wire.ask(&array(&[b"SCAN", b"0", b"MATCH", &pattern, b"COUNT", b"1000"]), b"*2\r\n$1\r\n0\r\n*0\r\n");
    wire.ask(&array(&[b"HSCAN", b"h", b"0", b"MATCH", &pattern]), b"*2\r\n$1\r\n0\r\n*0\r\n");
    wire.ask(&array(&[b"SSCAN", b"s", b"0", b"MATCH", &pattern]), b"*2\r\n$1\r\n0\r\n*0\r\n");
    wire.ask(&array(&[b"CONFIG", b"GET", &pattern]), b"*0\r\n");
    wire.ask(&array(&[b"CONFIG", b"GET", &b"*?".repeat(10_000)]), b"*0\r\n");
    wire.ask(&array(&[b"COMMAND", b"LIST", b"FILTERBY", b"PATTERN", &b"*?".repeat(10_000)]), b"*0\r\n");
    assert!(started.elapsed().as_secs() < 5);
}

#[test]
fn a_scan_step_is_short_whatever_its_count() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    let mut add: Vec<Vec<u8>> = vec![b"SADD".to_vec(), b"s".to_vec()];
    add.extend((0..25_000).map(|number| format!("member:{number}").into_bytes()));
    let add: Vec<&[u8]> = add.iter().map(Vec::as_slice).collect();
    wire.ask(&array(&add), b":25000\r\n");
    let (mut cursor, mut seen, mut steps) = (String::from("0"), 0, 0);
    loop {
        wire.send(&array(&[b"SSCAN", b"s", cursor.as_bytes(), b"COUNT", b"9223372036854775807"]));
        assert_eq!(wire.line(), "*2");
        wire.line();
        cursor = wire.line();
        let count: usize = wire.line()[1..].parse().unwrap();
        assert!(count <= 11_000, "{count} in a step");
        for _ in 0..2 * count {
            wire.line();
        }
        (seen, steps) = (seen + count, steps + 1);
        if cursor == "0" {
            break;
        }
    }
    assert_eq!((seen, steps), (25_000, 3));
}

#[test]
fn replies_that_are_multiples_of_requests_end() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    wire.ask(b"sadd s a\r\nhset h a 1\r\nzadd z 1 a\r\n", b":1\r\n:1\r\n:1\r\n");
    for command in ["srandmember s", "hrandfield h", "zrandmember z"] {
        for count in ["-16777217", "-9223372036854775807"] {
            wire.ask(format!("{command} {count}\r\n").as_bytes(), b"-ERR value is out of range\r\n");
        }
        let least = b"-ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807\r\n";
        wire.ask(format!("{command} -9223372036854775808\r\n").as_bytes(), least);
    }
    // Redis's limit for LCS: the comparison needs four bytes for each pair of characters.
    wire.ask(&array(&[b"SET", b"{l}a", &vec![b'x'; 50_000]]), b"+OK\r\n");
    let long = b"-ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len\r\n";
    wire.ask(b"lcs {l}a {l}a\r\n", long);
}

#[test]
fn a_name_cannot_forge_lines_of_the_client_list() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    let refused = b"-ERR Client names cannot contain spaces, newlines or special characters.\r\n";
    for name in [&b"a b"[..], b"a\nid=1", b"a\r", b"\x01", b"\x7f", b"\xff"] {
        wire.ask(&array(&[b"CLIENT", b"SETNAME", name]), refused);
        let info = b"-ERR lib-name cannot contain spaces, newlines or special characters.\r\n";
        wire.ask(&array(&[b"CLIENT", b"SETINFO", b"LIB-NAME", name]), info);
    }
    wire.send(&array(&[b"HELLO", b"2", b"SETNAME", b"a\nb"]));
    assert!(wire.line().starts_with("-ERR Client names cannot contain spaces"));
    wire.send(b"client list\r\n");
    let length: usize = wire.line()[1..].parse().unwrap();
    let mut list = vec![0; length + 2];
    std::io::Read::read_exact(&mut wire.socket, &mut list).unwrap();
    assert_eq!(list.iter().filter(|byte| **byte == b'\n').count(), 2, "{}", list.escape_ascii());
}

#[test]
fn many_arguments_of_connection_commands_take_their_time_only_once() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    let ids: Vec<Vec<u8>> = (0..100_000u32).map(|id| (1_000_000 + id).to_string().into_bytes()).collect();
    let mut list: Vec<&[u8]> = vec![b"CLIENT", b"LIST", b"ID"];
    list.extend(ids.iter().map(Vec::as_slice));
    let started = Instant::now();
    wire.send(&array(&list));
    assert!(wire.line().starts_with('$'));
    wire.line();
    let mut kill: Vec<&[u8]> = vec![b"CLIENT", b"KILL"];
    (0..50_000).for_each(|_| kill.extend([&b"ID"[..], b"1000000"]));
    wire.ask(&array(&kill), b":0\r\n");
    let mut hello: Vec<&[u8]> = vec![b"HELLO", b"2"];
    (0..50_000).for_each(|_| hello.extend([&b"SETNAME"[..], b"me"]));
    wire.send(&array(&hello));
    assert!(wire.line().starts_with('*'));
    assert!(started.elapsed().as_secs() < 5);
}

#[test]
fn credentials_are_never_shown() {
    const SECRETS: &[&str] = &["open-sesame", "wrong-password", "second-secret", "token-of-http"];
    let node = Node::start(&[("requirepass", "open-sesame"), ("http-token", "token-of-http")]);
    let mut wire = node.connect();
    wire.send(b"auth wrong-password\r\nauth nosuch open-sesame\r\nhello 3 auth default wrong-password\r\n");
    for _ in 0..3 {
        assert!(wire.line().starts_with("-WRONGPASS"));
    }
    // Of another connection's last command, only the name is shown.
    let mut other = node.connect();
    other.ask(b"auth open-sesame\r\n", b"+OK\r\n");
    other.ask(b"config set requirepass second-secret\r\n", b"+OK\r\n");
    wire.ask(b"auth second-secret\r\n", b"+OK\r\n");
    let mut shown = String::new();
    wire.send(b"client list\r\ninfo everything\r\nclient info\r\nping end-of-it\r\n");
    while !shown.ends_with("end-of-it\n") {
        shown.push_str(&wire.line());
        shown.push('\n');
    }
    for secret in SECRETS {
        assert!(!shown.contains(secret), "{secret} in {shown}");
    }
    // As in Redis, a client that has authenticated may read the password.
    wire.ask(b"config get requirepass\r\n", b"*2\r\n$11\r\nrequirepass\r\n$13\r\nsecond-secret\r\n");
    let mut stranger = node.connect();
    stranger.ask(b"config get requirepass\r\n", b"-NOAUTH Authentication required.\r\n");
}

#[test]
fn payloads_with_a_right_checksum_and_wrong_contents_are_refused() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    // A list that claims to have 2^63 elements, with a valid checksum, which any client can compute.
    for body in [
        &b"\x01\x81\x7f\xff\xff\xff\xff\xff\xff\xff\x01a"[..],
        b"\x02\x80\xff\xff\xff\xff\x01a",
        b"\x00\xc3\x02\x81\x00\x00\x00\x00\xff\xff\xff\xffab",
        b"\x63abc",
        b"",
    ] {
        let mut payload = [body, b"\x0c\x00"].concat();
        payload.extend(crc64(&payload).to_le_bytes());
        wire.send(&array(&[b"RESTORE", b"k", b"0", &payload]));
        let reply = wire.line();
        let expected = ["-ERR Bad data format", "-ERR DUMP payload version or checksum are wrong"];
        assert!(expected.iter().any(|begin| reply.starts_with(begin)), "{reply}");
    }
    // A set with the same member twice.
    let mut payload = b"\x02\x02\x01a\x01a\x0c\x00".to_vec();
    payload.extend(crc64(&payload).to_le_bytes());
    wire.ask(&array(&[b"RESTORE", b"k", b"0", &payload]), b"-ERR Bad data format\r\n");
    wire.ask(b"exists k\r\n", b":0\r\n");
}

/// CRC-64 (Jones), as at the end of a DUMP payload.
fn crc64(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |crc, byte| {
        (0..8).fold(
            crc ^ u64::from(*byte),
            |crc, _| if crc & 1 == 1 { crc >> 1 ^ 0x95AC_9329_AC4B_C9B5 } else { crc >> 1 },
        )
    })
}
