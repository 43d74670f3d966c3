//! Clients that send more than they read, for a while or forever.

use super::harness::{Node, Wire, array, until};
use larder_engine::client::client_memory::ClientMemoryKind;
use larder_engine::client::{Activity, Client};
use larder_engine::node::NodePort;
use std::net::Shutdown;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A number of replies that overflows the buffers of both sockets.
const MANY: usize = 30_000;

/// Stores a value of 1 KB under `page`, and returns the reply that GET gives.
fn page(wire: &mut Wire) -> Vec<u8> {
    wire.ask(&array(&[b"SET", b"page", &[b'x'; 1000]]), b"+OK\r\n");
    [&b"$1000\r\n"[..], &[b'x'; 1000], b"\r\n"].concat()
}

fn clients(node: &Node) -> Vec<Arc<Client>> {
    node.node.clients().list()
}

#[test]
fn a_whole_pipeline_may_be_sent_before_a_reply_is_read() {
    let node = Node::start(&[]);
    for connect in [Node::connect, Node::connect_cluster] {
        let mut wire = connect(&node);
        let reply = page(&mut wire);
        let client = clients(&node).pop().unwrap();
        wire.send(&b"get page\r\n".repeat(MANY));
        until("all are executed", || client.commands.load(Ordering::Relaxed) as usize == MANY + 1);
        assert!(client.memory.get(ClientMemoryKind::Output) as usize > MANY * reply.len() / 2);
        assert_eq!(node.node.clients().replies.bytes(), client.memory.get(ClientMemoryKind::Output));
        wire.expect(&reply.repeat(MANY));
        wire.ask(b"ping\r\n", b"+PONG\r\n");
        until("nothing is kept", || client.memory.total() == 0 && node.node.clients().large_bytes() == 0);
    }
}

#[test]
fn large_values_go_both_ways_at_once() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    let value = vec![b'v'; 10_000_000];
    let set = array(&[b"SET", b"big", &value]);
    wire.ask(&set, b"+OK\r\n");
    let got = [format!("${}\r\n", value.len()).as_bytes(), &value, b"\r\n"].concat();
    wire.send(&[b"get big\r\n", &set[..], b"get big\r\n", &set[..]].concat());
    wire.expect(&[&got[..], b"+OK\r\n", &got, b"+OK\r\n"].concat());
}

#[test]
fn the_connection_closes_after_all_replies() {
    let node = Node::start(&[]);
    // The commands behind the last one do not fit into the sockets' buffers either.
    let behind = b"set page y\r\n".repeat(1_000_000);
    for (last, word) in
        [(&b"quit\r\n"[..], &b"+OK\r\n"[..]), (b"*1\r\n+\r\n", b"-ERR Protocol error: expected '$', got '+'\r\n")]
    {
        let mut wire = node.connect();
        let reply = page(&mut wire);
        wire.send(&[&b"get page\r\n".repeat(MANY), last, &behind].concat());
        wire.expect(&[&reply.repeat(MANY), word].concat());
        assert_eq!(wire.rest(), b"");
        node.connect().ask(b"get page\r\n", &reply);
    }
    // A client that has closed its sending side still gets all replies.
    let mut wire = node.connect();
    let reply = page(&mut wire);
    wire.send(&b"get page\r\n".repeat(MANY));
    wire.socket.shutdown(Shutdown::Write).unwrap();
    wire.expect(&reply.repeat(MANY));
    assert_eq!(wire.rest(), b"");
    until("all are gone", || node.node.clients().is_empty());
}

#[test]
fn one_that_does_not_read_is_listed_and_can_be_killed() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    page(&mut wire);
    wire.send(&b"get page\r\n".repeat(MANY));
    let client = clients(&node).pop().unwrap();
    until("all are executed", || client.commands.load(Ordering::Relaxed) as usize == MANY + 1);
    until("it waits to write", || client.activity() == Activity::Writing);
    let before = client.memory.get(ClientMemoryKind::Output);
    let mut other = node.connect();
    other.send(b"client list id 1\r\n");
    other.line();
    let line = other.line();
    let field = |name: &str| {
        let field = line.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('='));
        field.unwrap().parse::<u64>().unwrap()
    };
    // The kernel may have taken more of the replies meanwhile.
    let (waiting, after) = (field("omem"), client.memory.get(ClientMemoryKind::Output));
    assert!(after > 0 && (after..=before).contains(&waiting) && field("obl") == 0, "{before} {after} {line}");
    assert!(field("oll") >= waiting >> 16 && field("tot-mem") > waiting, "{line}");
    client.kill();
    until("it is gone", || node.node.clients().len() == 1);
    drop(client);
    assert_eq!((node.node.clients().replies.bytes(), node.node.clients().large_bytes()), (0, 0));
}

