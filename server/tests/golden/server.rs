//! What a server does besides answering commands on data: BUSY, CLIENT PAUSE, SLOWLOG, MONITOR, the counters of INFO,
//! client-side caching and function libraries.
//!
//! A scenario returns what it has observed. That must be the same at redis-server, at a single node and at a follower.

use crate::connection::{Connection, until};
use crate::nodes::{self, Nodes};
use crate::redis::RedisServer;
use crate::{left_out, reply, words};

type Connect<'a> = &'a dyn Fn() -> Connection;
type Scenario = fn(Connect<'_>) -> Vec<String>;

const SCENARIOS: [(&str, Scenario); 10] = [
    ("busy script", busy_script),
    ("paused writes", paused_writes),
    ("slow log", slow_log),
    ("monitor", monitor),
    ("lookups", lookups),
    ("unsaved changes", unsaved_changes),
    ("lazy freeing", lazy_freeing),
    ("client-side caching", client_side_caching),
    ("libraries", libraries),
    ("several stores", several_stores),
];

fn compare(port: u16) {
    let Some(redis) = RedisServer::start() else { return left_out::leave_out(crate::redis_version::REFERENCE) };
    let run = |scenario: Scenario, connect: Connect<'_>| {
        let mut client = connect();
        assert_eq!(client.ask("FLUSHALL"), "+OK\r\n");
        scenario(connect)
    };
    for (name, scenario) in SCENARIOS {
        let (theirs, ours) = (run(scenario, &|| redis.connect()), run(scenario, &|| nodes::connect(port)));
        assert_eq!(ours, theirs, "{name}");
    }
}

#[test]
fn a_single_node_behaves_alike() {
    let nodes = Nodes::start(1);
    // Otherwise a busy script would hold only its own partition.
    assert_eq!(nodes::connect(nodes.first()).ask("LARDER KEYS TOGETHER"), "+OK\r\n");
    compare(nodes.first());
}

#[test]
fn a_follower_of_three_nodes_behaves_alike() {
    let nodes = Nodes::start(3);
    compare(nodes.follower());
}

/// Commands that are separated by `|`.
fn commands(lines: &str) -> Vec<crate::Command> {
    lines.split('|').map(words).collect()
}

/// Sends commands one by one.
fn ask_all(client: &mut Connection, lines: &str) -> Vec<String> {
    lines.split('|').map(|line| format!("{line}: {}", brief(&client.ask(line)))).collect()
}

fn read(client: &mut Connection) -> String {
    brief(&String::from_utf8_lossy(&client.read()))
}

/// A reply; of an error, only the words in capitals.
fn brief(reply: &str) -> String {
    let Some(error) = reply.strip_prefix('-') else { return reply.to_owned() };
    let is_code = |word: &&str| ["ERR", "BUSY", "EXECABORT", "NOSCRIPT", "WRONGTYPE"].contains(word);
    error.split(' ').filter(is_code).collect::<Vec<_>>().join(" ")
}

fn info(client: &mut Connection, field: &str) -> i64 {
    let all = client.ask("INFO");
    let value = all.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no {field} in {all}"))
}

fn busy_script(connect: Connect<'_>) -> Vec<String> {
    let [mut client, mut script, mut queueing, mut queued] = [(); 4].map(|()| connect());
    let mut seen = ask_all(&mut client, "CONFIG SET busy-reply-threshold 20");
    seen.extend(ask_all(&mut queueing, "MULTI|SET a 1"));
    seen.extend(ask_all(&mut queued, "MULTI|SET a 1"));
    script.send(&commands("EVAL while(true)do\nend 0"));
    until("PING is refused", || client.ask("PING").starts_with("-BUSY "));
    seen.extend(ask_all(&mut client, "GET a|ECHO a|SELECT 0|DBSIZE|PUBLISH a b|UNWATCH|MULTI|PING|EXEC|MULTI|DISCARD"));
    seen.extend(ask_all(&mut queueing, "INCR a"));
    seen.extend(ask_all(&mut queued, "EXEC"));
    seen.extend(ask_all(&mut client, "SCRIPT KILL"));
    seen.push(read(&mut script));
    seen.extend(ask_all(&mut queueing, "EXEC"));
    seen.extend(ask_all(&mut client, "PING|GET a|CONFIG SET busy-reply-threshold 5000"));
    seen
}

