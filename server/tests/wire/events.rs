//! Keyspace notifications, MONITOR, SLOWLOG and LATENCY.

use super::harness::{Node, Wire, array};
use super::redis::Redis;
use larder_base::random::SplitMix;
use larder_engine::client::PortKind;
use std::hash::{BuildHasher, RandomState};

/// Commands in which `%` is a key, and `#` a small number.
#[rustfmt::skip]
const COMMANDS: &[&str] = &[
    "set % v", "set % v ex 100", "set % v nx", "set % v xx get", "set % v keepttl", "setex % 100 v", "psetex % 100000 v", "setnx % v", "getset % v", "getdel %",
    "getex % ex 100", "getex % persist", "getex %", "mset % 1 % 2", "msetnx % 1 % 2", "append % x", "setrange % 3 x", "setrange % 3 \"\"", "incr %", "decrby % #", "incrbyfloat % 1.5",
    "setbit % # 1", "bitfield % set u8 # 7", "bitfield % get u8 0", "bitop or % % %", "pfadd % #", "pfmerge % %", "get %", "exists %", "strlen %", "type %",
    "del %", "del % %", "unlink %", "expire % 100", "expire % -1", "pexpireat % 1", "persist %", "rename % %", "renamenx % %", "copy % %", "copy % % replace", "move % 1", "sort % by nosort store %",
    "lpush % # #", "rpush % #", "lpushx % #", "rpushx % #", "lpop %", "rpop %", "lpop % 2", "lpop % 0", "linsert % before 1 x", "lset % 0 y", "lrem % 0 1", "ltrim % 1 -1", "ltrim % 5 4",
    "lmove % % left right", "lmove % % right right", "rpoplpush % %", "lmpop 2 % % right", "blpop % 0.001", "brpop % 0.001", "blmove % % right left 0.001", "blmpop 0.001 1 % left",
    "sadd % # #", "srem % #", "spop % 9", "smove % % #", "sunionstore % % %", "sinterstore % % %", "sdiffstore % % %",
    "zadd % # a # b", "zadd % incr 1 a", "zadd % xx 9 q", "zincrby % 1 a", "zrem % a", "zpopmin %", "zpopmax % 2", "zmpop 1 % max", "bzpopmin % 0.001", "zremrangebyrank % 0 0", "zremrangebyscore % 0 #",
    "zremrangebylex % - [a", "zunionstore % 2 % %", "zinterstore % 2 % %", "zdiffstore % 2 % %", "zrangestore % % 0 -1", "geoadd % 13 38 p", "geosearchstore % % frommember p byradius 9 km", "georadius % 13 38 9 km store %",
    "hset % a 1 b 2", "hmset % a 1", "hsetnx % a 1", "hincrby % a 1", "hincrbyfloat % a 1", "hdel % a", "hdel % a b",
    "xadd % * f v", "xadd % maxlen 1 * f v", "xtrim % maxlen 1", "xdel % 1-1", "xgroup create % g $ mkstream", "xgroup create % g $", "xgroup createconsumer % g c", "xgroup delconsumer % g c", "xgroup destroy % g",
    "xgroup setid % g 0", "xreadgroup group g e count 1 streams % >", "xreadgroup group g d streams % >", "xsetid % 9999999999999-0",
    "eval \"redis.call('set', KEYS[1], 1) return redis.call('del', KEYS[1])\" 1 %",
];

fn command(rng: &mut SplitMix) -> Vec<u8> {
    let mut line = String::new();
    for part in COMMANDS[rng.below(COMMANDS.len())].chars() {
        match part {
            '%' => line.push(['a', 'b', 'c', 'd'][rng.below(4)]),
            '#' => line.push_str(&rng.below(4).to_string()),
            other => line.push(other),
        }
    }
    line.push_str("\r\n");
    line.into_bytes()
}

/// The messages that a subscriber has received, up to an end marker.
fn received(wire: &mut Wire) -> String {
    let mut lines = Vec::new();
    while lines.last().map(String::as_str) != Some("end-of-it") {
        lines.push(wire.line());
    }
    let is_word = |line: &&String| {
        !line.starts_with(['*', '$', '>']) && !["pmessage", "__key*", "end-of-it"].contains(&line.as_str())
    };
    lines.iter().filter(is_word).map(String::as_str).collect::<Vec<_>>().join(" ")
}

