//! Distributed transactions. A single node with spread keys takes the same steps as a cluster, as plain calls.
//!
//! The keys a, b, c and d are in four partitions.

use super::harness::{Node, Wire, array, until};
use larder_engine::services::observers::Observers;
use std::sync::atomic::Ordering;

const TOO_LARGE: &str = "the transaction needs more keys, bytes or round trips";
/// Follows the keys from `link0` on, and counts them.
const FOLLOW: &str = "redis.call('INCR', 'a') local key, count = 'link0', 0 \
                      while key do key, count = redis.call('GET', key), count + 1 end return count - 1";

/// Sends a command that ends with the words for each number below `count`.
pub(super) fn fill(wire: &mut Wire, command: &str, count: usize, words: impl Fn(usize) -> String) {
    let line = (0..count).fold(command.to_owned(), |line, number| line + " " + &words(number));
    wire.send(&array(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()));
    let reply = wire.reply();
    assert!(!reply.starts_with('-'), "{reply}");
}

#[track_caller]
pub(super) fn assert_unlocked(node: &Node) {
    until("no key is locked", || {
        node.routes.partitions().iter().all(|it| !it.lock().keyspace.transactions().has_locks())
    });
    assert!(!node.routes.is_single_partition());
}

/// Sends a blocking command, and waits until it is in the queues of this many partitions.
fn park(node: &Node, command: &str, partitions: usize) -> Wire {
    let (mut wire, before) = (node.connect(), waiting(node));
    wire.send(format!("{command}\r\n").as_bytes());
    until("it waits", || waiting(node) == before + partitions);
    wire
}

fn waiting(node: &Node) -> usize {
    node.routes.partitions().iter().map(|partition| partition.waiting().0).sum()
}

#[test]
fn values_flow_between_partitions() {
    let node = Node::spread(&[]);
    let mut wire = node.connect();
    for (command, reply) in [
        ("msetnx a 1 b 2", "1"),
        ("msetnx c 1 b 3", "0"),
        ("expire a 1000", "1"),
        ("rename a c", "OK"),
        ("persist c", "1"),
        ("mget a b c", "[nil 2 1]"),
        ("rpush a 2 1", "2"),
        ("lmove a b left left", "-WRONGTYPE Operation against a key holding the wrong kind of value"),
        ("mset w1 9 w2 8", "OK"),
        ("sort a by w* get # get w* store d", "4"),
        ("lrange d 0 -1", "[2 8 1 9]"),
        ("del a b c d", "4"),
        ("sadd a x y", "2"),
        ("zadd b 5 y", "1"),
        ("zunionstore c 2 a b", "2"),
        ("zrange c 0 -1 withscores", "[x 1 y 6]"),
    ] {
        assert_eq!(wire.say(command), reply, "{command}");
    }
    assert_unlocked(&node);
}

#[test]
fn a_script_discovers_ten_thousand_keys_at_once() {
    let node = Node::spread(&[]);
    let mut wire = node.connect();
    fill(&mut wire, "rpush a", 10_000, |number| format!("key{number}"));
    fill(&mut wire, "mset", 10_000, |number| format!("key{number} {number}"));
    let script = "local sum = 0 for _, key in ipairs(redis.call('LRANGE', KEYS[1], 0, -1)) do \
                  sum = sum + redis.call('INCR', key) end return sum";
    assert_eq!(wire.eval(script, &["a"]), "50005000");
    assert_eq!(wire.say("mget key0 key5000 key9999"), "[1 5001 10000]");
    assert_unlocked(&node);
}

#[test]
fn a_loop_that_fails_on_nil_finds_its_keys_in_a_large_database() {
    let node = Node::spread(&[]);
    let mut wire = node.connect();
    fill(&mut wire, "mset", 40_000, |number| format!("count{number} {number}"));
    let sum = "local sum = 0 for i = 1, 10000 do sum = sum + redis.call('GET', 'count' .. i) end return sum";
    assert_eq!(wire.eval(sum, &[]), "50005000");
    let first_gap = "local i = 37000 while redis.call('EXISTS', 'count' .. i) == 1 do i = i + 1 end return i";
    assert_eq!(wire.eval(first_gap, &[]), "40000");
    assert_unlocked(&node);
}

#[test]
fn a_script_follows_a_chain_of_keys() {
    let node = Node::spread(&[]);
    let mut wire = node.connect();
    fill(&mut wire, "mset", 500, |number| format!("link{number} link{}", number + 1));
    assert_eq!(wire.eval(FOLLOW, &["a"]), "500");
    assert_eq!(wire.say("get a"), "1");
    assert_unlocked(&node);
}

