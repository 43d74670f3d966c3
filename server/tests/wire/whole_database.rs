//! Commands on the whole database in transactions and scripts, and transactions that load what they call.

use super::harness::{Node, Wire, array};
use std::collections::BTreeSet;

/// A connection to a node whose keys are merged.
fn merged(node: &Node) -> Wire {
    let mut wire = node.connect();
    wire.ask(b"larder keys together\r\n", b"+OK\r\n");
    wire
}

/// Queues `commands` and sends EXEC.
fn exec(wire: &mut Wire, commands: &[&str]) {
    wire.ask(b"multi\r\n", b"+OK\r\n");
    for command in commands {
        wire.ask(format!("{command}\r\n").as_bytes(), b"+QUEUED\r\n");
    }
    wire.send(b"exec\r\n");
}

/// Reads a reply to SCAN: the cursor and the keys.
fn page(wire: &mut Wire) -> (String, Vec<String>) {
    assert_eq!(wire.line(), "*2");
    let bulk = |wire: &mut Wire| {
        wire.line();
        wire.line()
    };
    let cursor = bulk(wire);
    let found: usize = wire.line()[1..].parse().unwrap();
    (cursor, (0..found).map(|_| bulk(wire)).collect())
}

#[test]
fn cursors_are_the_same_everywhere() {
    scan_in_all_ways(merged(&Node::alone(&[])));
    scan_in_all_ways(Node::spread(&[]).connect());
}

#[test]
fn a_cluster_scan_finds_all_keys_or_those_of_a_slot() {
    let (together, spread) = (Node::alone(&[]), Node::spread(&[]));
    for mut wire in [merged(&together), spread.connect()] {
        for n in 0..60 {
            wire.ask(format!("set {{{}}}{n} v\r\n", n % 20).as_bytes(), b"+OK\r\n");
        }
        let slot = format!("slot {}", larder_protocol::slot_of(b"7"));
        for (options, expected) in [("type string", 60), (&*slot, 3), ("match {7}*", 3)] {
            let (mut cursor, mut keys) = (String::from("0"), BTreeSet::new());
            for way in (0..3).cycle() {
                let scan = format!("clusterscan {cursor} count 2 {options}");
                if way == 0 {
                    wire.send(format!("{scan}\r\n").as_bytes());
                } else if way == 1 {
                    exec(&mut wire, &[&scan]);
                    assert_eq!(wire.line(), "*1");
                } else {
                    let script = format!("return redis.call('{}')", scan.replace(' ', "','"));
                    wire.send(&array(&[b"eval", script.as_bytes(), b"0"]));
                }
                let (next, found) = page(&mut wire);
                keys.extend(found);
                cursor = next;
                if cursor == "0" {
                    break;
                }
            }
            assert_eq!(keys.len(), expected, "{options}");
        }
    }
}

fn scan_in_all_ways(mut wire: Wire) {
    const FORMS: [&str; 3] = ["ARGV[1]", "tonumber(ARGV[1])", "tostring(tonumber(ARGV[1]))"];
    for n in 0..100 {
        wire.ask(format!("set key{n} v\r\n").as_bytes(), b"+OK\r\n");
    }
    for count in [1, 7] {
        // Each way by itself, and then all in turn.
        for ways in [0..1, 1..2, 2..3, 3..4, 0..5] {
            let (mut cursor, mut keys) = (String::from("0"), BTreeSet::new());
            for way in ways.cycle() {
                let scan = format!("scan {cursor} count {count}");
                if let Some(form) = FORMS.get(way) {
                    let script = format!("return redis.call('scan', {form}, 'count', {count})");
                    wire.send(&array(&[b"eval", script.as_bytes(), b"0", cursor.as_bytes()]));
                } else if way == FORMS.len() {
                    exec(&mut wire, &[&scan]);
                    assert_eq!(wire.line(), "*1");
                } else {
                    wire.send(format!("{scan}\r\n").as_bytes());
                }
                let (next, found) = page(&mut wire);
                assert!(found.into_iter().all(|key| keys.insert(key)), "a key twice at {cursor}");
                cursor = next;
                if cursor == "0" {
                    break;
                }
            }
            assert_eq!(keys.len(), 100, "COUNT {count}");
        }
    }
}