#[test]
fn key_events_are_those_of_redis() {
    compare_events(Node::alone, str::to_owned);
}

/// Each partition publishes its own events, so only those of one key have an order.
#[test]
fn key_events_of_distributed_transactions_are_those_of_redis_for_each_key() {
    compare_events(Node::spread, |events| {
        let words: Vec<&str> = events.split(' ').collect();
        // An event is two messages of a channel and a payload. The first channel names the key.
        let mut events: Vec<&[&str]> = words.chunks(4).collect();
        events.sort_by_key(|event| event[0]);
        events.concat().join(" ")
    });
}

/// `arrange` puts the events of one command into the order in which they are compared.
fn compare_events(start: fn(&[(&str, &str)]) -> Node, arrange: fn(&str) -> String) {
    let settings = ["--notify-keyspace-events", "KEA"];
    let Some(redis) = Redis::start_with(&settings) else {
        return crate::left_out::leave_out(crate::redis_version::REFERENCE);
    };
    let node = start(&[("notify-keyspace-events", "KEA")]);
    let addresses = [redis.address, node.address(PortKind::Client)];
    let (mut writers, mut readers) = (addresses.map(Wire::connect), addresses.map(Wire::connect));
    for reader in &mut readers {
        reader.ask(b"psubscribe __key*\r\n", b"*3\r\n$10\r\npsubscribe\r\n$6\r\n__key*\r\n:1\r\n");
    }
    // This merges the keys if the node may. Until then, the events of an MSET come in the order of its partitions.
    writers[1].ask(b"rename a d\r\n", b"-ERR no such key\r\n");
    let seed = RandomState::new().hash_one(0);
    let mut rng = SplitMix::new(seed);
    let mut different = Vec::new();
    for _ in 0..6000 {
        let line = command(&mut rng);
        let mut events = [String::new(), String::new()];
        for ((writer, reader), events) in writers.iter_mut().zip(&mut readers).zip(&mut events) {
            writer.send(&line);
            writer.send(b"publish __key-end end-of-it\r\nping end-of-it\r\n");
            while writer.line() != "end-of-it" {}
            *events = arrange(&received(reader));
        }
        let [expected, got] = events;
        // Later versions of Redis make the consumer even if there is nothing to read.
        if expected != got && !line.starts_with(b"xreadgroup") {
            different.push(format!("{}expected {expected}\ngot      {got}", String::from_utf8_lossy(&line)));
        }
    }
    different.sort_unstable();
    different.dedup_by_key(|text| text.split_whitespace().next().map(str::to_owned));
    assert!(different.is_empty(), "seed {seed}\n{}", different.join("\n\n"));
}

#[test]
fn monitors_see_every_command_but_those_of_operators() {
    let node = Node::alone(&[]);
    let (mut monitor, mut client) = (node.connect(), node.connect());
    monitor.ask(b"monitor\r\n", b"+OK\r\n");
    client.send(
        b"set a \"x\\ny\"\r\nauth secret\r\nconfig get save\r\nget a\r\nget a\r\nmulti\r\nget b\r\ndiscard\r\nmulti\r\nget c\r\nexec\r\n\
          echo end-of-it\r\n",
    );
    while client.line() != "end-of-it" {}
    client.ask(b"eval \"return redis.call('get', 'd')\" 0\r\n", b"$-1\r\n");
    client.ask(b"select 2\r\nget end\r\n", b"+OK\r\n$-1\r\n");
    let mut seen = Vec::new();
    while !seen.last().is_some_and(|line: &String| line.ends_with("\"end\"")) {
        let line = monitor.line();
        let (head, command) = line.split_once("] ").expect("a command");
        let from = if head.ends_with("lua") { "lua " } else { "" };
        let database = head.split_once('[').and_then(|(_, rest)| rest.split(' ').next()).expect("a database");
        seen.push(format!("{database} {from}{command}"));
    }
    let expected = [
        "0 \"set\" \"a\" \"x\\ny\"",
        "0 \"auth\" \"(redacted)\"",
        "0 \"get\" \"a\"",
        "0 \"get\" \"a\"",
        "0 \"multi\"",
        "0 \"discard\"",
        "0 \"multi\"",
        "0 \"get\" \"c\"",
        "0 \"exec\"",
        "0 \"echo\" \"end-of-it\"",
        "0 \"eval\" \"return redis.call('get', 'd')\" \"0\"",
        "0 lua \"get\" \"d\"",
        "2 \"select\" \"2\"",
        "2 \"get\" \"end\"",
    ];
    assert_eq!(seen, expected);
    monitor.ask(b"reset\r\nget a\r\n", b"+RESET\r\n$3\r\nx\ny\r\n");
}

