//! MIGRATE from a cluster: keys of all partitions go to a redis-server and to another Larder node, through any node of
//! the cluster.

use cluster_tests::process::{Client, Cluster, Node, NodeOptions, RedisServer, Value, leave_out};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const TIMEOUT: Duration = Duration::from_secs(60);
const KEYS: usize = 200;

fn connect(address: SocketAddr) -> Client {
    Client::connect(address, TIMEOUT).unwrap()
}

/// Creates keys of several types; returns each with the command that reads it and the reply to that.
fn fill(client: &mut Client) -> Vec<(String, String, Value)> {
    (0..KEYS)
        .map(|number| {
            let (make, look) = match number % 4 {
                0 => (format!("SET key:{number} {number}"), format!("GET key:{number}")),
                1 => (format!("RPUSH key:{number} a b {number}"), format!("LRANGE key:{number} 0 -1")),
                2 => (format!("HSET key:{number} f {number}"), format!("HGETALL key:{number}")),
                _ => (format!("ZADD key:{number} {number} m"), format!("ZRANGE key:{number} 0 -1 WITHSCORES")),
            };
            client.call(&make);
            let shown = client.call(&look);
            (format!("key:{number}"), look, shown)
        })
        .collect()
}

fn migrate(client: &mut Client, to: SocketAddr, options: &str, keys: &[&str]) -> Value {
    let line = format!("MIGRATE {} {} {{}} 0 20000 {options} KEYS {}", to.ip(), to.port(), keys.join(" "));
    let words: Vec<&[u8]> =
        line.split_whitespace().map(|word| if word == "{}" { &b""[..] } else { word.as_bytes() }).collect();
    client.command(&words).unwrap()
}

fn moved(cluster: &Cluster, target: SocketAddr) {
    let mut there = connect(target);
    let mut clients: Vec<Client> = cluster.addresses().into_iter().map(connect).collect();
    let filled = fill(&mut clients[0]);
    clients[1].call("PEXPIRE key:0 100000");
    for (part, keys) in filled.chunks(KEYS / 4).enumerate() {
        let names: Vec<&str> = keys.iter().map(|(name, ..)| name.as_str()).collect();
        let client = &mut clients[part % 3];
        assert_eq!(migrate(client, target, "COPY", &names).text(), "OK");
        for (_, look, shown) in keys {
            assert_eq!((&there.call(look), &client.call(look)), (shown, shown), "{look}");
        }
        // Keys that the target already has are refused and stay on both sides.
        let Value::Error(busy) = migrate(client, target, "", &names[..3]) else { panic!("it is there") };
        assert_eq!(busy, "ERR Target instance replied with error: BUSYKEY Target key name already exists.");
        assert_eq!(migrate(client, target, "REPLACE", &names).text(), "OK");
        assert_eq!(migrate(client, target, "", &names).text(), "NOKEY");
    }
    for client in &mut clients {
        assert_eq!(client.call("DBSIZE").integer(), 0);
    }
    assert!((1..=100_000).contains(&there.call("PTTL key:0").integer()));
    assert_eq!(there.call("DBSIZE").integer(), KEYS as i64);
}

#[test]
fn keys_of_a_cluster_go_to_other_servers() {
    let cluster = Cluster::start(3, &[]);
    let directory = tempfile::tempdir().unwrap();
    let mut other = Node::start("other", directory.path(), NodeOptions::default());
    other.wait_ready(TIMEOUT);
    moved(&cluster, other.address());
    match RedisServer::start(false) {
        Ok(redis) => moved(&cluster, redis.address()),
        Err(error) => leave_out(&format!("redis-server: {error}")),
    }
    // Thresholds are set on every node: replicas agree on the encoding of their values, whichever node leads.
    let mut clients: Vec<Client> = cluster.addresses().into_iter().map(connect).collect();
    for client in &mut clients {
        client.call("CONFIG SET hash-max-ziplist-entries 2 set-max-intset-entries 1 list-max-listpack-size 2");
    }
    for number in 0..30 {
        clients[number % 3].call(&format!("HSET h{number} a 1 b 2 c 3"));
        clients[number % 3].call(&format!("HSET small{number} a 1 b 2"));
        clients[number % 3].call(&format!("RPUSH l{number} a b c"));
    }
    for client in &mut clients {
        for number in 0..30 {
            let encoding =
                |client: &mut Client, key: &str| client.call(&format!("OBJECT ENCODING {key}{number}")).text();
            assert_eq!(encoding(client, "h"), "hashtable");
            assert_eq!(encoding(client, "small"), "listpack");
            assert_eq!(encoding(client, "l"), "quicklist");
        }
    }
}