#[test]
fn a_transaction_with_keys_and_the_whole_database_merges_the_keys_if_it_may() {
    let cases: [(&[&str], &str); 4] = [
        (&["set k 1", "dbsize", "incr k"], "*3\r\n+OK\r\n:2\r\n:2\r\n"),
        (&["del old", "set k 1", "scan 0", "del k"], "*4\r\n:1\r\n+OK\r\n*2\r\n$1\r\n0\r\n*1\r\n$1\r\nk\r\n:1\r\n"),
        (&["scan 0", "flushdb", "set k 1", "dbsize"], "*4\r\n*2\r\n$1\r\n0\r\n*1\r\n$3\r\nold\r\n+OK\r\n+OK\r\n:1\r\n"),
        (&["flushdb", "get old"], "*2\r\n+OK\r\n$-1\r\n"),
    ];
    for ((commands, reply), keys) in cases.into_iter().flat_map(|case| [(case, "auto"), (case, "spread")]) {
        let node = Node::alone(&[("keys", keys)]);
        let mut wire = node.connect();
        wire.ask(b"set old 1\r\n", b"+OK\r\n");
        exec(&mut wire, &["dbsize"]);
        wire.expect(b"*1\r\n:1\r\n");
        assert!(!node.routes.is_single_partition());
        exec(&mut wire, commands);
        wire.expect(reply.as_bytes());
        assert_eq!(node.routes.is_single_partition(), keys == "auto", "{commands:?}");
    }
}

#[test]
fn a_watched_key_guards_a_flush() {
    guard_a_flush(&Node::alone(&[]));
    guard_a_flush(&Node::spread(&[]));
}

fn guard_a_flush(node: &Node) {
    let (mut wire, mut other) = (node.connect(), node.connect());
    wire.ask(b"watch k\r\n", b"+OK\r\n");
    other.ask(b"set k 1\r\n", b"+OK\r\n");
    exec(&mut wire, &["flushdb"]);
    wire.expect(b"*-1\r\n");
    wire.ask(b"dbsize\r\nwatch k\r\n", b":1\r\n+OK\r\n");
    exec(&mut wire, &["flushdb", "dbsize"]);
    wire.expect(b"*2\r\n+OK\r\n:0\r\n");
}

#[test]
fn scan_works_in_a_pipelined_transaction() {
    let node = Node::alone(&[]);
    merged(&node).ask(
        b"multi\r\nset k 1\r\nscan 0\r\nscan x\r\nexec\r\nget k\r\n",
        b"+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n*3\r\n+OK\r\n*2\r\n$1\r\n0\r\n*1\r\n$1\r\nk\r\n\
          -ERR invalid cursor\r\n$1\r\n1\r\n",
    );
}

#[test]
fn a_transaction_calls_what_it_loads() {
    load_and_call(merged(&Node::alone(&[])));
    load_and_call(Node::spread(&[]).connect());
}

fn load_and_call(mut wire: Wire) {
    const DIGEST: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";
    for before in ["unwatch", "watch k"] {
        wire.ask(format!("script flush\r\n{before}\r\n").as_bytes(), b"+OK\r\n+OK\r\n");
        exec(&mut wire, &["set k 1", "script load 'return 1'", &format!("evalsha {DIGEST} 0")]);
        wire.expect(format!("*3\r\n+OK\r\n$40\r\n{DIGEST}\r\n:1\r\n").as_bytes());
    }
    let load = r##"function load "#!lua name=lib\nredis.register_function('f', function() return 2 end)""##;
    exec(&mut wire, &["set k 1", load, "get k", "fcall f 0"]);
    wire.expect(b"*4\r\n+OK\r\n$3\r\nlib\r\n$1\r\n1\r\n:2\r\n");
}

#[test]
fn an_outage_is_reported_without_waiting_for_a_change_of_mode() {
    let (together, spread) = (Node::alone(&[]), Node::spread(&[]));
    for (node, mut wire, commands) in [
        (&together, merged(&together), &["dbsize", "keys *", "scan 0", "flushall"][..]),
        (&spread, spread.connect(), &["dbsize", "keys *", "randomkey"]),
    ] {
        let _changing = node.dispatcher.router.mode_lock.blocking_write();
        node.routes.partitions()[0].availability.pass(1, 0);
        for command in commands {
            wire.ask(format!("{command}\r\n").as_bytes(), b"-CLUSTERDOWN The cluster is down\r\n");
        }
    }
}
