//! Commands and transactions on keys of several partitions, on a node that is alone.

use super::harness::{Node, array, until};

fn words(line: &str) -> bytes::Bytes {
    array(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>())
}

const CROSSSLOT: &[u8] = b"-CROSSSLOT Keys in request don't hash to the same slot\r\n";

/// Existing keys survive the merge, whichever command triggers it.
#[test]
fn the_first_command_that_needs_it_joins_the_keys() {
    let firsts: [(&str, &str); 9] = [
        ("RENAME a z", "+OK\r\n"),
        ("MSETNX new1 1 new2 2", ":1\r\n"),
        ("SINTER s t", "*1\r\n$1\r\n2\r\n"),
        ("LMOVE l m LEFT RIGHT", "$1\r\n1\r\n"),
        ("SORT l BY w_* GET # GET w_*", "*4\r\n$1\r\n2\r\n$1\r\n1\r\n$1\r\n1\r\n$1\r\n5\r\n"),
        ("XREAD STREAMS x y 0 0", "*-1\r\n"),
        ("BLPOP k l 1", "*2\r\n$1\r\nl\r\n$1\r\n1\r\n"),
        ("BITOP AND d a b", ":1\r\n"),
        ("WATCH a b", "+OK\r\n"),
    ];
    for (first, reply) in firsts {
        let node = Node::alone(&[]);
        let mut wire = node.connect();
        wire.ask(
            b"mset a 1 b 2 c 3 w_1 5 w_2 1\r\nsadd s 1 2\r\nsadd t 2 3\r\nrpush l 1 2\r\n",
            b"+OK\r\n:2\r\n:2\r\n:2\r\n",
        );
        wire.ask(&words(first), reply.as_bytes());
        wire.ask(b"get c\r\nmget b c\r\n", b"$1\r\n3\r\n*2\r\n$1\r\n2\r\n$1\r\n3\r\n");
        // By the rules of Redis Cluster, keys of several slots never go together.
        node.connect_cluster().ask(&words("MGET b c"), CROSSSLOT);
    }
}

#[test]
fn a_transaction_may_hold_anything() {
    let node = Node::alone(&[]);
    let mut wire = node.connect();
    wire.ask(
        b"multi\r\nset a 1\r\nset b 2\r\ndbsize\r\nset c 3\r\nkeys c\r\nflushall\r\nset d 4\r\nrandomkey\r\nexec\r\n",
        b"+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n\
          *8\r\n+OK\r\n+OK\r\n:2\r\n+OK\r\n*1\r\n$1\r\nc\r\n+OK\r\n+OK\r\n$1\r\nd\r\n",
    );
}

#[test]
fn watches_survive_a_merge() {
    let node = Node::alone(&[]);
    let (mut wire, mut other) = (node.connect(), node.connect());
    wire.ask(b"watch a\r\n", b"+OK\r\n");
    other.ask(b"rename x y\r\nset b 1\r\n", b"-ERR no such key\r\n+OK\r\n");
    wire.ask(b"watch c\r\nmulti\r\nget b\r\nexec\r\n", b"+OK\r\n+OK\r\n+QUEUED\r\n*1\r\n$1\r\n1\r\n");
    wire.ask(b"watch a c\r\n", b"+OK\r\n");
    other.ask(b"set a 1\r\n", b"+OK\r\n");
    wire.ask(b"multi\r\nget b\r\nexec\r\n", b"+OK\r\n+QUEUED\r\n*-1\r\n");
    let again = Node::alone(&[]);
    let (mut wire, mut other) = (again.connect(), again.connect());
    wire.ask(b"watch a\r\n", b"+OK\r\n");
    other.ask(b"set a 1\r\nrename a b\r\n", b"+OK\r\n+OK\r\n");
    wire.ask(b"multi\r\nget b\r\nexec\r\n", b"+OK\r\n+QUEUED\r\n*-1\r\n");
}

/// A client that waits for one list goes on waiting through a change of mode, and one that waits for several is
/// served by any.
#[test]
fn blocked_clients_survive_a_merge() {
    let node = Node::alone(&[]);
    let (mut first, mut second, mut other) = (node.connect(), node.connect(), node.connect());
    let waiting = |count: usize| {
        until("they wait", || node.routes.partitions().iter().map(|each| each.waiting().0).sum::<usize>() == count);
    };
    first.send(&words("BLPOP l1 0"));
    waiting(1);
    second.send(&words("BLPOP l2 l3 l4 0"));
    waiting(2);
    other.ask(&words("RPUSH l3 c"), b":1\r\n");
    second.expect(b"*2\r\n$2\r\nl3\r\n$1\r\nc\r\n");
    other.ask(&words("RPUSH l1 a"), b":1\r\n");
    first.expect(b"*2\r\n$2\r\nl1\r\n$1\r\na\r\n");
}

