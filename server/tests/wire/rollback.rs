//! Scripts on keys that are not merged: they stay in their slot, or are rolled back and run again, after a merge
//! or as a distributed transaction.

use super::harness::{Node, array};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_replication::partition::Role;

fn eval(script: &str, keys: &[&str]) -> bytes::Bytes {
    let count = keys.len().to_string();
    let words = ["EVAL", script, &count].into_iter().chain(keys.iter().copied());
    array(&words.map(str::as_bytes).collect::<Vec<_>>())
}

const NON_LOCAL: &str = "-ERR Script attempted to access a non local key in a cluster node";

#[test]
fn a_script_within_one_slot_merges_nothing() {
    let node = Node::alone(&[]);
    let mut wire = node.connect();
    wire.ask(&eval("return 1", &[]), b":1\r\n");
    wire.ask(&eval("redis.call('INCR', KEYS[1]) return redis.call('EXPIRE', KEYS[1], 9)", &["a"]), b":1\r\n");
    wire.ask(&eval("return redis.call('INCR', '{a}undeclared')", &["a", "{a}declared"]), b":1\r\n");
    wire.send(&eval("redis.call('INCR', KEYS[1]) return redis.call('HLEN', KEYS[1])", &["a"]));
    assert!(wire.line().starts_with("-WRONGTYPE"));
    // As in Redis, an error undoes nothing.
    wire.ask(b"get a\r\n", b"$1\r\n2\r\n");
    assert!(!node.routes.is_single_partition());
}

#[test]
fn a_script_that_leaves_its_slot_takes_effect_once() {
    let ways = [
        ("redis.call('GET', 'b')", "$1\r\n7\r\n"),
        ("redis.pcall('GET', 'b')", "$1\r\n7\r\n"),
        ("(function() while not pcall(redis.call, 'GET', 'b') do end return 1 end)()", ":1\r\n"),
        ("redis.call('DBSIZE')", ":3\r\n"),
        ("#redis.call('KEYS', '*')", ":3\r\n"),
        ("redis.call('SORT', '{a}l', 'GET', 'b*')[1] or 0", ":0\r\n"),
        ("redis.call('INFO', 'keyspace'):match('keys=(%d+)')", "$1\r\n3\r\n"),
    ];
    for (way, reply) in ways {
        let node = Node::alone(&[]);
        let mut wire = node.connect();
        wire.ask(b"set b 7\r\n", b"+OK\r\n");
        let script = format!("redis.call('INCR', KEYS[1]) redis.call('RPUSH', '{{a}}l', 1) return {way}");
        wire.ask(&eval(&script, &["a"]), reply.as_bytes());
        assert!(node.routes.is_single_partition(), "{way}");
        wire.ask(b"get a\r\nllen {a}l\r\n", b"$1\r\n1\r\n:1\r\n");
    }
}

#[test]
fn commands_behind_a_rolled_back_script_keep_their_order() {
    let node = Node::alone(&[]);
    let script = eval("redis.call('APPEND', KEYS[1], 2) return redis.call('APPEND', 'b', 2)", &["a"]);
    let behind = b"append a 3\r\nappend b 3\r\nmulti\r\nget a\r\nexec\r\nget b\r\n";
    node.connect().ask(
        &[b"append a 1\r\nappend b 1\r\n", &script[..], behind].concat(),
        b":1\r\n:1\r\n:2\r\n:3\r\n:3\r\n+OK\r\n+QUEUED\r\n*1\r\n$3\r\n123\r\n$3\r\n123\r\n",
    );
}

#[test]
fn a_rollback_is_invisible_to_other_clients() {
    let node = Node::alone(&[]);
    let [mut wire, mut watching, mut subscriber] = std::array::from_fn(|_| node.connect());
    watching.ask(b"watch {a}guess\r\n", b"+OK\r\n");
    subscriber.ask(b"subscribe c\r\n", b"*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n");
    // Only in the tentative run does GET return anything: an error.
    let script = "redis.call('PUBLISH', 'c', 1) \
                  if redis.pcall('GET', 'b') then redis.pcall('SET', '{a}guess', 1) end return 1";
    wire.ask(&[&eval(script, &["a"])[..], b"publish c 2\r\n"].concat(), b":1\r\n:1\r\n");
    subscriber.expect(b"*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\n1\r\n*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$1\r\n2\r\n");
    watching.ask(b"multi\r\nget {a}guess\r\nexec\r\n", b"+OK\r\n+QUEUED\r\n*1\r\n$-1\r\n");
}