#[test]
fn a_transaction_that_needs_too_many_bytes_changes_nothing() {
    let node = Node::spread(&[("maxmemory", "64mb")]);
    let mut wire = node.connect();
    for key in ["a", "b"] {
        assert_eq!(wire.say(&format!("setrange {key} 25000000 x")), "25000001");
    }
    for reply in [wire.say("bitop or d a b"), wire.exec(&["set c 1", "bitop or d a b"])] {
        assert!(reply.contains(TOO_LARGE), "{reply}");
    }
    assert_eq!(wire.say("exists c d"), "0");
    // Values that need not travel do not count.
    assert_eq!(wire.eval("return redis.call('APPEND', 'a', 'x') + redis.call('STRLEN', 'b')", &[]), "50000003");
    assert_unlocked(&node);
}

#[test]
fn full_memory_refuses_growth_but_not_deletion() {
    let node = Node::spread(&[]);
    let mut wire = node.connect();
    assert_eq!(wire.say("mset a 1 b 2 c 3 d 4"), "OK");
    node.memory.full.store(true, Ordering::Relaxed);
    let script = "redis.call('SET', 'a', 5) redis.call('SET', 'b', 5)";
    for reply in [wire.say("mset a 5 b 5"), wire.say("copy a b replace"), wire.eval(script, &["a", "b"])] {
        assert!(reply.starts_with("-OOM"), "{reply}");
    }
    assert_eq!(wire.say("mget a b"), "[1 2]");
    assert_eq!(wire.say("del a b"), "2");
    assert_eq!(wire.eval("return redis.call('DEL', 'c') + redis.call('DEL', 'd')", &["c"]), "2");
    assert_unlocked(&node);
}

#[test]
fn commands_on_a_database_see_the_writes_before_them() {
    let steps = [
        ("dbsize", "100"),
        ("mset a 1 b 2", "OK"),
        ("del key1", "1"),
        ("dbsize", "101"),
        ("keys a", "[a]"),
        ("scan 0 match b count 1000", "[0 [b]]"),
        ("swapdb 0 1", "OK"),
        ("keys *", "[c]"),
        ("incr c", "8"),
        ("flushdb", "OK"),
        ("set d 4", "OK"),
        ("scan 0", "[0 [d]]"),
        ("randomkey", "d"),
    ];
    let (commands, replies) = (steps.map(|step| step.0), steps.map(|step| step.1));
    let calls = commands.map(|command| format!("redis.call('{}')", command.replace(' ', "', '")));
    for is_script in [false, true] {
        let node = Node::spread(&[]);
        let mut wire = node.connect();
        wire.ask(b"select 1\r\nset c 7\r\nselect 0\r\n", b"+OK\r\n+OK\r\n+OK\r\n");
        fill(&mut wire, "mset", 100, |number| format!("key{number} v"));
        let reply =
            if is_script { wire.eval(&format!("return {{{}}}", calls.join(", ")), &[]) } else { wire.exec(&commands) };
        assert_eq!(reply, format!("[{}]", replies.join(" ")), "in a script: {is_script}");
        let after = ["keys *", "select 1", "dbsize", "mget a b c key1"].map(|command| wire.say(command));
        assert_eq!(after, ["[d]", "OK", "101", "[1 2 nil nil]"], "in a script: {is_script}");
        assert_unlocked(&node);
    }
}

/// A script that waits for keys before it commits, and would write to `guess` on a wrong reply.
const DISCOVERS: &str = "redis.call('PUBLISH', 'news', 'once') redis.call('INCR', 'a') \
                        local next = redis.call('GET', 'b') \
                        if next and redis.call('GET', next) then redis.call('INCR', 'd') \
                        else redis.call('SET', 'guess', 1) end return 1";

/// The last words of the messages before one that ends with `end`, sorted.
fn messages(wire: &mut Wire) -> Vec<String> {
    let last_word = |reply: String| reply.trim_end_matches(']').rsplit([' ', '[']).next().map(str::to_owned);
    let mut all: Vec<String> = std::iter::from_fn(|| last_word(wire.reply()).filter(|word| word != "end")).collect();
    all.sort_unstable();
    all
}