/// Several connections trigger the merge at once, in the middle of pipelines whose commands must keep their order.
#[test]
fn pipelines_keep_their_order_while_keys_are_joined() {
    for _ in 0..20 {
        let node = Node::alone(&[]);
        let mut wires: Vec<_> = (0..4).map(|_| node.connect()).collect();
        let (mut request, mut reply) = (Vec::new(), Vec::new());
        for number in 0..200 {
            request.extend_from_slice(&words(&format!("INCR mine:{}", number % 7)));
            reply.extend_from_slice(format!(":{}\r\n", number / 7 + 1).as_bytes());
            if number == 100 {
                request.extend_from_slice(&words("RENAME mine:0 mine:0"));
                reply.extend_from_slice(b"+OK\r\n");
            }
        }
        for (number, wire) in wires.iter_mut().enumerate() {
            let own = String::from_utf8(request.clone()).unwrap().replace("mine", &format!("mi{number:02}"));
            wire.send(own.as_bytes());
        }
        wires.iter_mut().for_each(|wire| wire.expect(&reply));
    }
}

#[test]
fn merging_can_be_disabled() {
    let node = Node::alone(&[("keys", "spread")]);
    let mut wire = node.connect();
    assert_eq!(wire.exec(&["set a 1", "set b 2", "rename a c"]), "[OK OK OK]");
    assert_eq!(wire.say("mget a b c"), "[nil 2 1]");
    assert!(!node.routes.is_single_partition());
}

#[test]
fn scan_meets_every_joined_key_once() {
    let node = Node::alone(&[]);
    let mut wire = node.connect();
    for n in 0..500 {
        wire.ask(&words(&format!("SET key{n} v")), b"+OK\r\n");
    }
    wire.ask(&words("RENAME key0 key0"), b"+OK\r\n");
    for count in [1, 10, 100_000] {
        let (mut cursor, mut keys) = (String::from("0"), std::collections::BTreeSet::new());
        loop {
            wire.send(format!("scan {cursor} count {count}\r\n").as_bytes());
            assert_eq!(wire.line(), "*2");
            wire.line();
            cursor = wire.line();
            let found: usize = wire.line()[1..].parse().unwrap();
            for _ in 0..found {
                wire.line();
                assert!(keys.insert(wire.line()));
            }
            if cursor == "0" {
                break;
            }
        }
        assert_eq!(keys.len(), 500, "COUNT {count}");
    }
}

/// Commands that are in progress survive a split by an operator.
#[test]
fn keys_may_be_spread_again() {
    let node = Node::alone(&[]);
    let [mut other, mut one, mut several, mut queued, mut watching] = std::array::from_fn(|_| node.connect());
    other.ask(b"mset a 1 b 2 c 3\r\nrename a d\r\n", b"+OK\r\n+OK\r\n");
    one.send(&words("BLPOP l1 0"));
    several.send(&words("BLPOP l2 l3 0"));
    until("they wait", || node.routes.partitions().iter().map(|each| each.waiting().0).sum::<usize>() == 2);
    queued.ask(b"multi\r\nget b\r\nget c\r\n", b"+OK\r\n+QUEUED\r\n+QUEUED\r\n");
    watching.ask(b"watch b\r\n", b"+OK\r\n");
    other.ask(b"larder keys nowhere\r\nlarder keys spread\r\n", b"-ERR syntax error\r\n+OK\r\n");
    assert!(!node.routes.is_single_partition());
    other.ask(b"get b\r\nget d\r\ndbsize\r\nkeys d\r\n", b"$1\r\n2\r\n$1\r\n1\r\n:3\r\n*1\r\n$1\r\nd\r\n");
    watching.ask(b"multi\r\nget b\r\nexec\r\n", b"+OK\r\n+QUEUED\r\n*-1\r\n");
    other.ask(b"rpush l1 x\r\n", b":1\r\n");
    one.expect(b"*2\r\n$2\r\nl1\r\n$1\r\nx\r\n");
    other.ask(b"rpush l3 y\r\n", b":1\r\n");
    several.expect(b"*2\r\n$2\r\nl3\r\n$1\r\ny\r\n");
    queued.ask(b"exec\r\n", b"*2\r\n$1\r\n2\r\n$1\r\n3\r\n");
    assert!(!node.routes.is_single_partition());
}
