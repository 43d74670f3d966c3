//! `larder export URL --follow` from the source's side: its changes, its failures and its permissions.

mod large_values;
mod shared_target;
mod way_back;

use cluster_tests::process::{
    Client, Cluster, NO_COMPRESSION, Node, NodeOptions, RedisServer, Value, larder_binary, leave_out, wait_until,
};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::NamedTempFile;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A running `larder export` or `larder import`, which is killed when this is dropped.
pub struct Mirror {
    child: Child,
    log: NamedTempFile,
}

impl Mirror {
    /// Starts `larder ARGS --node NODE`.
    pub fn spawn(node: SocketAddr, args: &[&str]) -> Self {
        let log = NamedTempFile::new().unwrap();
        let output = || log.as_file().try_clone().unwrap();
        let mut command = Command::new(larder_binary());
        command.args(args).args(["--node", &node.to_string()]);
        Self { child: command.stdin(Stdio::null()).stdout(output()).stderr(output()).spawn().unwrap(), log }
    }

    /// Starts `larder export redis://TARGET --follow --json FLAGS`.
    pub fn begin(node: SocketAddr, target: impl Display, flags: &[&str]) -> Self {
        Self::spawn(node, &[&["export", &format!("redis://{target}"), "--follow", "--json"], flags].concat())
    }

    /// Like [`Mirror::begin`], and waits until it is in step.
    pub fn start(node: SocketAddr, target: impl Display, flags: &[&str]) -> Self {
        let mut mirror = Self::begin(node, target, flags);
        mirror.wait_for(r#""in_step":true"#);
        mirror
    }

    /// All that it has printed, on both outputs.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.log.path()).unwrap()).into_owned()
    }

    /// Waits until it has printed `text`.
    pub fn wait_for(&mut self, text: &str) {
        self.wait_log(text, |log| log.contains(text).then_some(()));
    }

    /// Waits for its next JSON line of progress.
    pub fn next_report(&mut self) -> serde_json::Value {
        let start = self.log().len();
        self.wait_log("a report", |log| {
            log[start..].lines().filter(|line| line.contains("lag_ms")).find_map(|line| line.parse().ok())
        })
    }

    /// The number of its scans, once it has done all that earlier writes ask for.
    fn scans(&mut self) -> u64 {
        let start = Instant::now();
        let (scans, _) = wait_until("the mirror catches up", TIMEOUT, || {
            let (waited, report) = (start.elapsed(), self.next_report());
            let has_caught_up = report["lag_ms"].as_u64().is_some_and(|ms| Duration::from_millis(ms) < waited);
            report["scans"].as_u64().filter(|_| has_caught_up).ok_or(report)
        });
        scans
    }

    fn wait_log<T>(&mut self, what: &str, find: impl Fn(&str) -> Option<T>) -> T {
        let (found, _) = wait_until(what, TIMEOUT, || {
            let ended = self.child.try_wait().unwrap();
            let found = find(&self.log());
            assert!(found.is_some() || ended.is_none(), "{what}: the mirror has ended with {ended:?}");
            found.ok_or("not printed")
        });
        found
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Waits until it ends. Returns its exit code and its output.
    pub fn wait_exit(mut self) -> (Option<i32>, String) {
        let (status, _) = wait_until("the mirror ends", TIMEOUT, || self.child.try_wait().unwrap().ok_or("it runs"));
        (status.code(), self.log())
    }

    /// Presses Ctrl-C, and then does as [`Mirror::wait_exit`].
    pub fn finish(self) -> (Option<i32>, String) {
        self.signal(Signal::INT);
        self.wait_exit()
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("--- the mirror\n{}", self.log());
        }
    }
}

const MARKER: &str = "{larder:mirror}:source";
const LEASE: &str = "{larder:mirror}:lease";

fn lone_node(directory: &Path) -> Node {
    let mut node = Node::start("lone", directory, NodeOptions::default());
    node.wait_ready(TIMEOUT);
    node
}

