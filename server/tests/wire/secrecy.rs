//! A user without permission for a key learns nothing about it: not its value, not its type, not whether it exists.

use super::harness::{Node, Wire, array};
use larder_base::random::SplitMix;
use larder_commands::usage;
use larder_commands::usage::{Argument, Kind};
use larder_engine::CommandSpec;
use larder_engine::spec::table;
use larder_protocol::KeySpec;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};

/// Every key and other value in the calls.
const WORD: &str = "1";
/// Calls of each command. Some of their options exclude each other.
const CALLS: usize = 24;

/// What the key may be.
const KINDS: [&str; 7] = [
    "del 1",
    "set 1 secret",
    "rpush 1 secret",
    "hset 1 1 secret",
    "sadd 1 secret",
    "zadd 1 1 secret",
    "xadd 1 1-1 1 secret",
];

/// Some arguments of these, as the usage of a command has them.
fn append(arguments: &[Argument], rng: &mut SplitMix, words: &mut Vec<&'static str>) {
    for argument in arguments {
        if argument.optional && rng.below(3) > 0 {
            continue;
        }
        words.extend(argument.token);
        match &argument.kind {
            Kind::Word => {}
            Kind::Value(_) => words.push(WORD),
            Kind::OneOf(all) => append(std::slice::from_ref(&all[rng.below(all.len())]), rng, words),
            Kind::Block(all) => append(all, rng, words),
        }
    }
}

/// The replies to all calls, each with its command.
fn replies(wire: &mut Wire, seed: u64) -> Vec<(&'static str, String, String)> {
    let (mut rng, mut replies) = (SplitMix::new(seed), Vec::new());
    // SUNSUBSCRIBE only ends what the client has begun itself.
    let with_keys = |(name, spec): &&(String, &CommandSpec)| spec.keys != KeySpec::None && name != "sunsubscribe";
    for (name, spec) in table::named().iter().filter(with_keys) {
        let arguments = usage::parse(spec.usage);
        for _ in 0..CALLS {
            let mut words: Vec<&str> = name.split('|').collect();
            append(&arguments, &mut rng, &mut words);
            wire.send(&array(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>()));
            replies.push((name.as_str(), words.join(" "), wire.line()));
        }
    }
    replies
}

#[test]
fn replies_do_not_depend_on_what_is_there() {
    let node = Node::alone(&[]);
    let (mut admin, mut wire) = (node.connect(), node.connect());
    admin.ask(b"acl setuser keyless on nopass +@all\r\n", b"+OK\r\n");
    wire.ask(b"auth keyless x\r\n", b"+OK\r\n");
    let seed = RandomState::new().hash_one(0);
    let mut without: Option<Vec<_>> = None;
    for kind in KINDS {
        admin.send(format!("del 1\r\n{kind}\r\n").as_bytes());
        admin.line();
        let stored = admin.line();
        if stored.starts_with('$') {
            admin.line();
        }
        let got = replies(&mut wire, seed);
        for (_, call, reply) in &got {
            assert!(reply.starts_with('-'), "{call} was answered {reply}, seed {seed}");
        }
        let expected = without.get_or_insert_with(|| got.clone());
        for (expected, got) in expected.iter().zip(&got) {
            assert_eq!(expected, got, "after {kind}, seed {seed}");
        }
    }
    let without = without.unwrap_or_default();
    let is_refusal = |reply: &str| reply.starts_with("-NOPERM ");
    let refused: BTreeSet<_> = without.iter().filter(|(.., reply)| is_refusal(reply)).map(|(name, ..)| *name).collect();
    let all: BTreeSet<_> = without.iter().map(|(name, ..)| *name).collect();
    let never: Vec<_> = all.difference(&refused).collect();
    assert!(all.len() > 150 && never.is_empty(), "of {} commands these were not refused: {never:?}", all.len());
    // Nothing was changed either.
    admin.ask(b"xlen 1\r\n", b":1\r\n");
}

/// The ways to a key that no argument names.
#[test]
fn every_way_to_a_key_is_checked() {
    let node = Node::alone(&[]);
    let mut admin = node.connect();
    admin.ask(b"rpush own:list a\r\nset weight_a 1\r\nset secret x\r\n", b":1\r\n+OK\r\n+OK\r\n");
    admin.ask(b"acl setuser u on nopass ~own:* &own:* +@all\r\n", b"+OK\r\n");
    let library = b"#!lua name=lib\nredis.register_function('read', function() return redis.call('get', 'secret') end)";
    admin.ask(&array(&[b"function", b"load", library]), b"$3\r\nlib\r\n");
    let log_in = || {
        let mut wire = node.connect();
        wire.ask(b"auth u x\r\n", b"+OK\r\n");
        wire
    };
    let no_key = "-NOPERM No permissions to access a key";
    let no_channel = "-NOPERM No permissions to access a channel";
    for (lines, expected) in [
        ("sort own:list by weight_*", "-ERR BY option of SORT denied due to insufficient ACL permissions"),
        ("sort own:list get weight_*", "-ERR GET option of SORT denied due to insufficient ACL permissions"),
        ("sort own:list store secret", no_key),
        ("fcall read 0", "-ERR ACL failure in script: No permissions to access a key"),
        ("eval \"return redis.call('get', 'secret')\" 0", "-ERR ACL failure in script: No permissions to access a key"),
        ("eval \"return 1\" 1 secret", no_key),
        ("migrate h 1 secret 0 1", no_key),
        ("copy secret own:copy", no_key),
        ("bitop or own:bits secret", no_key),
        ("subscribe __keyspace@0__:secret", no_channel),
        ("psubscribe __key*", no_channel),
        ("client tracking on bcast", no_key),
        ("client tracking on bcast prefix sec", no_key),
    ] {
        let mut wire = log_in();
        wire.send(format!("{lines}\r\n").as_bytes());
        let got = wire.line();
        assert!(got.starts_with(expected), "{lines}: {got}");
    }
    let mut wire = log_in();
    wire.ask(
        b"multi\r\nget secret\r\nexec\r\n",
        format!("+OK\r\n{no_key}\r\n-EXECABORT Transaction discarded because of previous errors.\r\n").as_bytes(),
    );
}

