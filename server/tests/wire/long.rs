//! Costly commands are offloaded to another thread, with no visible difference in their replies.

use super::harness::{Node, Wire, array, until};
use larder_protocol::slot_of;

const ELEMENTS: usize = 40_000;

/// Creates a list that takes long to read.
fn fill(wire: &mut Wire, key: &[u8]) {
    let numbers: Vec<String> = (0..ELEMENTS).map(|number| format!("{number:05}")).collect();
    let mut command: Vec<&[u8]> = vec![b"RPUSH", key];
    command.extend(numbers.iter().map(|number| number.as_bytes()));
    wire.ask(&array(&command), format!(":{ELEMENTS}\r\n").as_bytes());
}

/// The reply with all elements of the list.
fn elements() -> Vec<u8> {
    let all: String = (0..ELEMENTS).map(|number| format!("$5\r\n{number:05}\r\n")).collect();
    format!("*{ELEMENTS}\r\n{all}").into_bytes()
}

#[test]
fn long_commands_take_effect_and_answer_in_order() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    fill(&mut wire, b"{a}list");
    wire.send(
        b"set {b}x 1\r\nlrange {a}list 0 -1\r\nincr {b}x\r\nrpush {a}list last\r\nsort {a}list desc alpha limit 0 1\r\n\
          llen {a}list\r\nget {b}x\r\n",
    );
    wire.expect(b"+OK\r\n");
    wire.expect(&elements());
    wire.expect(b":2\r\n:40001\r\n*1\r\n$4\r\nlast\r\n:40001\r\n$1\r\n2\r\n");
}

/// Other commands wait for a long transaction, and see either all of its effects or none.
#[test]
fn long_transactions_are_atomic() {
    let node = Node::start(&[]);
    let (mut one, mut other) = (node.connect(), node.connect());
    fill(&mut one, b"{a}list");
    one.ask(b"watch {a}seen\r\nmulti\r\nset {a}x 1\r\n", b"+OK\r\n+OK\r\n+QUEUED\r\n");
    one.ask(b"lrange {a}list 0 -1\r\nsort {a}list store {a}sorted\r\n", b"+QUEUED\r\n+QUEUED\r\n");
    one.ask(b"set {a}x 2\r\n", b"+QUEUED\r\n");
    one.send(b"exec\r\n");
    // The other command runs before the transaction or after it.
    other.send(b"mget {a}x {a}sorted\r\n");
    let header = other.line();
    assert_eq!(header, "*2");
    let value = other.line();
    assert!(value == "$-1" || other.line() == "2", "{value}");
    other.expect(b"$-1\r\n");
    one.expect(b"*4\r\n+OK\r\n");
    one.expect(&elements());
    one.expect(b":40000\r\n+OK\r\n");

    one.ask(b"watch {a}x\r\nmulti\r\nlrange {a}list 0 -1\r\n", b"+OK\r\n+OK\r\n+QUEUED\r\n");
    other.ask(b"set {a}x 3\r\n", b"+OK\r\n");
    one.ask(b"exec\r\n", b"*-1\r\n");
}

/// A long command also serves the clients that wait for what it stores.
#[test]
fn offloaded_commands_unblock_clients() {
    let node = Node::start(&[]);
    let (mut one, mut other) = (node.connect(), node.connect());
    fill(&mut one, b"{a}list");
    other.send(b"blpop {a}copy 0\r\n");
    until("it waits", || node.routes.partition_of_slot(slot_of(b"{a}")).waiting().0 == 1);
    one.ask(b"sort {a}list store {a}copy\r\n", b":40000\r\n");
    other.expect(b"*2\r\n$7\r\n{a}copy\r\n$5\r\n00000\r\n");
}

#[test]
fn all_keys_are_found_with_others_in_between() {
    let node = Node::start(&[]);
    let mut wire = node.connect();
    for chunk in 0..40 {
        let keys: Vec<String> = (0..1000).map(|at| format!("{{a}}{}", chunk * 1000 + at)).collect();
        let command: Vec<&[u8]> =
            std::iter::once(&b"MSET"[..]).chain(keys.iter().flat_map(|key| [key.as_bytes(), b"v"])).collect();
        wire.ask(&array(&command), b"+OK\r\n");
    }
    wire.send(b"keys {a}*\r\nkeys {a}1234?\r\n");
    assert_eq!(wire.line(), "*40000");
    let mut keys: Vec<String> = (0..80_000).map(|_| wire.line()).filter(|line| line.starts_with('{')).collect();
    keys.sort();
    keys.dedup();
    assert_eq!(keys.len(), 40_000);
    assert_eq!(wire.line(), "*10");
}