fn paused_writes(connect: Connect<'_>) -> Vec<String> {
    const READS: &str = "#!lua flags=no-writes\nreturn(redis.call('get','a'))";
    const LIBRARY: &str = "#!lua name=paused\nredis.register_function('writes',function() return 2 end)\n\
        redis.register_function{function_name='reads',callback=function() return 1 end,flags={'no-writes'}}";
    let mut client = connect();
    client.call(&[b"FUNCTION".to_vec(), b"LOAD".to_vec(), LIBRARY.into()]);
    let mut reads = words("SCRIPT LOAD");
    reads.push(READS.into());
    let digest = String::from_utf8_lossy(&client.call(&reads)[5..45]).into_owned();
    let mut queued = connect();
    let mut seen = ask_all(&mut queued, "MULTI|PUBLISH a b");
    // The transaction that pauses is not held itself, and the shorter pause does not end the longer one.
    seen.extend(ask_all(&mut client, "MULTI|SET a 1|CLIENT PAUSE 600000 WRITE|SET a 2|EXEC|CLIENT PAUSE 0 WRITE"));
    queued.send(&commands("EXEC"));
    let mut held = vec![queued];
    for line in ["INCR n", "EVAL return(3) 0", "FCALL writes 0", "PFCOUNT p", "PUBLISH a b", "FUNCTION DELETE none"] {
        let mut writer = connect();
        writer.send(&commands(line));
        held.push(writer);
    }
    until("all are blocked", || info(&mut client, "blocked_clients") == held.len() as i64);
    seen.extend(ask_all(&mut client, &format!("GET n|EVAL_RO return(1) 0|EVALSHA {digest} 0|FCALL reads 0|SET a")));
    seen.extend(ask_all(&mut client, &format!("MULTI|GET a|EVALSHA {digest} 0|FCALL reads 0|EXEC")));
    let eval = [b"EVAL".to_vec(), reads[2].clone(), b"0".to_vec()];
    seen.push(String::from_utf8_lossy(&client.call(&eval)).into_owned());
    seen.extend(ask_all(&mut client, "CLIENT UNPAUSE"));
    seen.extend(held.iter_mut().map(read));
    seen
}

/// The commands in the slow log, the oldest first. Empties it.
fn take_slow_log(client: &mut Connection) -> Vec<String> {
    let log = client.call(&words("SLOWLOG GET -1"));
    client.ask("SLOWLOG RESET");
    let entries: Vec<_> = reply::elements(&log).into_iter().rev().map(reply::elements).collect();
    assert!(entries.is_sorted_by(|one, next| reply::integer(one[0]) < reply::integer(next[0])), "ids rise");
    let commands = entries.iter().map(|entry| String::from_utf8_lossy(entry[3]).into_owned());
    commands.filter(|command| !command.contains("INFO")).collect()
}

fn slow_log(connect: Connect<'_>) -> Vec<String> {
    let (mut client, mut blocked) = (connect(), connect());
    ask_all(&mut client, "CONFIG SET slowlog-log-slower-than 0|SLOWLOG RESET");
    ask_all(&mut client, "set a 1|GET a|mset a 1 b 2|mget a b c|MULTI|incr a|ping|EXEC|eval return(1) 0|dbsize");
    ask_all(&mut client, "watch a|unwatch|publish a b|object encoding a|wait 0 0|rpush l 1|blpop l 0");
    let members: Vec<String> = (0..40).map(|member| member.to_string()).collect();
    ask_all(&mut client, &format!("sadd s {}|sadd s {}", members.join(" "), "x".repeat(129)));
    let mut seen = take_slow_log(&mut client);
    blocked.send(&commands("BLPOP l 0"));
    until("it is blocked", || info(&mut client, "blocked_clients") == 1);
    seen.extend(take_slow_log(&mut client));
    client.ask("LPUSH l 1");
    blocked.read();
    let mut served = take_slow_log(&mut client);
    served.sort();
    seen.extend(served);
    ask_all(&mut client, "CONFIG SET slowlog-max-len 2|PING|PING|PING");
    seen.extend(ask_all(&mut client, "SLOWLOG LEN|CONFIG SET slowlog-log-slower-than 10000 slowlog-max-len 128"));
    seen
}

