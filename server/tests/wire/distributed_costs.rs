//! What distributed transactions on large values and in loops cost, in round trips and bytes. A node with all keys in
//! one partition gives the right replies.

use super::distributed::{assert_unlocked, fill};
use super::harness::{Node, Wire, until};
use larder_engine::CommandSpec;
use larder_engine::spec::table;
use larder_protocol::KeySpec;

/// The elements of a large value, which then has over 32 KiB.
const LARGE: usize = 5_000;

/// A node with spread keys, and one to compare it with.
struct Pair {
    nodes: [Node; 2],
    wires: [Wire; 2],
}

impl Pair {
    fn new() -> Self {
        let nodes = [Node::spread(&[]), Node::alone(&[])];
        Self { wires: nodes.each_ref().map(Node::connect), nodes }
    }

    fn fill(&mut self, command: &str, count: usize, words: impl Fn(usize) -> String) {
        self.wires.iter_mut().for_each(|wire| fill(wire, command, count, &words));
    }

    /// Checks that both nodes reply the same, and returns the round trips and bytes that the first has needed.
    #[track_caller]
    fn compare(&mut self, what: &str, ask: impl Fn(&mut Wire) -> String) -> (u64, u64) {
        let stats = &self.nodes[0].node.stats;
        stats.reset();
        let [spread, together] = self.wires.each_mut().map(ask);
        assert_eq!(spread, together, "{what}");
        assert!(!spread.contains("script: "), "{what}: {spread}");
        (stats.transaction_rounds.get(), stats.transaction_bytes.get())
    }

    /// Compares a key's type and value.
    #[track_caller]
    fn compare_key(&mut self, what: &str, key: &str) {
        self.compare(&format!("{key} after {what}"), |wire| {
            let read = match &wire.say(&format!("type {key}"))[..] {
                "set" => format!("sort_ro {key} alpha"),
                "zset" => format!("zrange {key} 0 -1 withscores"),
                "list" => format!("lrange {key} 0 -1"),
                "hash" => format!("hgetall {key}"),
                "stream" => format!("xlen {key}"),
                "ReJSON-RL" => format!("json.get {key}"),
                _ => format!("get {key}"),
            };
            wire.say(&format!(
                "eval_ro \"return redis.sha1hex(cjson.encode(redis.call(unpack(ARGV))))\" 1 {key} {read}"
            ))
        });
    }

    /// Stores `large` and `small` as values of a type, and a large set as `out`. They are in three partitions.
    fn store(&mut self, kind: &str) {
        self.compare("del", |wire| wire.say("del large small out"));
        for (key, kind, count) in [("large", kind, LARGE), ("small", kind, 3), ("out", "sadd", LARGE)] {
            // The last element of a small value is not in the large one.
            let name = move |at: usize| format!("member{}", if count == 3 { at * at * LARGE / 3 } else { at });
            match kind {
                "zadd" => self.fill(&format!("zadd {key}"), count, |at| format!("{at}.5 {}", name(at))),
                "geoadd" => {
                    self.fill(&format!("geoadd {key}"), count, |at| format!("{} 9 {}", at as f64 / 200.0, name(at)))
                }
                "setrange" => self.fill(&format!("setrange {key} {}", count * 20), 1, |_| "x".into()),
                "pfadd" | "sadd" | "rpush" => self.fill(&format!("{kind} {key}"), count, name),
                "xadd" => {
                    let script = format!("for i = 1, {count} do redis.call('xadd', KEYS[1], i, 'field', i) end");
                    self.compare(kind, |wire| wire.eval(&script, &[key]));
                    self.compare(kind, |wire| wire.say(&format!("xgroup create {key} g 0")));
                }
                _ => self
                    .fill(&format!("json.set {key} $"), 1, |_| format!("{:?}", vec![7777777; count]).replace(' ', "")),
            }
        }
    }
}

fn sorted(reply: String) -> String {
    let mut words: Vec<&str> = reply.split(['[', ']', ' ']).collect();
    words.sort_unstable();
    words.join(" ")
}