#[test]
fn slow_commands_are_logged_with_their_client() {
    let node = Node::alone(&[("slowlog-log-slower-than", "0")]);
    let mut wire = node.connect();
    wire.send(&[&array(&[b"client", b"setname", b"me"])[..], b"set a 1\r\nrpush l a b\r\nsort l alpha\r\nmulti\r\nget a\r\nexec\r\nkeys *\r\nslowlog len\r\nslowlog get -1\r\n"].concat());
    let mut lines = Vec::new();
    while !lines.iter().any(|line| line == "set") || lines.last().map(String::as_str) != Some("me") {
        lines.push(wire.line());
    }
    for word in ["keys", "get", "multi", "sort", "rpush", "set"] {
        assert!(lines.iter().any(|line| line == word), "{word}: {lines:?}");
    }
    let mut wire = node.connect();
    wire.ask(b"slowlog reset\r\n", b"+OK\r\n");
    wire.send(b"latency histogram set\r\n");
    assert_eq!([(); 5].map(|()| wire.line()), ["*2", "$3", "set", "*4", "$5"]);
}

#[test]
fn large_commands_and_replies_are_logged_on_any_thread() {
    let node = Node::alone(&[("commandlog-request-larger-than", "1000"), ("commandlog-reply-larger-than", "1kb")]);
    let mut wire = node.connect();
    let value = vec![b'v'; 2000];
    let long = vec![b'w'; 300_000];
    wire.ask(&array(&[b"set", b"a", &value]), b"+OK\r\n");
    wire.ask(&array(&[b"set", b"b", &long]), b"+OK\r\n");
    wire.ask(b"set c 1\r\nget c\r\n", b"+OK\r\n$1\r\n1\r\n");
    // The second reply is too long to be written on the core that serves the connection.
    for (key, value) in [("a", &value), ("b", &long)] {
        let reply = [format!("${}\r\n", value.len()).as_bytes(), value, b"\r\n"].concat();
        wire.ask(format!("get {key}\r\n").as_bytes(), &reply);
    }
    wire.ask(
        b"commandlog len slow\r\ncommandlog len large-request\r\ncommandlog len LARGE-REPLY\r\n",
        b":0\r\n:2\r\n:2\r\n",
    );
    wire.send(b"commandlog get -1 large-reply\r\n");
    let lines: Vec<String> = (0..20).map(|_| wire.line()).collect();
    assert_eq!((&lines[4][..], &lines[7][..], &lines[9][..]), (":300011", "get", "b"), "{lines:?}");
    let mut wire = node.connect();
    wire.ask(b"commandlog reset large-reply\r\ncommandlog len large-reply\r\n", b"+OK\r\n:0\r\n");
    wire.ask(
        b"commandlog len other\r\n",
        b"-ERR type should be one of the following: slow, large-request, large-reply\r\n",
    );
}

#[test]
fn fields_are_published_on_four_kinds_of_channel() {
    let node = Node::alone(&[("notify-keyspace-events", "hSTIV")]);
    let (mut subscriber, mut wire) = (node.connect(), node.connect());
    larder_keyspace::changes::enable_fields();
    subscriber.say("psubscribe __subkey*");
    wire.ask(b"hset k a 1 b,c 2\r\n", b":2\r\n");
    for (channel, payload) in [
        ("__subkeyspace@0__:k", "hset|1:a,3:b,c"),
        ("__subkeyevent@0__:hset", "1:k|1:a,3:b,c"),
        ("__subkeyspaceitem@0__:k\na", "hset"),
        ("__subkeyspaceitem@0__:k\nb,c", "hset"),
        ("__subkeyspaceevent@0__:hset|k", "1:a,3:b,c"),
    ] {
        subscriber.expect(&array(&[b"pmessage", b"__subkey*", channel.as_bytes(), payload.as_bytes()]));
    }
}
