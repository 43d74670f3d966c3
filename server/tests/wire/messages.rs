//! Pub/sub, as subscribers see it.

use super::harness::{Node, Wire, array, until};
use larder_engine::node::NodePort;

/// The bytes of a message or confirmation in RESP2; a number is written as `:1`.
fn frame(words: &[&str]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        match word.starts_with(':') {
            true => bytes.extend_from_slice(format!("{word}\r\n").as_bytes()),
            false => bytes.extend_from_slice(format!("${}\r\n{word}\r\n", word.len()).as_bytes()),
        }
    }
    bytes
}

/// The same in RESP3.
fn push(words: &[&str]) -> Vec<u8> {
    let mut bytes = frame(words);
    bytes[0] = b'>';
    bytes
}

fn resp3(wire: &mut Wire) {
    wire.send(b"hello 3\r\nping\r\n");
    while wire.line() != "+PONG" {}
}

#[test]
fn a_message_reaches_channels_and_patterns() {
    let node = Node::start(&[]);
    let (mut reader, mut matching, mut writer) = (node.connect(), node.connect(), node.connect());
    reader.ask(b"subscribe news\r\n", &frame(&["subscribe", "news", ":1"]));
    matching.ask(
        b"psubscribe n* *s\r\nsubscribe news\r\n",
        &[frame(&["psubscribe", "n*", ":1"]), frame(&["psubscribe", "*s", ":2"]), frame(&["subscribe", "news", ":3"])]
            .concat(),
    );
    writer.ask(b"publish news hello\r\npublish other x\r\npublish nobody x\r\n", b":4\r\n:0\r\n:1\r\n");
    reader.expect(&frame(&["message", "news", "hello"]));
    matching.expect(&frame(&["message", "news", "hello"]));
    // Of two patterns either may come first.
    let rest: Vec<String> = (0..18).map(|_| matching.line()).collect();
    assert_eq!(rest.iter().filter(|line| *line == "pmessage").count(), 2);
    assert!(rest.contains(&"n*".into()) && rest.contains(&"*s".into()), "{rest:?}");
    matching.expect(&frame(&["pmessage", "n*", "nobody", "x"]));
    // No message published before the end of a subscription is lost, and none arrives after it.
    writer.ask(b"publish news last\r\n", b":4\r\n");
    let end = [frame(&["message", "news", "last"]), frame(&["unsubscribe", "news", ":0"]), b"$-1\r\n".to_vec()];
    reader.ask(b"unsubscribe\r\nget a\r\n", &end.concat());
    writer.ask(b"pubsub numsub news\r\n", b"*2\r\n$4\r\nnews\r\n:1\r\n");
    drop(matching);
    until("the other is gone", || node.node.clients().subscriptions.is_empty());
    writer.ask(b"publish news x\r\npubsub channels\r\npubsub numpat\r\n", b":0\r\n*0\r\n:0\r\n");
    assert_eq!(node.node.clients().subscriptions.bytes(), 0);
}

#[test]
fn in_resp2_a_subscriber_sends_only_what_it_can_tell_from_messages() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    wire.ask(b"subscribe a\r\n", &frame(&["subscribe", "a", ":1"]));
    wire.send(b"get a\r\n");
    assert!(wire.line().starts_with("-ERR Can't execute 'get'"));
    wire.ask(b"reset\r\nget a\r\npublish a x\r\n", b"+RESET\r\n$-1\r\n:0\r\n");
}

#[test]
fn in_resp3_messages_come_between_replies_and_while_a_command_waits() {
    let node = Node::start(&[]);
    let (mut wire, mut writer) = (node.connect(), node.connect());
    resp3(&mut wire);
    wire.ask(b"subscribe a\r\nset k 1\r\n", &[push(&["subscribe", "a", ":1"]), b"+OK\r\n".to_vec()].concat());
    wire.send(b"blpop list 0\r\n");
    until("it waits", || node.node.clients().list().iter().any(|client| client.is_blocked()));
    for message in ["one", "two"] {
        writer.ask(format!("publish a {message}\r\n").as_bytes(), b":1\r\n");
        wire.expect(&push(&["message", "a", message]));
    }
    writer.ask(b"rpush list x\r\n", b":1\r\n");
    wire.expect(b"*2\r\n$4\r\nlist\r\n$1\r\nx\r\n");
    // CLIENT REPLY concerns replies, not messages.
    wire.ask(b"client reply off\r\nsubscribe b\r\nget k\r\n", &push(&["subscribe", "b", ":2"]));
    writer.ask(b"publish b x\r\n", b":1\r\n");
    wire.expect(&push(&["message", "b", "x"]));
}