/// Commands whose cost must not depend on the large operand or the destination, by the command that makes the operands.
const CHEAP: &[(&str, &[&str])] = &[
    (
        "sadd",
        &[
            "sinter small large",
            "sinter large missing",
            "sintercard 2 large small",
            "sinterstore out large small",
            "sinterstore out missing large",
            "sdiff small large",
            "sdiffstore out small large",
            "sunionstore out small missing",
            "smove small large member0",
            "smove large small member9",
            "zinter 2 small large withscores",
            "rename small out",
            "renamenx small out",
            "copy small out replace",
            "sort small alpha store out",
            "msetnx missing 1 large 2",
            "msetex 2 small 1 large 2 nx",
            "mset small 1 large 2",
            "mget small large",
            "exists small large",
            "touch small large",
            "del small large",
            "unlink small large",
        ],
    ),
    (
        "zadd",
        &[
            "sinter small large",
            "sdiff missing large",
            "zinter 2 large small weights 2 3 withscores",
            "zinter 3 large small large weights 0.1 0.2 0.3 withscores",
            "zintercard 2 large small",
            "zinterstore out 2 small large aggregate max",
            "zdiff 2 small large withscores",
            "zdiffstore out 2 small large",
            "zunionstore out 1 small",
            "zrangestore out large 5 9",
            "zrangestore out large 100 (3 byscore rev limit 2 4",
            "zrangestore out large 9 5",
            "zmpop 3 missing large small max count 2",
            "bzmpop 1 2 large small min",
            "bzpopmin missing large 1",
            "bzpopmax large small 1",
        ],
    ),
    (
        "geoadd",
        &[
            "geosearchstore out large fromlonlat 3 9 byradius 2 km asc count 3 storedist",
            "geosearchstore out large frommember member70 bybox 3 3 km",
            "geosearchstore out large frommember nobody bybox 3 3 km",
            "georadius large 3 9 2 km store out",
            "georadiusbymember large member70 2 km count 2 desc storedist out",
        ],
    ),
    (
        "rpush",
        &[
            "lmove large small left right",
            "blmove small large right left 1",
            "rpoplpush large small",
            "brpoplpush large out 1",
            "lmpop 2 large small left count 2",
            "blmpop 1 2 missing large right",
            "blpop large small 1",
            "brpop missing large 1",
        ],
    ),
    ("setrange", &["bitop not out small", "bitop or large small missing", "sinter missing large"]),
    (
        "xadd",
        &[
            "xread count 2 streams large small 0 0",
            "xreadgroup group g c count 2 streams large small > >",
            "xreadgroup group g c count 2 streams large missing > >",
            "xpending large g",
        ],
    ),
    (
        "json",
        &["json.mget large small $[0]", "json.mset small $[0] 1 large $[1] 2", "json.mset small $[0] 1 large $[ 2"],
    ),
];

/// Commands that read all of the large operand on one node, too.
const LINEAR: &[(&str, &[&str])] = &[
    (
        "sadd",
        &["sunion small large", "sdiffstore out large small", "sinterstore large large small", "rename large out"],
    ),
    (
        "zadd",
        &[
            "zunion 2 small large withscores",
            "zrangestore large large 1 5",
            "sort_ro large by nosort limit 0 1 get small",
        ],
    ),
    ("setrange", &["bitop xor out small large", "lcs small large len"]),
    ("pfadd", &["pfcount small large", "pfmerge small large"]),
];

#[test]
fn a_large_operand_travels_only_if_all_of_it_is_read() {
    let mut pair = Pair::new();
    for (cases, bytes_max) in [(CHEAP, 4_000), (LINEAR, 100 * LARGE as u64)] {
        for (kind, command) in cases.iter().flat_map(|(kind, all)| all.iter().map(move |command| (kind, command))) {
            if !command.starts_with("xpending") {
                pair.store(kind);
            }
            let (rounds, bytes) = pair.compare(command, |wire| match wire.say(command) {
                reply if ["sinter ", "sdiff ", "sunion "].iter().any(|it| command.starts_with(it)) => sorted(reply),
                reply => reply,
            });
            assert!(rounds <= 4 && bytes <= bytes_max, "{command}: {rounds} round trips, {bytes} bytes");
            ["large", "small", "out"].into_iter().for_each(|key| pair.compare_key(command, key));
        }
    }
    assert_unlocked(&pair.nodes[0]);
}

