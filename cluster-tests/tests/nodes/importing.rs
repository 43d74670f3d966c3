//! `larder import --follow`: a running redis-server is taken over while its clients write. The submodules have the
//! other sources, and what becomes of TTLs.

mod completeness;
mod files;
mod first_start;
mod indexes;
mod modules;
mod read_only;
mod topologies;
mod ttls;
mod without_psync;

use cluster_tests::process::{Client, Cluster, RedisServer, Value, encode, larder_binary, leave_out, wait_until};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{BufRead, BufReader, Lines, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::process::{Child, ChildStderr, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);

/// What one client writes: commands whose effect depends on all that came before.
fn write(client: &mut Client, number: u64) {
    let place = number % 50;
    let commands = [
        format!("INCRBY counter:{place} {number}"),
        format!("RPUSH list:{place} {number}"),
        format!("HINCRBYFLOAT hash:{place} f{} 0.5", number % 7),
        format!("SET brief:{number} x PX 20"),
        format!("XADD stream:{place} * n {number}"),
        "EVAL redis.call('lpush',KEYS[1],ARGV[1]);return{redis.call('spop','bag')} 1 from-a-script x".into(),
        format!("SADD bag {place} {number}"),
        format!("ZADD scores:{place} 0.{number} {number}"),
        "MULTI".into(),
        format!("RENAME list:{place} list:moved"),
        format!("RENAMENX list:moved list:{place}"),
        "EXEC".into(),
        format!("SELECT {}", number % 3),
    ];
    for command in commands {
        client.words(&command).unwrap();
    }
}

/// Everything that a server has, in words.
fn content(address: SocketAddr) -> BTreeSet<String> {
    let mut client = Client::connect(address, TIMEOUT).unwrap();
    let mut found = BTreeSet::new();
    for database in 0..3 {
        client.words(&format!("SELECT {database}")).unwrap();
        for key in client.words("KEYS *").unwrap().elements() {
            let key = key.text();
            let look = match client.words(&format!("TYPE {key}")).unwrap().text().as_str() {
                "string" => format!("GET {key}"),
                "list" => format!("LRANGE {key} 0 -1"),
                "hash" => format!("HGETALL {key}"),
                "set" => format!("SMEMBERS {key}"),
                "zset" => format!("ZRANGE {key} 0 -1"),
                "stream" => format!("XRANGE {key} - +"),
                // It has expired since.
                _ => continue,
            };
            let mut values: Vec<String> =
                client.words(&look).unwrap().elements().iter().map(|value| format!("{value:?}")).collect();
            if look.starts_with("SMEMBERS") || look.starts_with("HGETALL") {
                values.sort();
            }
            let plain = client.words(&look).unwrap();
            let text = if values.is_empty() { format!("{plain:?}") } else { values.join(" ") };
            found.insert(format!("{database} {look} {text}"));
        }
    }
    found
}

fn follow(source: SocketAddr, node: SocketAddr, flags: &[&str]) -> Child {
    let mut command = Command::new(larder_binary());
    command.args(["import", "--follow", &format!("redis://{source}"), "--node", &node.to_string()]).args(flags);
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// A `larder import --follow` that has caught up.
struct ImportProcess {
    child: Child,
    told: Lines<BufReader<ChildStderr>>,
}

impl ImportProcess {
    fn start(source: SocketAddr, node: SocketAddr, flags: &[&str]) -> Self {
        Self::start_as("in step", source, node, flags)
    }

    /// Checks the `state` that it reports when it has first caught up.
    fn start_as(state: &str, source: SocketAddr, node: SocketAddr, flags: &[&str]) -> Self {
        let mut child = follow(source, node, flags);
        let told = BufReader::new(child.stderr.take().unwrap()).lines();
        let mut following = Self { child, told };
        let said = following.wait_for("Ctrl-C when");
        assert!(said.contains(state) && said.contains("in step") == (state == "in step"), "{said}");
        following
    }

    /// Returns what it has said, up to the line with `text`.
    fn wait_for(&mut self, text: &str) -> String {
        let mut lines = Vec::new();
        let mut told = self.told.by_ref().map(Result::unwrap).inspect(|line| lines.push(line.clone()));
        assert!(told.any(|line| line.contains(text)), "it has ended: {lines:?}");
        lines.join("\n")
    }

    fn signal(&self, signal: &str) {
        assert!(Command::new("kill").args([signal, &self.child.id().to_string()]).status().unwrap().success());
    }

    /// Presses Ctrl-C. Returns the exit code and the complaints.
    fn switch_over(mut self) -> (Option<i32>, String) {
        self.signal("-INT");
        let complaints = self.told.by_ref().map(Result::unwrap).collect::<Vec<_>>().join("\n");
        (self.child.wait().unwrap().code(), complaints)
    }
}

impl Drop for ImportProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs the program against a node. Returns its exit code and all that it said.
fn larder(node: SocketAddr, args: &[&str]) -> (Option<i32>, String) {
    let output = Command::new(larder_binary()).args(args).args(["--node", &node.to_string()]).output().unwrap();
    (output.status.code(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

fn import(source: impl Display, node: SocketAddr, flags: &[&str]) -> (Option<i32>, String) {
    larder(node, &[&["import", &source.to_string()], flags].concat())
}

#[track_caller]
fn assert_ends((code, said): (Option<i32>, String), expected: i32, text: &str) {
    assert!(code == Some(expected) && said.contains(text), "{code:?}: {said}");
}

fn number(client: &mut Client, command: &str) -> i64 {
    match client.words(command).unwrap() {
        Value::Integer(number) => number,
        Value::Array(Some(numbers)) => numbers[0].integer(),
        other => panic!("{command}: {other:?}"),
    }
}

fn wait_for_number(client: &mut Client, command: &str, expected: i64) {
    wait_until(command, TIMEOUT, || {
        Some(number(client, command)).filter(|found| *found != expected).map_or(Ok(()), Err)
    });
}

fn wait_for_text(client: &mut Client, command: &str, expected: &str) {
    wait_until(command, TIMEOUT, || Some(client.say(command)).filter(|it| !it.contains(expected)).map_or(Ok(()), Err));
}

/// Commands as clients send them, and as an AOF has them.
fn encoded(writes: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    writes.iter().for_each(|write| encode(&write.split(' ').map(str::as_bytes).collect::<Vec<_>>(), &mut bytes));
    bytes
}

/// An RDB file of Redis 8.10 without a checksum.
fn rdb(records: &[u8]) -> Vec<u8> {
    [b"REDIS0015", records, b"\xff", &[0; 8]].concat()
}

#[test]
fn a_redis_server_is_followed_until_its_clients_have_gone() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let mut cluster = Cluster::start(3, &[]);
    let (source, node) = (redis.address(), cluster.addresses()[1]);
    let (written, is_over) = (AtomicU64::new(0), AtomicBool::new(false));
    let mut first = redis.connect().unwrap();
    (0..500).for_each(|number| write(&mut first, number));
    let (status, said, complaints) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut client = redis.connect().unwrap();
            let mut number = 500;
            while !is_over.load(Ordering::Relaxed) {
                write(&mut client, number);
                number += 1;
                written.store(number, Ordering::Relaxed);
                // At the follower's pace, which is slow where other tests run beside this one.
                if number % 5 == 0 {
                    client.words("WAIT 1 1000").unwrap();
                }
            }
        });
        let mut child = follow(source, node, &[]);
        let mut told = BufReader::new(child.stderr.take().unwrap());
        let mut line = String::new();
        while !line.contains("in step") {
            line.clear();
            assert!(told.read_line(&mut line).unwrap() > 0, "it has ended");
        }
        // The link is lost twice, and goes on where it was.
        for _ in 0..2 {
            assert_eq!(first.words("CLIENT KILL TYPE replica").unwrap().integer(), 1);
            let before = written.load(Ordering::Relaxed);
            wait_until("it follows again", TIMEOUT, || {
                let info = first.words("INFO replication").unwrap().text();
                let goes_on = written.load(Ordering::Relaxed) > before && info.contains("state=online");
                if goes_on { Ok(()) } else { Err(info) }
            });
        }
        // The node that gets the writes restarts, and others take them meanwhile.
        cluster[1].stop(TIMEOUT);
        cluster[1].start_again();
        cluster.wait_ready();
        is_over.store(true, Ordering::Relaxed);
        writer.join().unwrap();
        Command::new("kill").args(["-INT", &child.id().to_string()]).status().unwrap();
        let (mut said, mut complaints) = (String::new(), String::new());
        told.read_to_string(&mut complaints).unwrap();
        child.stdout.take().unwrap().read_to_string(&mut said).unwrap();
        (child.wait().unwrap(), said, complaints)
    });
    assert!(status.success(), "{said}{complaints}");
    assert!(said.contains("values compared: "), "{said}");
    assert!(redis.connect().unwrap().words("INFO stats").unwrap().text().contains("sync_full:1"), "the link goes on");
    let expected = content(source);
    assert!(expected.len() > 200);
    assert_eq!(content(node), expected);
    // Keys that are there already are not deleted without being asked for.
    let refused = follow(source, node, &[]).wait_with_output().unwrap();
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("--replace"));
}