#[test]
fn in_a_transaction_messages_come_after_the_replies() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    resp3(&mut wire);
    wire.ask(b"subscribe a\r\n", &push(&["subscribe", "a", ":1"]));
    wire.ask(b"multi\r\npublish a x\r\nunsubscribe a\r\nget k\r\n", b"+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n");
    let replies = [b"*3\r\n:1\r\n".to_vec(), push(&["unsubscribe", "a", ":0"]), b"_\r\n".to_vec()];
    wire.ask(b"exec\r\n", &[replies.concat(), push(&["message", "a", "x"])].concat());
}

#[test]
fn a_pause_of_writes_holds_messages_too() {
    let node = Node::start(&[]);
    let (mut reader, mut writer, mut operator) = (node.connect(), node.connect(), node.connect());
    reader.ask(b"subscribe a\r\n", &frame(&["subscribe", "a", ":1"]));
    operator.ask(b"client pause 100000 write\r\n", b"+OK\r\n");
    writer.send(b"publish a x\r\n");
    until("it is held", || node.node.clients().list().iter().any(|client| client.is_blocked()));
    operator.ask(b"client unpause\r\n", b"+OK\r\n");
    writer.expect(b":1\r\n");
    reader.expect(&frame(&["message", "a", "x"]));
    // After QUIT the subscriber is no longer counted, although it has not closed its side.
    reader.ask(b"quit\r\n", b"+OK\r\n");
    until("nobody is subscribed", || node.node.clients().subscriptions.is_empty());
}

#[test]
fn lettuce_renews_shard_subscriptions_of_several_slots_in_one_command() {
    let node = Node::start(&[]);
    let mut wire = node.connect_cluster();
    assert_eq!(wire.say("client setinfo lib-name Lettuce"), "OK");
    wire.send(b"ssubscribe a b\r\n");
    assert_eq!(wire.line(), "*3");
}

#[test]
fn shard_channels_are_apart_and_have_slots_on_the_cluster_port() {
    let node = Node::start(&[]);
    let (mut plain, mut cluster, mut writer) = (node.connect(), node.connect_cluster(), node.connect());
    let both = [frame(&["ssubscribe", "a", ":1"]), frame(&["ssubscribe", "b", ":2"])].concat();
    plain.ask(b"ssubscribe a b\r\n", &both);
    cluster.ask(b"ssubscribe a b\r\n", b"-CROSSSLOT Keys in request don't hash to the same slot\r\n");
    cluster.ask(b"ssubscribe a\r\n", &frame(&["ssubscribe", "a", ":1"]));
    writer.ask(b"publish a x\r\nspublish a y\r\nmulti\r\nset k 1\r\nspublish b z\r\nexec\r\n", b":0\r\n:2\r\n+OK\r\n");
    writer.expect(b"+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n:1\r\n");
    plain.expect(&[frame(&["smessage", "a", "y"]), frame(&["smessage", "b", "z"])].concat());
    cluster.expect(&frame(&["smessage", "a", "y"]));
}

/// `maxmemory-clients` holds for messages as for replies.
#[test]
fn subscribers_that_take_nothing_make_room_for_others() {
    let node = Node::start(&[("client-output-buffer-limit", "pubsub 0 0 0"), ("maxmemory-clients", "8mb")]);
    let (mut stuck, mut writer) = (node.connect(), node.connect());
    stuck.ask(b"subscribe a\r\n", &frame(&["subscribe", "a", ":1"]));
    let publish = array(&[b"PUBLISH", b"a", &[b'x'; 1_000_000]]);
    (0..30).for_each(|_| writer.ask(&publish, b":1\r\n"));
    assert!(node.node.clients().subscriptions.bytes() > 8_000_000);
    until("the subscriber is closed", || node.node.clients().len() == 1);
    until("memory is free again", || node.node.clients().subscriptions.bytes() == 0);
    writer.ask(&publish, b":0\r\n");
}

#[test]
fn a_slow_subscriber_is_closed_without_delaying_others() {
    let node = Node::start(&[("client-output-buffer-limit", "pubsub 4mb 0 0")]);
    let (mut slow, mut fast, mut writer) = (node.connect(), node.connect(), node.connect());
    for wire in [&mut slow, &mut fast] {
        wire.ask(b"subscribe a\r\n", &frame(&["subscribe", "a", ":1"]));
    }
    let payload = "x".repeat(100_000);
    let (publish, message) = (array(&[b"PUBLISH", b"a", payload.as_bytes()]), frame(&["message", "a", &payload]));
    let (mut sent, clients) = (0, node.node.clients());
    while clients.len() == 3 {
        writer.send(&publish);
        assert!(writer.line().starts_with(':'));
        fast.expect(&message);
        sent += 1;
        assert!(sent < 1000, "{sent} messages of 100 kB wait for one client");
    }
    writer.ask(&publish, b":1\r\n");
    fast.expect(&message);
    until("memory is free again", || clients.subscriptions.bytes() < 1000);
}