fn monitor(connect: Connect<'_>) -> Vec<String> {
    const SCRIPT: &str = "redis.call('get','a');for\ti=1,ARGV[1]\tdo\tend;redis.call('set','s',1)";
    let (mut client, mut monitor) = (connect(), connect());
    assert_eq!(monitor.ask("MONITOR"), "+OK\r\n");
    ask_all(&mut client, &format!("MSET a 1 b 2|MULTI|SET a 2|EVAL {SCRIPT} 0 1|PING|exec|MULTI|SET a 3|DISCARD|EXEC"));
    ask_all(&mut client, "WATCH a|SET a 4|MULTI|SET a 5|EXEC|MULTI|NOSUCH|SET a 6|EXEC|INCR|LPUSH a 1|BLPOP l 0.01");
    ask_all(&mut client, &format!("EVALSHA {} 0|MULTI|SELECT 2|GET a|SELECT 0|EXEC", "f".repeat(40)));
    // A script that has been quick and now takes long is restarted on another thread.
    ask_all(&mut client, &format!("EVAL {SCRIPT} 0 1|EVAL {SCRIPT} 0 3000000"));
    client.send(&commands(&format!("SET p 1|EVAL {SCRIPT} 0 1|PING|GET p|MULTI|INCR p|EXEC|ECHO end")));
    let mut seen: Vec<String> = Vec::new();
    while !seen.last().is_some_and(|line| line.ends_with("\"end\"")) {
        let line = read(&mut monitor);
        let (head, command) = line.trim_end().split_once("] ").expect("a command");
        let (database, from) = head.split_once('[').and_then(|(_, rest)| rest.split_once(' ')).expect("a database");
        seen.push(format!("{database} {} {command}", if from == "lua" { from } else { "client" }));
    }
    seen
}

fn lookups(connect: Connect<'_>) -> Vec<String> {
    let mut client = connect();
    ask_all(&mut client, "SET a 1|CONFIG RESETSTAT");
    let lines = ["GET a", "GET x", "MGET a x y", "MULTI|SET b 1|GET b|EXEC", "WATCH a|MULTI|GET x|EXEC"];
    let lines = lines.into_iter().chain(["EVAL redis.call('get','a') 0", "EVAL_RO redis.call('get','x') 0"]);
    let count = |lines| {
        ask_all(&mut client, lines);
        format!("{lines}: {} hits, {} misses", info(&mut client, "keyspace_hits"), info(&mut client, "keyspace_misses"))
    };
    lines.map(count).collect()
}

fn unsaved_changes(connect: Connect<'_>) -> Vec<String> {
    const FIELD: &str = "rdb_changes_since_last_save";
    let mut client = connect();
    let mut seen = Vec::new();
    // A follower applies a write a moment after it is acknowledged. So this waits for all earlier ones, and each group
    // below ends with a change and has a known total.
    let before = info(&mut client, FIELD);
    client.ask(&format!("RPUSH earlier{}", " 1".repeat(1000)));
    until("earlier writes are applied", || info(&mut client, FIELD) >= before + 1000);
    for (lines, total) in [
        ("SET a 1|SET a 2 NX|SET new 1 GET|MSET a 1 b 2 c 3|MSETNX a 1 y 2|MSETNX x 1 y 2|DEL none|DEL a b none", 9),
        ("RPUSH l 1 2 3 4 5 6 7 8|LPUSHX none 1|LPOP none|LPOP l 2|LTRIM l 0 3|LREM l 0 3|LSET l 0 x", 14),
        ("LMOVE l m LEFT LEFT|LINSERT l BEFORE none y|BLPOP m 0|LMPOP 1 l LEFT COUNT 2", 4),
        ("SADD s 1 2 3 4 5 6|SADD s 1 7|SREM s 1 2 99|SPOP s 2|SPOP s|SUNIONSTORE t s", 13),
        ("HSET h a 1 b 2 c 3|HSET h a 1|HSETNX h a 1|HMSET h a 1 b 2|INCR h|HDEL h a b none", 8),
        ("ZADD z 1 a 2 b 3 c 4 d 5 e 6 f|ZADD z 1 a 9 b|ZREM z a none|ZPOPMIN z 2|ZPOPMAX z|ZINCRBY z 1 n", 12),
        ("EXPIRE c 100|EXPIRE none 100|PERSIST c|PERSIST c|GETEX c|GETDEL none|RENAME c d|GETDEL d", 4),
        (
            "SETBIT bits 1 1|SETBIT bits 1 1|BITFIELD bits SET u8 8 0|BITFIELD bits SET u8 8 0 SET u8 16 1 SET u8 24 1",
            5,
        ),
        ("XADD x1 1-1 a b|XADD x1 2-1 a b|XGROUP CREATE x1 g 0|XDEL x1 1-1 2-1 3-1", 5),
        ("PUBLISH a b|CONFIG RESETSTAT|EVAL redis.call('mset','a',1,'b',2) 0|MULTI|INCR a|INCR b|EXEC", 4),
        ("FLUSHALL|MSET a 1 b 2|FLUSHDB", 16),
    ] {
        until("a save leaves no changes", || client.ask("SAVE") == "+OK\r\n" && info(&mut client, FIELD) == 0);
        ask_all(&mut client, lines);
        until(lines, || info(&mut client, FIELD) >= total);
        seen.push(format!("{lines}: {}", info(&mut client, FIELD)));
    }
    seen
}