#[test]
fn without_a_merge_a_script_that_leaves_its_slot_takes_effect_once() {
    let node = Node::spread(&[]);
    let mut wire = node.connect();
    wire.ask(b"set b 7\r\n", b"+OK\r\n");
    let ways = [
        ("redis.call('GET', 'b')", "7"),
        ("redis.pcall('GET', 'b')", "7"),
        ("#redis.call('KEYS', '*')", "2"),
        ("redis.call('DBSIZE')", "2"),
        ("#redis.call('SCAN', 0)[2]", "2"),
        ("#redis.call('RANDOMKEY')", "1"),
    ];
    for (before, (way, reply)) in ways.into_iter().enumerate() {
        assert_eq!(wire.eval(&format!("redis.call('INCR', KEYS[1]) return {way}"), &["a"]), reply, "{way}");
        assert_eq!(wire.say("get a"), (before + 1).to_string(), "{way}");
    }
    // This key is in slot 0.
    assert_eq!(wire.eval("return redis.call('INCR', '')", &[]), "1");
    assert!(!node.routes.is_single_partition());
}

#[test]
fn a_script_may_list_the_keys_of_its_hash_tag() {
    let node = Node::alone(&[("keys", "spread")]);
    let mut wire = node.connect();
    wire.ask(b"mset x{u}1 1 x{u}2 2 x{v}1 1\r\n", b"+OK\r\n");
    wire.ask(&eval("return #redis.call('KEYS', 'x{u}*')", &["u"]), b":2\r\n");
    let scan = "local at, found = '0', 0 repeat local step = redis.call('SCAN', at, 'MATCH', 'x{u}*', 'COUNT', 1) \
                at, found = step[1], found + #step[2] until at == '0' return found";
    wire.ask(&eval(scan, &["u"]), b":2\r\n");
    for (pattern, found) in [("x{v}*", "1"), ("*{u}1", "1"), ("x{u*}*", "2"), ("x{?}1", "2"), ("u", "0")] {
        assert_eq!(wire.eval(&format!("return #redis.call('KEYS', '{pattern}')"), &["u"]), found, "{pattern}");
    }
}

#[test]
fn a_scan_by_hash_tag_may_pass_its_cursor_between_a_client_and_a_script() {
    let node = Node::alone(&[("keys", "spread")]);
    let mut wire = node.connect();
    for number in 0..60 {
        wire.ask(format!("set {{u}}{number} 1\r\nset k{number} 1\r\n").as_bytes(), b"+OK\r\n+OK\r\n");
    }
    for period in [2, 3, 1000] {
        let (mut cursor, mut keys) = (String::from("0"), std::collections::BTreeSet::new());
        for step in 0.. {
            assert!(step < 200, "the scan does not end");
            match step % period {
                0 => wire.send(format!("scan {cursor} match {{u}}* count 7\r\n").as_bytes()),
                _ => wire.send(&eval(&format!("return redis.call('SCAN', '{cursor}', 'MATCH', '{{u}}*')"), &["u"])),
            }
            let [_, _, next, found] = [(); 4].map(|()| wire.line());
            keys.extend((0..found[1..].parse::<usize>().unwrap()).map(|_| (wire.line(), wire.line()).1));
            cursor = next;
            if cursor == "0" {
                break;
            }
        }
        assert_eq!(keys.len(), 60, "period {period}");
    }
}

#[test]
fn on_the_cluster_port_a_script_reaches_the_keys_that_its_node_leads() {
    let node = Node::with_roles(&[], |id| if id < 6 { Role::Solo } else { Role::Follower(Some(NodeNo(2))) });
    node.routes.partitions().iter().for_each(|partition| partition.lock().level = FeatureLevel::NEWEST);
    let mut wire = node.connect_cluster();
    // This node leads the partitions of b and c, but not that of a.
    let script = "redis.call('INCR', KEYS[1]) redis.call('INCR', 'c') return #redis.call('KEYS', '*')";
    assert_eq!(wire.eval(script, &["b"]), "2");
    assert!(wire.eval("redis.call('INCR', KEYS[1]) return redis.call('GET', 'a')", &["b"]).starts_with(NON_LOCAL));
    assert!(wire.eval("return 1", &["b", "c"]).starts_with("-CROSSSLOT"));
    assert_eq!([wire.say("get b"), wire.say("get c")], ["2", "1"]);
    assert!(!node.routes.is_single_partition());
}