#[test]
fn a_switch_over_fails_if_functions_differ() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let library = b"#!lua name=one\nredis.register_function('one', function() return 1 end)";
    // Before Redis 7 there are no functions.
    if redis.connect().unwrap().command(&[b"FUNCTION", b"LOAD", library]).unwrap().text() != "one" {
        return leave_out("redis-server 7");
    }
    let following = ImportProcess::start(redis.address(), cluster[0].address(), &[]);
    let mut here = cluster[0].connect().unwrap();
    assert_eq!((here.say("LARDER FOLLOWER WRITE"), here.say("FUNCTION DELETE one")), ("OK".into(), "OK".into()));
    assert_ends(following.switch_over(), 1, "function libraries that are missing here or differ: 1");
}

#[test]
fn a_cluster_without_flushall_is_emptied_for_a_full_sync() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &["--rename-command", "FLUSHALL", ""]);
    let (mut here, source) = (cluster[0].connect().unwrap(), redis.address());
    redis.connect().unwrap().words("SET new 7").unwrap();
    for command in
        ["SELECT 3", "SET old 1", "SELECT 0", "SET old 1", &format!("REPLICAOF {} {}", source.ip(), source.port())]
    {
        assert_eq!(here.words(command).unwrap().text(), "OK");
    }
    wait_for_number(&mut here, "EXISTS new", 1);
    assert_eq!(number(&mut here, "DBSIZE"), 1);
    here.words("SELECT 3").unwrap();
    assert_eq!(number(&mut here, "DBSIZE"), 0);
}