const PASSWORD: &str = "sesame";
/// Keys in one MIGRATE.
const BATCH: usize = 100;
/// Allowed difference between two readings of the same wall clock, which are rounded to milliseconds or cached for a
/// moment.
const CLOCK_MS: i64 = 1000;

/// A client that has authenticated.
fn connect_with_password(address: SocketAddr) -> Client {
    let mut client = connect(address);
    client.call(&format!("AUTH {PASSWORD}"));
    client
}

/// Writes keys of its own until `stop` is set; returns the last value of each.
fn write_beside(mut client: Client, name: String, stop: Arc<AtomicBool>) -> JoinHandle<BTreeMap<String, String>> {
    std::thread::spawn(move || {
        let mut written = BTreeMap::new();
        for number in 0.. {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            let (key, value) = (format!("{name}:{}", number % 500), number.to_string());
            client.call(&format!("SET {key} {value}"));
            written.insert(key, value);
        }
        written
    })
}

/// A key that is to be moved, with the command that reads it, the expected reply, and the deadline (-1 if there is
/// none).
struct KeyToMigrate {
    name: String,
    look: String,
    shown: Value,
    deadline: i64,
}

/// Creates keys of several types, a third of them with a deadline.
fn fill_with_deadlines(client: &mut Client, part: usize, count: usize) -> Vec<KeyToMigrate> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64;
    let make = |number: usize| {
        let name = format!("moving:{part}:{number}");
        let (make, look) = match number % 5 {
            0 => (format!("SET {name} {number}"), format!("GET {name}")),
            1 => (format!("RPUSH {name} a b {number}"), format!("LRANGE {name} 0 -1")),
            2 => (format!("HSET {name} f {number}"), format!("HGETALL {name}")),
            3 => (format!("XADD {name} {}-1 f {number}", number + 1), format!("XRANGE {name} - +")),
            _ => (format!("ZADD {name} {number} m"), format!("ZRANGE {name} 0 -1 WITHSCORES")),
        };
        client.call(&make);
        let deadline = if number.is_multiple_of(3) { now + 3_600_000 + number as i64 * 1000 } else { -1 };
        if deadline > 0 {
            client.call(&format!("PEXPIREAT {name} {deadline}"));
        }
        let shown = client.call(&look);
        KeyToMigrate { name, look, shown, deadline }
    };
    (0..count).map(make).collect()
}

/// Checks a key on the target. Its deadline may be later than on the source, but by no more than the time that the
/// transfer took.
fn assert_arrived(there: &mut Client, key: &KeyToMigrate, way: Duration) {
    assert_eq!(there.call(&key.look), key.shown, "{}", key.look);
    let deadline = there.call(&format!("PEXPIRETIME {}", key.name)).integer();
    let late = deadline - key.deadline;
    let range = if key.deadline < 0 { 0..=0 } else { -CLOCK_MS..=way.as_millis() as i64 + CLOCK_MS };
    assert!(range.contains(&late), "{}: {deadline}, was {}, the way took {way:?}", key.name, key.deadline);
}