/// Runs commands that are separated by `; `, and returns the last reply.
#[track_caller]
fn run(address: SocketAddr, commands: &str) -> Value {
    let mut client = Client::connect(address, TIMEOUT).unwrap();
    let mut reply = Value::Bulk(None);
    for command in commands.split("; ") {
        reply = client.words(command).unwrap();
        assert!(!matches!(reply, Value::Error(_)), "{command}: {reply:?}");
    }
    reply
}

fn wait_reply(address: SocketAddr, commands: &str, expected: &Value) {
    wait_until(commands, TIMEOUT, || {
        let reply = run(address, commands);
        (reply == *expected).then_some(()).ok_or(format!("{reply:?}"))
    });
}

/// A key's value and expiry time, read with ordinary commands.
fn describe(client: &mut Client, key: &str) -> String {
    let mut ask = |command: &str| client.words(&command.replace('#', key)).unwrap();
    let sorted = |reply: Value, width| {
        let mut members: Vec<_> = reply.elements().chunks(width).map(|member| format!("{member:?}")).collect();
        members.sort();
        members.concat()
    };
    let value = match ask("TYPE #").text().as_str() {
        "hash" => sorted(ask("HGETALL #"), 2),
        "set" => sorted(ask("SMEMBERS #"), 1),
        "list" => format!("{:?}", ask("LRANGE # 0 -1")),
        "zset" => format!("{:?}", ask("ZRANGE # 0 -1 WITHSCORES")),
        "stream" => {
            let groups = ask("XINFO GROUPS #");
            // The name, the numbers of consumers and pending entries, and the last delivered id.
            let groups: Vec<_> = groups.elements().iter().map(|group| &group.elements()[..8]).collect();
            format!("{:?} {groups:?} {:?}", ask("XRANGE # - +"), ask("XPENDING # g").elements())
        }
        _ => format!("{:?}", ask("GET #")),
    };
    format!("{value} until {}", ask("PEXPIRETIME #").integer())
}

/// The keys of the first three databases, as `DATABASE/NAME`, without those of the mirror.
fn content(address: SocketAddr) -> BTreeMap<String, String> {
    let mut client = Client::connect(address, TIMEOUT).unwrap();
    let mut found = BTreeMap::new();
    for database in 0..3 {
        client.words(&format!("SELECT {database}")).unwrap();
        for key in client.words("KEYS *").unwrap().elements().iter().map(Value::text) {
            if !key.contains("larder:mirror") {
                found.insert(format!("{database}/{key}"), describe(&mut client, &key));
            }
        }
    }
    found
}

fn wait_equal(what: &str, source: SocketAddr, target: SocketAddr) {
    wait_until(what, TIMEOUT, || {
        let (source, target) = (content(source), content(target));
        let different = source.keys().chain(target.keys()).find(|key| source.get(*key) != target.get(*key));
        different.map_or(Ok(()), |key| Err(format!("{key} is {:?}, not {:?}", target.get(key), source.get(key))))
    });
}

/// Makes one change at a time, so that no later one can make up for one that the feed misses.
fn assert_each_arrives(changes: &[&str], source: SocketAddr, target: SocketAddr) {
    for change in changes {
        let before = content(source);
        run(source, change);
        assert_ne!(content(source), before, "{change} has no effect");
        wait_equal(change, source, target);
    }
}

#[track_caller]
fn assert_ends((code, said): (Option<i32>, String), expected: i32, text: &str) {
    assert!(code == Some(expected) && said.contains(text), "{code:?}: {said}");
}

/// Writes keys in all partitions.
fn write_keys(address: SocketAddr, prefix: &str) {
    run(address, &(0..40).map(|number| format!("SET {prefix}:{number} x")).collect::<Vec<_>>().join("; "));
}