#[test]
fn a_cluster_is_made_a_replica_as_redis_is() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(2, &["--requirepass", "secret"]);
    let mut nodes: Vec<Client> =
        cluster.addresses().into_iter().map(|address| Client::connect(address, TIMEOUT).unwrap()).collect();
    let mut ask = |node: usize, command: &str| nodes[node].words(command).unwrap().text();
    let mut there = redis.connect().unwrap();
    assert_eq!((ask(0, "AUTH secret"), ask(1, "AUTH secret")), ("OK".into(), "OK".into()));
    assert_eq!(ask(0, "SET old value"), "OK");
    (0..100).for_each(|number| write(&mut there, number));
    there.words("CONFIG SET requirepass other").unwrap();
    let source = redis.address();
    assert_eq!(ask(0, "CONFIG SET masterauth other"), "OK");
    let follow = format!("REPLICAOF {} {}", source.ip(), source.port());
    assert_eq!(ask(0, &follow), "OK");
    assert_eq!(ask(0, &follow), "OK Already connected to specified master");
    wait_until("it is connected", TIMEOUT, || {
        let info = ask(0, "INFO replication");
        if info.contains("master_link_status:up") { Ok(()) } else { Err(info) }
    });
    there.words("SET new value").unwrap();
    wait_until("the write has come", TIMEOUT, || match ask(1, "GET new").as_str() {
        "value" => Ok(()),
        other => Err(other.to_string()),
    });
    assert_eq!(ask(1, "GET old"), "", "what was there before has gone");
    // Any node ends it.
    assert!(ask(0, "INFO replication").contains("role:slave"));
    assert_eq!(ask(1, "REPLICAOF NO ONE"), "OK");
    assert!(ask(0, "INFO replication").contains("role:master"));
    there.words("SET new other").unwrap();
    assert_eq!(ask(1, "SET mine 1"), "OK");
    assert_eq!(ask(0, "GET new"), "value");
}

/// A server that sends a file with these records to each replica, and then these writes.
fn source_with(records: &[u8], writes: &[&str]) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (file, writes) = (rdb(records), encoded(writes));
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let (file, writes) = (file.clone(), writes.clone());
            std::thread::spawn(move || {
                let mut out = stream.try_clone().unwrap();
                for line in BufReader::new(stream).lines().map_while(Result::ok) {
                    // One reply for each command; acknowledgements get none.
                    let answer = match line.as_str() {
                        "PSYNC" => {
                            let head = format!("+FULLRESYNC {} 0\r\n${}\r\n", "a".repeat(40), file.len());
                            [head.as_bytes(), &file, &writes].concat()
                        }
                        "psync2" | "PING" => b"+OK\r\n".to_vec(),
                        "INFO" => b"$11\r\nrole:master\r\n".to_vec(),
                        "ACL" => b"*0\r\n".to_vec(),
                        "FT._LIST" => b"-NOPERM\r\n".to_vec(),
                        "PUBSUB" | "CLUSTER" | "CLIENT" | "LARDER" => b"-ERR unknown command\r\n".to_vec(),
                        "EXISTS" => b":0\r\n".to_vec(),
                        _ => continue,
                    };
                    if out.write_all(&answer).is_err() {
                        return;
                    }
                }
            });
        }
    });
    address
}

/// A newer server has commands that the cluster lacks. No other write may be lost with them, and the failure must be
/// reported.
#[test]
fn unsupported_commands_are_reported_and_lose_nothing_else() {
    let cluster = Cluster::start(1, &[]);
    let array = b"\x1c\x05array\x01\0\0\x03\x01x";
    let source = source_with(array, &["SELECT 0", "MULTI", "SET a 1", "ARSET array 0 x", "SET b 2", "EXEC", "SET c 3"]);
    let mut client = cluster[0].connect().unwrap();
    client.words(&format!("REPLICAOF {} {}", source.ip(), source.port())).unwrap();
    wait_until("all is repeated", TIMEOUT, || match client.words("MGET a b c").unwrap().elements() {
        [a, b, c] if [a, b, c].map(Value::text) == ["1", "2", "3"] => Ok(()),
        others => Err(format!("{others:?}")),
    });
    let (info, _) = wait_until("the write is counted", TIMEOUT, || {
        let info = client.words("INFO replication").unwrap().text();
        if info.contains("could not be applied") { Ok(info) } else { Err(info) }
    });
    assert!(info.contains("master_last_error:writes that could not be applied: 1, the last one ARSET array"), "{info}");
    assert!(info.contains("functions that could not be copied: 1") && info.contains("master_link_status:up"), "{info}");
}