fn lazy_freeing(connect: Connect<'_>) -> Vec<String> {
    let mut client = connect();
    let members: Vec<String> = (0..1000).map(|member| format!("m{member}")).collect();
    let large = format!("SET a 1|UNLINK a|SADD s {}|UNLINK s", members.join(" "));
    let mut count = |(lines, total): (&str, i64)| {
        client.ask("CONFIG RESETSTAT");
        let before = info(&mut client, "lazyfreed_objects");
        ask_all(&mut client, lines);
        until("it is freed", || info(&mut client, "lazyfreed_objects") >= total);
        until("nothing is pending", || info(&mut client, "lazyfree_pending_objects") == 0);
        format!("{before}, then {}", info(&mut client, "lazyfreed_objects"))
    };
    // A follower may not have applied the flush before this scenario yet. It has once it has freed these keys.
    count((&format!("MSET {}|FLUSHALL ASYNC", members.join(" ")), 500));
    [(&large[..], 1), ("MSET a 1 b 2 c 3|FLUSHALL ASYNC", 3), ("MSET a 1 b 2|FLUSHDB ASYNC", 2)].map(count).to_vec()
}

fn client_side_caching(connect: Connect<'_>) -> Vec<String> {
    let [mut writer, mut client, mut listener] = [(); 3].map(|()| connect());
    let id = listener.ask("CLIENT ID");
    let id = id.trim_start_matches(':').trim_end();
    listener.ask("SUBSCRIBE __redis__:invalidate");
    let mut seen = Vec::new();
    for options in ["OPTIN", "OPTOUT NOLOOP", "BCAST PREFIX a"] {
        ask_all(&mut client, &format!("CLIENT TRACKING OFF|CLIENT TRACKING ON REDIRECT {id} {options}"));
        seen.push(client.ask("CLIENT TRACKINGINFO").replace(&format!(":{id}\r\n"), ":ID\r\n"));
    }
    writer.ask("MSET a1 1 b 2 a2 3");
    seen.push(read(&mut listener));
    seen
}

fn libraries(connect: Connect<'_>) -> Vec<String> {
    const VERSIONED: &str = "#!lua name=one\nlocal known = redis.REDIS_VERSION_NUM > 0\n\
        redis.register_function('known', function() return known end)";
    let mut client = connect();
    let mut seen =
        ask_all(&mut client, "FUNCTION FLUSH|CONFIG SET list-compress-depth 1|CONFIG SET list-compress-depth 0");
    let mut run = |line: &str, last: &[u8]| {
        let reply = client.call(&[words(line), vec![last.to_vec()]].concat());
        seen.push(String::from_utf8_lossy(&reply).into_owned());
    };
    for code in
        [VERSIONED, VERSIONED, &VERSIONED.replace("one", "two"), "#!js name=a\n", "#!lua\n", "#!lua name=a\nlocal b"]
    {
        run("FUNCTION LOAD", code.as_bytes());
    }
    let dump = connect().call(&words("FUNCTION DUMP"));
    let start = dump.iter().position(|byte| *byte == b'\n').expect("a header") + 1;
    run("FUNCTION RESTORE", &dump[start..dump.len() - 2]);
    for (line, last) in [("FCALL known", "0"), ("FUNCTION FLUSH sync", "a"), ("FUNCTION RESTORE a b", "c")] {
        run(line, last.as_bytes());
    }
    seen
}

fn several_stores(connect: Connect<'_>) -> Vec<String> {
    ask_all(
        &mut connect(),
        "RPUSH l 2 1|SORT l STORE a STORE b|EXISTS a|LRANGE b 0 -1|COMMAND GETKEYS SORT l STORE a STORE b",
    )
}