const KEY_CHANGES: &[&str] = &[
    "SET a 1",
    "INCR a",
    "SETBIT a 20 1",
    "EXPIRE a 5000",
    "GETEX a EX 6000",
    "PERSIST a",
    "RENAME a b",
    "COPY b c DB 1",
    "MOVE b 2",
    "MSET a 1 b 2 c 3 d 4",
    "UNLINK c d",
    "MULTI; INCR a; INCR b; EXEC",
    "EVAL redis.call('SET','undeclared',redis.call('INCR',KEYS[1])) 1 a",
    "EVAL redis.call('SET',KEYS[1],redis.call('TIME')[1]) 1 a",
    "RPUSH list 3 1 2",
    "LSET list 0 4",
    "BLMOVE list other LEFT LEFT 0",
    "SORT list STORE other",
    "LPOP list 2",
    "HSET hash f 1 g 2",
    "HDEL hash f",
    "SADD set x y z",
    "SPOP set",
    "ZADD zset 1 x 2.5 y",
    "ZUNIONSTORE other 2 zset set",
    "XADD stream 1 f v; XADD stream 2 f v; XADD stream 3 f v",
    "XGROUP CREATE stream g 0",
    "XREADGROUP GROUP g first COUNT 1 STREAMS stream >",
    "XREADGROUP GROUP g first COUNT 1 STREAMS stream >",
    "XREADGROUP GROUP g first NOACK STREAMS stream >",
    "XGROUP CREATECONSUMER stream g second",
    "XCLAIM stream g second 0 1",
    "XAUTOCLAIM stream g second 0 0",
    "XACK stream g 1",
    "XGROUP SETID stream g 1",
    "XGROUP DELCONSUMER stream g second",
    "XGROUP DESTROY stream g",
    "XDEL stream 3",
    "CACHE.SET page:1 x; SET page:2 x",
    "CACHE.INVALIDATE KEYS 1 page:1",
];

const BULK_CHANGES: &[&str] =
    &["CACHE.INVALIDATE PREFIX page:", "SWAPDB 0 1", "FLUSHDB", "SELECT 2; FLUSHDB ASYNC", "FLUSHALL"];

#[test]
fn every_kind_of_change_reaches_redis_in_both_modes_and_after_a_leader_is_killed() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let mut cluster = Cluster::start(3, &["--keys", "spread"]);
    let (source, target) = (cluster[0].address(), redis.address());
    let mut mirror = Mirror::start(source, target, &[]);
    for mode in ["together", "spread"] {
        assert_each_arrives(KEY_CHANGES, source, target);
        assert_each_arrives(BULK_CHANGES, source, target);
        // The mirror learns of these writes only after their keys have changed partitions.
        mirror.signal(Signal::STOP);
        write_keys(source, "before");
        assert_ends(Mirror::spawn(source, &["keys", mode]).wait_exit(), 0, "");
        write_keys(source, "after");
        mirror.signal(Signal::CONT);
        wait_equal(mode, source, target);
        assert_each_arrives(&["FLUSHALL"], source, target);
    }

    // The node that is killed leads partitions, and is the one that the mirror was given.
    cluster.wait_balanced();
    let scans = mirror.scans();
    mirror.signal(Signal::STOP);
    write_keys(source, "before");
    cluster[0].kill();
    mirror.signal(Signal::CONT);
    let survivor = cluster[1].address();
    wait_until("all partitions have leaders again", TIMEOUT, || {
        let status = run(survivor, "LARDER STATUS").text();
        if status.starts_with("degraded: 2 of 3 nodes up") { Ok(()) } else { Err(status) }
    });
    write_keys(survivor, "after");
    wait_equal("the failover", survivor, target);
    assert_eq!(mirror.scans(), scans);
    assert_ends(mirror.finish(), 0, "caught_up");
    assert_eq!(run(target, &format!("EXISTS {MARKER} {LEASE}")), Value::Integer(0));
}

fn assert_functions_arrive(source: SocketAddr, target: SocketAddr) {
    let wait = || wait_reply(target, "FUNCTION LIST WITHCODE", &run(source, "FUNCTION LIST WITHCODE"));
    let mut client = Client::connect(source, TIMEOUT).unwrap();
    for command in ["INCR", "DECR"] {
        let code =
            format!("#!lua name=lib\nredis.register_function('f', function(k) redis.call('{command}', k[1]) end)");
        assert_eq!(client.command(&[b"FUNCTION", b"LOAD", b"REPLACE", code.as_bytes()]).unwrap().text(), "lib");
        wait();
    }
    assert_each_arrives(&["FCALL f 1 called"], source, target);
    run(source, "FUNCTION DELETE lib");
    wait();
}