/// What a user without any key may not try here, since it would end the connection, the node, the user's permissions or
/// the data.
#[rustfmt::skip]
const LEFT_OUT: [&str; 30] = [
    "acl|deluser", "acl|load", "acl|save", "acl|setuser", "auth", "client|kill", "client|pause", "client|reply", "cluster|forget",
    "cluster|meet", "config|rewrite", "config|set", "discard", "exec", "flushall", "flushdb", "function|flush", "function|restore", "hello",
    "monitor", "multi", "quit", "reset", "select", "shutdown", "swapdb", "wait", "waitaof", "replicaof", "larder|follower",
];
/// These show the names of keys to any user that may run them, as in Redis; the operator's guide says so.
const NAMERS: [&str; 7] =
    ["bless|scan", "cluster|getkeysinslot", "clusterscan", "hotkeys|get", "keys", "randomkey", "scan"];

/// Commands that take no key show no values, and no names but those that are known for it.
#[test]
fn keyless_commands_reveal_no_data() {
    let node = Node::alone(&[("slowlog-log-slower-than", "-1")]);
    let (mut admin, mut wire) = (node.connect(), node.connect());
    admin.ask(b"acl setuser keyless on nopass +@all\r\nset name7f3a value9c1e\r\n", b"+OK\r\n+OK\r\n");
    admin.ask(b"bless set name7f3a no-evict\r\n", b":1\r\n");
    let slot: &str = larder_protocol::slot_of(b"name7f3a").to_string().leak();
    let values = ["0", "1", "*", "100", slot];
    wire.ask(b"auth keyless x\r\n", b"+OK\r\n");
    let seed = RandomState::new().hash_one(0);
    let (mut rng, mut namers, mut tried) = (SplitMix::new(seed), BTreeSet::new(), 0);
    let is_tried = |(name, spec): &&(String, &CommandSpec)| {
        spec.keys == KeySpec::None && !spec.name.is_empty() && !LEFT_OUT.contains(&name.as_str())
    };
    for (name, spec) in table::named().iter().filter(is_tried) {
        let arguments = usage::parse(spec.usage);
        tried += 1;
        for call in 0..CALLS {
            let mut words: Vec<&str> = name.split('|').collect();
            let named = words.len();
            append(&arguments, &mut rng, &mut words);
            for word in words[named..].iter_mut().filter(|word| **word == WORD) {
                // Each value is tried at least once.
                *word = values[if call < values.len() { call } else { rng.below(values.len()) }];
            }
            wire.send(&array(&words.iter().map(|word| word.as_bytes()).collect::<Vec<_>>()));
            wire.send(b"ping the-end\r\n");
            let reply: Vec<String> =
                std::iter::repeat_with(|| wire.line()).take_while(|line| line != "the-end").collect();
            let reply = reply.join("\n");
            assert!(!reply.contains("value9c1e"), "{words:?} was answered {reply}, seed {seed}");
            if reply.contains("name7f3a") {
                namers.insert(name.as_str());
            }
        }
    }
    let unexpected: Vec<_> = namers.iter().filter(|name| !NAMERS.contains(name)).collect();
    assert!(tried > 80 && unexpected.is_empty() && namers.contains("keys"), "{tried}: {namers:?}, seed {seed}");
}

/// A client that observes other clients is disconnected when it loses the permission to.
#[test]
fn observers_are_rechecked_when_permissions_change() {
    for (begin, change) in
        [("monitor", "acl setuser u -monitor"), ("client tracking on bcast prefix a", "acl setuser u resetkeys ~b*")]
    {
        let node = Node::alone(&[]);
        let (mut admin, mut wire) = (node.connect(), node.connect());
        admin.ask(b"acl setuser u on nopass ~a* +@all\r\n", b"+OK\r\n");
        wire.ask(format!("auth u x\r\n{begin}\r\n").as_bytes(), b"+OK\r\n+OK\r\n");
        admin.ask(format!("{change}\r\nset a secret\r\n").as_bytes(), b"+OK\r\n+OK\r\n");
        let rest = wire.rest();
        assert!(!rest.windows(6).any(|bytes| bytes == b"secret"), "{begin}: {}", rest.escape_ascii());
    }
}