#[test]
fn notifications_and_messages_are_those_of_the_commit() {
    let node = Node::spread(&[("notify-keyspace-events", "EA")]);
    let [mut wire, mut subscriber, mut watching] = [(); 3].map(|()| node.connect());
    assert_eq!(wire.say("mset b c c 1"), "OK");
    assert_eq!(subscriber.say("psubscribe *"), "[psubscribe * 1]");
    let mut published = |wire: &mut Wire| {
        assert_unlocked(&node);
        assert_eq!(wire.say("publish news end"), "1");
        messages(&mut subscriber)
    };
    assert_eq!(watching.say("watch guess c"), "OK");
    assert_eq!(wire.eval(DISCOVERS, &["a"]), "1");
    assert_eq!(published(&mut wire), ["a", "d", "once"]);
    assert_eq!(watching.exec(&["incr a", "publish news once", "incr d"]), "[2 1 2]");
    assert_eq!(published(&mut wire), ["a", "d", "once"]);
    assert_eq!(watching.say("watch a b"), "OK");
    assert_eq!(wire.say("rename a d"), "OK");
    assert_eq!(watching.exec(&["incr c", "publish news never", "del b"]), "nil");
    assert_eq!(published(&mut wire), ["a", "d"]);
}

#[test]
fn invalidations_are_those_of_the_commit() {
    let node = Node::spread(&[]);
    let observers = Observers { events: true, ..Observers::default() };
    node.routes.partitions().iter().for_each(|partition| partition.observe(observers.clone()));
    let (mut wire, mut reader) = (node.connect(), node.connect());
    assert_eq!(wire.say("mset b c c 1"), "OK");
    reader.send(b"hello 3\r\nclient tracking on\r\nping end-of-it\r\n");
    while reader.line() != "end-of-it" {}
    assert_eq!(reader.say("mget a b c d guess end"), "[nil c 1 nil nil nil]");
    assert_eq!(wire.eval(DISCOVERS, &["a"]), "1");
    assert_unlocked(&node);
    assert_eq!(wire.say("set end 1"), "OK");
    assert_eq!(messages(&mut reader), ["a", "d"]);
}

#[test]
fn undeclared_keys_need_permission() {
    let node = Node::spread(&[]);
    let mut wire = node.connect();
    assert_eq!(wire.say("mset b d c 3 d secret"), "OK");
    assert_eq!(wire.say("acl setuser u on nopass +@all ~a ~b %R~c"), "OK");
    assert_eq!(wire.say("auth u any"), "OK");
    assert_eq!(wire.eval("return redis.call('MGET', 'b', 'c')", &["a"]), "[d 3]");
    for call in ["'GET', redis.call('GET', 'b')", "'SET', 'c', redis.call('GET', 'b')", "'MGET', 'b', 'd'"] {
        let reply = wire.eval(&format!("redis.call('INCR', 'a') return redis.call({call})"), &["a", "b"]);
        assert!(reply.contains("ACL failure in script: No permissions to access a key"), "{call}: {reply}");
    }
    assert_eq!(wire.say("mget a c"), "[3 3]");
    assert!(wire.say("sort a by w*").contains("denied due to insufficient ACL permissions"));
    assert_unlocked(&node);
}

#[test]
fn a_change_in_any_watched_partition_aborts() {
    let node = Node::spread(&[]);
    let (mut wire, mut other) = (node.connect(), node.connect());
    let script = "eval \"return redis.call('INCR', 'x')\" 0";
    let bodies: [&[&str]; 5] = [&[], &["get a"], &["incr x", "incr y"], &["incr x", "copy x y replace"], &[script]];
    for body in bodies {
        for change in ["incr a", "incr b", "mset c 1 d 1", "rename d b", "flushall"] {
            assert_eq!([wire.say("watch a b"), wire.say("watch c")], ["OK", "OK"]);
            assert!(!other.say(change).starts_with('-'));
            let before = other.say("mget x y");
            assert_eq!(wire.exec(body), "nil", "{change} {body:?}");
            assert_eq!(other.say("mget x y"), before, "{change} {body:?}");
        }
        assert_eq!([wire.say("watch a b c"), other.say("mset {a}other 1 d 1")], ["OK", "OK"]);
        assert!(wire.exec(body).starts_with('['), "{body:?}");
    }
    assert_eq!([wire.say("watch a b"), wire.say("unwatch"), other.say("mset a 1 b 1")], ["OK", "OK", "OK"]);
    assert_eq!(wire.exec(&["get a", "get b"]), "[1 1]");
    assert_unlocked(&node);
}

#[test]
fn a_pop_takes_from_the_first_key_that_has_an_element() {
    let node = Node::spread(&[]);
    let mut other = node.connect();
    assert_eq!(other.exec(&["rpush c 1", "rpush b 2"]), "[1 1]");
    assert_eq!(["blpop a b c 0"; 2].map(|command| other.say(command)), ["[b 2]", "[c 1]"]);
    assert_eq!(other.say("blpop a b c 0.01"), "nil");
    until("nobody waits", || waiting(&node) == 0);
    let mut wire = park(&node, "blpop a b c 0", 3);
    // An element that a transaction takes back is never seen.
    assert_eq!(other.exec(&["rpush a 3", "rpush c 4", "lpop a"]), "[1 1 3]");
    assert_eq!(wire.reply(), "[c 4]");
    until("nobody waits", || waiting(&node) == 0);
    assert_unlocked(&node);
}