#[test]
fn a_standby_follows_a_single_node_until_it_is_promoted() {
    let (cluster, directory) = (Cluster::start(1, &[]), tempfile::tempdir().unwrap());
    let standby = lone_node(directory.path());
    let (source, target) = (cluster[0].address(), standby.address());
    assert_ends(Mirror::begin(source, source, &["--replace"]).wait_exit(), 1, "same");
    assert_eq!(run(source, "DBSIZE"), Value::Integer(0));

    let mut mirror = Mirror::start(source, target, &[]);
    let scans = mirror.next_report()["scans"].as_u64().unwrap();
    assert_each_arrives(KEY_CHANGES, source, target);
    for change in ["HEXPIRE hash 5000 FIELDS 1 g", "HGETEX hash EX 6000 FIELDS 1 g", "HPERSIST hash FIELDS 1 g"] {
        let query = "HPEXPIRETIME hash FIELDS 1 g";
        wait_reply(target, query, &run(source, &format!("{change}; {query}")));
    }
    run(source, "CACHE.SET a secret TAGS 1 tag; PEXPIRE b 1; HPEXPIRE hash 1 FIELDS 1 g");
    wait_reply(target, "EXISTS a b hash", &Value::Integer(0));
    assert_each_arrives(&["SET a untagged"], source, target);
    assert_eq!(mirror.scans(), scans);
    assert_each_arrives(BULK_CHANGES, source, target);
    assert_functions_arrive(source, target);

    assert_ends(Mirror::begin(target, source, &["--replace"]).wait_exit(), 1, "mirror");
    assert_eq!(run(source, &format!("EXISTS {MARKER} {LEASE}")), Value::Integer(0));

    assert_ends(Mirror::spawn(target, &["status"]).wait_exit(), 0, "standby of");
    assert_ends(Mirror::spawn(target, &["promote"]).wait_exit(), 0, "is the primary now");
    assert_ends(Mirror::spawn(target, &["promote"]).wait_exit(), 1, "promoted already");
    run(target, "SET owner standby");
    run(source, "SET owner source");
    assert_ends(mirror.wait_exit(), 1, "");
    assert_ends(Mirror::begin(source, target, &[]).wait_exit(), 1, "--replace");
    assert_eq!(run(target, "GET owner").text(), "standby");
}

#[test]
fn evicted_keys_are_deleted_at_the_target() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[NO_COMPRESSION, "--maxmemory-policy", "allkeys-lru"]);
    let (source, target) = (cluster[0].address(), redis.address());
    (0..200).for_each(|number| drop(run(source, &format!("SETRANGE page:{number} 100000 x"))));
    let _mirror = Mirror::start(source, target, &[]);
    let pages = |address| run(address, "KEYS page:*").elements().iter().map(Value::text).collect::<BTreeSet<_>>();
    assert_eq!(pages(target).len(), 200);
    run(source, "CONFIG SET maxmemory 16mb");
    wait_until("both have lost the same keys", TIMEOUT, || {
        let left = pages(source);
        (left.len() < 200 && left == pages(target)).then_some(()).ok_or(left.len())
    });
}

#[test]
fn a_prefix_and_a_database_limit_what_is_written_and_deleted() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (source, target) = (cluster[0].address(), redis.address());
    let wait_keys = |expected: &[&str]| {
        wait_until("the target's keys", TIMEOUT, || {
            let keys: Vec<_> = content(target).into_keys().collect();
            (keys == expected).then_some(()).ok_or(keys.join(" "))
        });
    };
    run(target, "SET a?own 1; SELECT 1; MSET a?extra 1 all-own 1");
    run(source, "SET a?0 1; SELECT 1; MSET a?1 1 ab 1");
    assert_ends(Mirror::begin(source, format!("{target}/5"), &["--replace"]).wait_exit(), 2, "--database 5");
    let mirror = Mirror::start(source, target, &["--prefix", "a?", "--database", "1", "--replace"]);
    run(source, "SET a?0 2; SELECT 1; MSET a?2 1 ac 1");
    wait_keys(&["0/a?own", "1/a?1", "1/a?2", "1/all-own"]);
    run(source, "SWAPDB 0 1");
    wait_keys(&["0/a?own", "1/a?0", "1/all-own"]);
    run(source, "FLUSHALL");
    assert_ends(mirror.finish(), 0, "caught_up");
    wait_keys(&["0/a?own", "1/all-own"]);
}