#[test]
fn every_command_with_several_keys_has_a_case() {
    let has_case = |name: &str| {
        CHEAP.iter().chain(LINEAR).flat_map(|(_, all)| *all).any(|command| command.split(' ').next() == Some(name))
    };
    // These never combine values.
    let others =
        ["watch", "migrate", "cache.mget", "cache.mget_ro", "mc.lookup", "mc.lookup_ro", "ssubscribe", "sunsubscribe"];
    let has_several = |spec: &CommandSpec| match spec.keys {
        KeySpec::None => false,
        KeySpec::Range { first, last, .. } => i32::from(first) != i32::from(last),
        _ => !spec.runs_scripts,
    };
    let names = table::named().iter().filter(|(_, spec)| has_several(spec)).map(|(name, _)| &name[..]);
    let missing: Vec<&str> = names.filter(|name| !has_case(name) && !others.contains(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}

/// Loops, each with the keys that it changes. `ids` lists the `N` fields of `hash` and keys `item:ID`; `queue` has `N`
/// elements; the keys `page:NUMBER` are too large to be copied.
const LOOPS: &[(&str, &[&str])] = &[
    ("local n = 0 while redis.call('lpop', 'queue') do n = n + redis.call('rpush', 'done', n) end return n", &["done"]),
    ("for i = 1, N / 2 do redis.call('lmove', 'queue', 'done', 'left', 'right') end", &["queue", "done"]),
    ("for _, id in ipairs(redis.call('lrange', 'ids', 0, -1)) do redis.call('hincrby', 'hash', id, 1) end", &["hash"]),
    (
        "local n = 0 for _, id in ipairs(redis.call('lrange', 'ids', 0, -1)) do \
         n = n + select(2, pcall(redis.call, 'incr', 'item:' .. id)) end return n",
        &[],
    ),
    ("local n = 0 for i = 0, N / 20 - 1 do n = n + redis.call('append', 'page:' .. i, i) end return n", &["page:7"]),
    (
        "local cursor, n = 0, 0 repeat local page = redis.call('hscan', 'hash', cursor, 'count', N / 10) \
         cursor, n = cjson.encode(tonumber(page[1])), n + #page[2] until cursor == '0' return n",
        &[],
    ),
    (
        "local cursor, n = 0, 0 repeat local page = redis.call('scan', cursor, 'match', 'item:*', 'count', N / 10) \
         for _, key in ipairs(page[2]) do n = n + redis.call('del', key) end \
         cursor = cjson.decode(cjson.encode(tonumber(page[1]))) until cursor == 0 return {n, redis.call('dbsize')}",
        &[],
    ),
];

#[test]
fn loops_need_few_rounds_and_move_bytes_in_proportion_to_their_calls() {
    for (script, changed) in LOOPS {
        for count in [1_000, 10_000] {
            let (mut pair, script) = (Pair::new(), script.replace('N', &count.to_string()));
            let id = |at: usize| format!("{:x}", larder_base::random::mix(at as u64));
            pair.fill("rpush ids", count, id);
            pair.fill("rpush queue", count, |at| format!("{at:0100}"));
            pair.fill("hset hash", count, |at| format!("{} {at}", id(at)));
            pair.fill("mset", count, |at| format!("item:{} {at}", id(at)));
            pair.fill("mset", count / 20, |at| format!("page:{at} {at:09000}"));
            let (rounds, bytes) = pair.compare(&script, |wire| wire.eval(&script, &[]));
            assert!(rounds <= 60 && bytes <= 1_000 * count as u64, "{script}: {rounds} round trips, {bytes} bytes");
            changed.iter().for_each(|key| pair.compare_key(&script, key));
            assert_unlocked(&pair.nodes[0]);
        }
    }
}

#[test]
fn whole_database_reads_between_writes_do_not_replay_them_all() {
    const PASSES: u64 = 4_000;
    let mut pair = Pair::new();
    pair.fill("mset", 2 * PASSES as usize, |at| format!("item:{at} {at}"));
    ["rpush long", "rpush other"].into_iter().for_each(|push| pair.fill(push, LARGE, |at| format!("{at:020}")));
    let sizes = format!(
        "local sum = 0 for i = 1, {PASSES} do redis.call('set', 'item:' .. 3 * i, i) redis.call('rpush', 'other', i) \
         if i % 3 == 0 then redis.call('del', 'item:' .. i) end \
         if i % 1500 == 0 then redis.call('rename', 'item:' .. i + 1, 'long') end \
         sum = sum + i * redis.call('dbsize') end return sum"
    );
    let random =
        format!("local n = 0 for i = 1, {PASSES} do n = n + redis.call('del', redis.call('randomkey')) end return n");
    let own = "for i = 1, 9000 do redis.call('set', 'new:' .. i, i) end \
               repeat until redis.call('randomkey'):find('new:') return 1";
    for script in [sizes, random, own.into()] {
        let (rounds, bytes) = pair.compare(&script, |wire| wire.eval(&script, &[]));
        // The first 32 KiB of writes are replayed at each pass.
        assert!(rounds <= 3 * PASSES && bytes <= 30 << 20, "{script}: {rounds} round trips, {bytes} bytes");
        pair.compare("dbsize", |wire| wire.say("dbsize"));
    }
}

#[test]
fn sort_asks_large_hashes_only_for_the_fields_of_its_patterns() {
    let mut pair = Pair::new();
    pair.fill("rpush ids", 12, |at| at.to_string());
    for id in 0..9 {
        pair.fill(&format!("hset row:{id} rank {} name n{id}", id * 7 % 9), 2_000, |at| format!("field{at} {at}"));
    }
    pair.fill("hset row:9", 2_000, |at| format!("field{at} {at}"));
    pair.fill("hset row:10", 1, |_| "rank 3".into());
    for command in ["sort ids by row:*->rank get row:*->name get # get row:*", "sort ids get row:*->name store out"] {
        let (rounds, bytes) = pair.compare(command, |wire| wire.say(command));
        assert!(rounds <= 4 && bytes <= 4_000, "{command}: {rounds} round trips, {bytes} bytes");
    }
    pair.compare_key("sort", "out");
    pair.fill("rpush many", 1_000, |at| (at * 7 % 1_000).to_string());
    for order in ["by nosort", "desc", "alpha"] {
        let command = format!("sort many {order} limit 0 3 get row:*->name");
        let (_, bytes) = pair.compare(&command, |wire| wire.say(&command));
        assert!(bytes <= 5_000, "{command}: {bytes} bytes");
    }
    pair.fill("setrange row:11 20000", 1, |_| "x".into());
    pair.compare("a long string", |wire| wire.say("sort ids get row:* get row:*->name").len().to_string());
}

#[test]
fn the_slow_log_explains_an_expensive_transaction() {
    let node = Node::spread(&[("slowlog-log-slower-than", "1000")]);
    let mut wire = node.connect();
    wire.say("setrange shop:cart 5000000 x");
    wire.say("slowlog reset");
    assert_eq!(wire.say("copy shop:cart shop:order"), "1");
    assert_eq!(wire.exec(&["rename shop:order shop:cart"]), "[OK]");
    let log = wire.say("slowlog get");
    for start in ["[copy shop:cart shop:order ... (distributed transaction: COPY with", "[exec ... (distributed"] {
        assert!(log.to_lowercase().contains(&start.to_lowercase()), "{log}");
    }
    assert_eq!(log.matches("MiB moved; a common hash tag or the affinity rule shop:* would").count(), 2, "{log}");
    wire.say("slowlog reset");
    assert_eq!(wire.eval("return redis.call('copy', 'shop:cart', 'shop:order')", &[]), "1");
    assert!(wire.say("slowlog get").contains("redis.call('copy'"), "a script that declares no key");
}

#[test]
fn a_key_that_is_rewritten_many_times_travels_once() {
    let mut pair = Pair::new();
    pair.fill("pfadd large", LARGE, |at| at.to_string());
    let probe = |at| ["copy large out".into(), format!("pfadd out {}", 7 * at), "unlink out".into()];
    let commands: Vec<String> = (0..5_000).flat_map(probe).chain(["copy large out".into()]).collect();
    let (rounds, bytes) =
        pair.compare("probes", |wire| wire.exec(&Vec::from_iter(commands.iter().map(String::as_str))));
    assert!(rounds <= 2 && bytes < 500_000, "{rounds} round trips, {bytes} bytes");
    pair.compare_key("probes", "out");
}

#[test]
fn three_operands_give_the_scores_of_one_partition() {
    let mut pair = Pair::new();
    let member = |at| if at == 0 { "m0".into() } else { format!("m{at:090}") };
    pair.fill("zadd small", 1, |_| "0.1 m0".into());
    pair.fill("zadd one", 400, |at| format!("0.2 {}", member(at)));
    pair.fill("sadd other", 500, member);
    pair.fill("setrange long 200000", 1, |_| "x".into());
    pair.fill("zadd middle", 450, |at| format!("0.7 m{at}"));
    for keys in ["other one small", "small one other", "one other small", "middle other one", "other middle one"] {
        for weights in ["0.3 1 1", "1e17 -1e17 1", "1 5e17 -1e17", "-7e16 1 7e17"] {
            let command = format!("zinter 3 {keys} weights {weights} withscores");
            let (rounds, _) = pair.compare(&command, |wire| wire.say(&command));
            // One each for the keys, their sizes, the smallest value and the probes. The large set is first taken for a
            // sorted set, which adds two for its size and two for its probe.
            assert!(rounds <= 8, "{command}: {rounds} round trips");
        }
    }
    // One large operand is fetched while the other is being asked.
    let stores = (0..4).map(|at| format!("zinterstore out{at} 3 small one other aggregate max"));
    let commands: Vec<String> =
        ["rename long longer".into()].into_iter().chain(stores).chain(["zmscore one m0 n".into()]).collect();
    pair.compare("stores", |wire| wire.exec(&Vec::from_iter(commands.iter().map(String::as_str))));
}

#[test]
fn a_script_that_has_written_is_killed_without_a_trace() {
    let node = Node::spread(&[]);
    let (mut wire, mut other) = (node.connect(), node.connect());
    for body in ["", "pcall(redis.call, 'dbsize')"] {
        let script = format!("redis.call('set', 'a', 1) redis.call('set', 'b', 1) while true do {body} end");
        wire.send(format!("eval \"{script}\" 0\r\n").as_bytes());
        until("it is killed", || other.say("script kill") == "OK");
        assert!(wire.reply().contains("Script killed by user"));
        assert_eq!(other.say("exists a b"), "0");
        assert_unlocked(&node);
    }
}

#[test]
fn many_scripts_that_discover_keys_in_opposite_orders_all_commit() {
    // More than a node runs at once, but few enough for a limit of 1,024 open files.
    const CLIENTS: usize = 300;
    const { assert!(CLIENTS > larder_base::limits::COORDINATOR_RUNS_MAX) };
    let node = Node::spread(&[]);
    let script = "for _, key in ipairs(ARGV) do redis.call('incr', key) end";
    let mut wires: Vec<Wire> = (0..CLIENTS).map(|_| node.connect()).collect();
    for (wire, keys) in wires.iter_mut().zip(["a b c d", "d c b a"].into_iter().cycle()) {
        wire.send(format!("eval \"{script}\" 0 {keys}\r\n").as_bytes());
    }
    wires.iter_mut().for_each(|wire| assert_eq!(wire.reply(), "nil"));
    assert_eq!(wires[0].say("mget a b c d"), format!("[{CLIENTS} {CLIENTS} {CLIENTS} {CLIENTS}]"));
    assert_unlocked(&node);
}