/// Moves keys in batches, first with COPY, and compares each key on both sides.
fn move_all(mut here: Client, mut there: Client, target: SocketAddr, part: usize, count: usize) {
    let mut moving = fill_with_deadlines(&mut here, part, count);
    for batch in moving.chunks_mut(BATCH) {
        let names: Vec<String> = batch.iter().map(|key| key.name.clone()).collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let options = format!("COPY AUTH {PASSWORD}");
        let begun = Instant::now();
        assert_eq!(migrate(&mut here, target, &options, &names), Value::Simple("OK".into()), "{names:?}");
        for key in &*batch {
            assert_eq!(here.call(&key.look), key.shown, "{}", key.look);
            assert_eq!(here.call(&format!("PEXPIRETIME {}", key.name)).integer(), key.deadline, "{}", key.name);
            assert_arrived(&mut there, key, begun.elapsed());
        }
        // Keys that have changed since then replace their earlier versions on the target.
        for key in batch.iter_mut().filter(|key| key.look.starts_with("GET")) {
            here.call(&format!("APPEND {} x", key.name));
            key.shown = here.call(&key.look);
        }
        let options = format!("REPLACE AUTH {PASSWORD}");
        let begun = Instant::now();
        assert_eq!(migrate(&mut here, target, &options, &names), Value::Simple("OK".into()), "{names:?}");
        let way = begun.elapsed();
        assert_eq!(here.call(&format!("EXISTS {}", names.join(" "))).integer(), 0, "{names:?}");
        batch.iter().for_each(|key| assert_arrived(&mut there, key, way));
        assert_eq!(migrate(&mut here, target, &options, &names), Value::Simple("NOKEY".into()), "{names:?}");
    }
    // Later batches did not change the keys of earlier ones.
    moving.iter().for_each(|key| assert_eq!(there.call(&key.look), key.shown, "{}", key.look));
}

fn moved_beside_writers(sources: &[SocketAddr], target: SocketAddr, count: usize) {
    const MOVERS: usize = 2;
    let stop = Arc::new(AtomicBool::new(false));
    connect_with_password(target).call("FLUSHALL");
    let source = |number: usize| connect(sources[number % sources.len()]);
    let here: Vec<_> = (0..3).map(|n| write_beside(source(n), format!("here:{n}"), Arc::clone(&stop))).collect();
    let there: Vec<_> =
        (0..2).map(|n| write_beside(connect_with_password(target), format!("there:{n}"), Arc::clone(&stop))).collect();
    let movers: Vec<_> = (0..MOVERS)
        .map(|part| {
            let clients = (source(part), connect_with_password(target));
            std::thread::spawn(move || move_all(clients.0, clients.1, target, part, count / MOVERS))
        })
        .collect();
    let moved: Vec<_> = movers.into_iter().map(JoinHandle::join).collect();
    stop.store(true, Ordering::Relaxed);
    for (writers, mut client, moved_there) in [(here, source(0), 0), (there, connect_with_password(target), count)] {
        let written: Vec<_> = writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect();
        for (key, value) in &written {
            assert_eq!(client.call(&format!("GET {key}")).text(), *value, "{key}");
        }
        if moved.iter().all(Result::is_ok) {
            assert_eq!(client.call("DBSIZE").integer() as usize, written.len() + moved_there);
        }
    }
    moved.into_iter().for_each(|mover| mover.unwrap());
}

#[test]
fn thousands_of_keys_move_beside_writers_and_each_arrives() {
    let directory = tempfile::tempdir().unwrap();
    let flags = vec!["--requirepass".to_owned(), PASSWORD.to_owned()];
    let mut target = Node::start("target", directory.path(), NodeOptions { flags, ..NodeOptions::default() });
    let mut source = Node::start("source", directory.path(), NodeOptions::default());
    target.wait_ready(TIMEOUT);
    source.wait_ready(TIMEOUT);
    // Without the password nothing is moved, and nothing is lost.
    let mut client = connect(source.address());
    client.call("SET k v");
    assert!(matches!(migrate(&mut client, target.address(), "", &["k"]), Value::Error(_)));
    assert_eq!(client.call("GETDEL k").text(), "v");
    moved_beside_writers(&[source.address()], target.address(), 4000);
    let cluster = Cluster::start(3, &[]);
    moved_beside_writers(&cluster.addresses(), target.address(), 1000);
}