#[test]
fn a_mirror_resumes_after_its_own_end_but_not_after_a_loss_at_the_source() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let directory = tempfile::tempdir().unwrap();
    let mut node = lone_node(directory.path());
    let (source, target) = (node.address(), redis.address());
    write_keys(source, "key");
    let mut mirror = Mirror::start(source, target, &[]);
    for (number, (signal, code)) in [(Signal::TERM, Some(143)), (Signal::KILL, None)].into_iter().enumerate() {
        mirror.signal(signal);
        assert_eq!(mirror.wait_exit().0, code);
        run(source, &format!("DEL key:{number}; APPEND key:9 x; SET new:{number} x"));
        mirror = Mirror::start(source, target, &[]);
        assert_eq!(content(target), content(source));
    }
    node.stop(TIMEOUT);
    node.start_again();
    node.wait_ready(TIMEOUT);
    assert_each_arrives(&["SET restarted cleanly", "SAVE; SET unsaved x; APPEND key:9 x"], source, target);

    let newest = content(target);
    node.kill();
    node.start_again();
    node.wait_ready(TIMEOUT);
    assert_eq!(run(source, "SET later x; EXISTS unsaved"), Value::Integer(0));
    assert_ends(mirror.wait_exit(), 1, "--accept-loss");
    run(source, "LARDER ACKNOWLEDGE");
    for flags in [&[][..], &["--replace"]] {
        assert_ends(Mirror::begin(source, target, flags).wait_exit(), 1, "--accept-loss");
    }
    assert_eq!(content(target), newest);
    assert_ends(Mirror::start(source, target, &["--accept-loss"]).finish(), 0, "caught_up");
    assert_eq!(content(target), content(source));
}

#[test]
fn the_change_feed_needs_the_permission_to_read_all_keys() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (source, target) = (cluster[0].address(), redis.address());
    let login = ["--user", "mirror", "--password", "secret"];
    run(source, "SET private x");
    for rules in ["+@all ~public:*", "+@all %W~*", "+@all -larder ~*"] {
        run(source, &format!("ACL SETUSER mirror reset on >secret {rules}"));
        let mut client = cluster[0].connect().unwrap();
        assert_eq!(client.words("AUTH mirror secret").unwrap().text(), "OK");
        for command in ["LARDER CHANGES POLL 0", "LARDER CHANGES READ 0 private"] {
            let reply = client.words(command).unwrap();
            assert!(matches!(&reply, Value::Error(error) if error.starts_with("NOPERM")), "{rules}: {reply:?}");
        }
        assert_ends(Mirror::begin(source, target, &login).wait_exit(), 1, "permission");
        assert_eq!(run(target, "DBSIZE"), Value::Integer(0));
    }
    // The rules that the manual gives.
    let rules = "%R~* +@read +@connection +info +time +function|list \
        +larder|status +larder|changes +larder|mirror +larder|indexes";
    run(source, &format!("ACL SETUSER mirror reset on >secret {rules}"));
    assert_ends(Mirror::start(source, target, &login).finish(), 0, "caught_up");
    assert_eq!(run(target, "GET private").text(), "x");
}

#[test]
fn a_delete_passes_the_writes_that_wait_for_a_full_target() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let directory = tempfile::tempdir().unwrap();
    let node = lone_node(directory.path());
    let (source, target) = (node.address(), redis.address());
    run(source, "SET {k}old v");
    let mut mirror = Mirror::start(source, target, &[]);
    run(target, "CONFIG SET maxmemory 1");
    // Together they exceed one read.
    run(source, &Vec::from_iter((0..600).map(|at| format!("SETRANGE {{k}}{at} 10000 x"))).join("; "));
    mirror.wait_for("OOM");
    run(source, "DEL {k}old");
    wait_reply(target, "EXISTS {k}old", &Value::Integer(0));
    run(target, "CONFIG SET maxmemory 0");
    assert_ends(mirror.finish(), 0, "caught_up");
}