#[test]
fn a_stop_sends_what_waits() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    let reply = page(&mut wire);
    wire.send(&b"get page\r\n".repeat(MANY));
    let client = clients(&node).pop().unwrap();
    until("all are executed", || client.commands.load(Ordering::Relaxed) as usize == MANY + 1);
    let reader = std::thread::spawn(move || {
        wire.expect(&reply.repeat(MANY));
        wire.rest()
    });
    node.block_on(node.server.stop(Duration::from_secs(20)));
    assert_eq!(reader.join().unwrap(), b"");
}

#[test]
fn limits_of_one_client_close_it() {
    for limit in ["normal 1mb 0 0", "normal 0 1mb 1"] {
        let node = Node::start(&[("client-output-buffer-limit", limit)]);
        let mut wire = node.connect();
        page(&mut wire);
        let (mut sender, commands) = (wire.socket.try_clone().unwrap(), b"get page\r\n".repeat(MANY));
        // The node may close the connection before everything is sent.
        let _ = std::io::Write::write_all(&mut sender, &commands);
        until("it is closed", || node.node.clients().is_empty());
        assert_eq!(node.node.stats().output_limit_disconnections.get(), 1, "{limit}");
    }
}

/// Beyond `maxmemory-clients`, a client that reads gets all of its replies, only later. One that does not read is
/// closed, unless an administrator has exempted it.
#[test]
fn clients_that_take_nothing_make_room_for_others() {
    let node = Node::start(&[("maxmemory-clients", "8mb")]);
    let (mut stuck, mut reads, mut kept) = (node.connect(), node.connect(), node.connect());
    let reply = page(&mut stuck);
    let commands = b"get page\r\n".repeat(MANY);
    kept.ask(b"client no-evict on\r\n", b"+OK\r\n");
    kept.send(&commands);
    let client = clients(&node).pop().unwrap();
    until("no limit holds it up", || client.commands.load(Ordering::Relaxed) as usize == MANY + 1);
    let sender = |wire: &Wire| {
        let (mut wire, commands) = (wire.socket.try_clone().unwrap(), commands.clone());
        std::thread::spawn(move || std::io::Write::write_all(&mut wire, &commands).is_ok())
    };
    let (never, always) = (sender(&stuck), sender(&reads));
    reads.expect(&reply.repeat(MANY));
    assert!(always.join().unwrap());
    until("the one that takes nothing is closed", || node.node.stats().evicted_clients.get() == 1);
    until("it is gone", || node.node.clients().len() == 2);
    never.join().unwrap();
    kept.expect(&reply.repeat(MANY));
    reads.ask(b"ping\r\n", b"+PONG\r\n");
}

#[test]
fn a_waiting_reply_keeps_the_long_value_that_was_read() {
    const ROUNDS: usize = 120;
    let node = Node::start(&[]);
    let mut wire = node.connect();
    wire.ask(b"ping\r\n", b"+PONG\r\n");
    let client = clients(&node).pop().unwrap();
    let (mut commands, mut replies) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        let value = vec![round as u8; 200_000 + round % 3 * 5000];
        commands
            .extend([&array(&[b"SET", b"big", &value])[..], b"get big\r\nget big\r\nsetrange big 0 x\r\n"].concat());
        let got = [format!("${}\r\n", value.len()).as_bytes(), &value, b"\r\n"].concat();
        replies.extend([b"+OK\r\n", &got[..], &got, format!(":{}\r\n", value.len()).as_bytes()].concat());
    }
    wire.send(&[&commands[..], b"flushall\r\n"].concat());
    until("all are executed", || client.commands.load(Ordering::Relaxed) as usize == 4 * ROUNDS + 2);
    assert!(client.memory.get(ClientMemoryKind::Output) as usize > replies.len() / 2);
    wire.expect(&[&replies[..], b"+OK\r\n"].concat());
    wire.send(&[&array(&[b"SET", b"big", &[b'v'; 20_000]])[..], b"get big\r\nmemory purge\r\n"].concat());
    wire.expect(&[&b"+OK\r\n$20000\r\n"[..], &[b'v'; 20_000], b"\r\n+OK\r\n"].concat());
}