#[test]
fn each_element_goes_to_one_blocked_client_whatever_else_they_wait_for() {
    let node = Node::spread(&[]);
    let commands = [("blpop b a 0", 2), ("blpop a 0", 1), ("blmove a d left left 0", 1), ("blpop c a 0", 2)];
    let mut wires = commands.map(|(command, partitions)| park(&node, command, partitions));
    let mut other = node.connect();
    assert_eq!(other.say("rpush a 1 2 3 4 5"), "5");
    let mut popped = wires.each_mut().map(|wire| wire.reply().replace(|it: char| !it.is_ascii_digit(), ""));
    assert_eq!(other.exec(&["lrange a 0 -1", "lrange d 0 -1"]), format!("[[5] [{}]]", popped[2]));
    popped.sort_unstable();
    assert_eq!(popped, ["1", "2", "3", "4"]);
    until("nobody waits", || waiting(&node) == 0);
}

#[test]
fn a_moved_element_wakes_those_who_wait_for_the_target() {
    let node = Node::spread(&[]);
    let mut wires = [park(&node, "blmove a b left left 0", 1), park(&node, "blpop c b 0", 2)];
    let mut other = node.connect();
    assert_eq!(other.say("rpush a x"), "1");
    assert_eq!(wires.each_mut().map(Wire::reply), ["x", "[b x]"]);
    assert_eq!(other.say("exists a b c"), "0");
}

#[test]
fn readers_wait_for_streams_of_several_partitions() {
    let node = Node::spread(&[]);
    let mut other = node.connect();
    let groups = ["xadd a 5-0 f old", "xgroup create a g $", "xgroup create b g $ mkstream"];
    assert_eq!(other.exec(&groups), "[5-0 OK OK]");
    let commands = ["xread block 0 streams a b $ $", "xreadgroup group g c block 0 streams a b > >"];
    let mut wires = commands.map(|command| park(&node, command, 2));
    assert_eq!(other.say("xadd b 1-0 f new"), "1-0");
    assert_eq!(wires.each_mut().map(Wire::reply), ["[[b [[1-0 [f new]]]]]"; 2]);
    assert_eq!(other.say("xread streams a b 0 0"), "[[a [[5-0 [f old]]]] [b [[1-0 [f new]]]]]");
    assert_eq!(other.say("xpending b g"), "[1 1-0 1-0 [[c 1]]]");
}

#[test]
fn a_client_that_is_unblocked_or_gone_leaves_all_queues() {
    let node = Node::spread(&[]);
    let (mut wire, mut other) = (node.connect(), node.connect());
    let id = wire.say("client id");
    for (how, reply) in [("timeout", "nil"), ("error", "-UNBLOCKED client unblocked via CLIENT UNBLOCK")] {
        wire.send(b"blpop a b c 0\r\n");
        until("it waits", || waiting(&node) == 3);
        assert_eq!(other.say(&format!("client unblock {id} {how}")), "1");
        assert_eq!(wire.reply(), reply);
        until("nobody waits", || waiting(&node) == 0);
    }
    drop(park(&node, "blpop a b c 0", 3));
    until("nobody waits", || waiting(&node) == 0);
    assert_eq!([other.say("rpush b x"), other.say("llen b")], ["1", "1"]);
}

#[test]
fn time_advances_in_a_script_but_no_key_expires() {
    let node = Node::spread(&[]);
    let script = "local function us() local time = redis.call('TIME') return time[1] * 1e6 + time[2] end \
                  redis.call('SET', 'a', 'v', 'PX', 1) local from = us() while us() < from + 3000 do end \
                  redis.call('RENAME', 'a', 'at' .. from) return redis.call('GET', 'at' .. from)";
    assert_eq!(node.connect().eval(script, &["a", "b"]), "v");
    assert_unlocked(&node);
}

#[test]
fn a_script_on_the_cluster_port_lists_all_keys_of_its_node_or_fails() {
    let node = Node::spread(&[]);
    assert_eq!(node.connect().say("mset a 1 b 2 c 3 d 4"), "OK");
    let (mut wire, count) = (node.connect_cluster(), "eval \"return #redis.call('KEYS', '*')\" 1 a");
    assert_eq!([wire.say(count), wire.say("readonly"), wire.say(count)], ["4", "OK", "4"]);
    let reply = wire.exec(&[count]);
    assert!(reply.contains("non local key"), "{reply}");
}
