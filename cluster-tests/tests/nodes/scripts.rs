//! Scripts and functions on several nodes, while these are killed, restarted and joined.

use cluster_tests::process::{Client, Cluster, Load, Value, wait_until};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);
const LIMIT: Duration = Duration::from_secs(60);

/// Moves a job from one queue to another and counts it: never one without the other.
const MOVE: &str = "local job = redis.call('RPOPLPUSH', 'waiting', 'done') \
                    if job then redis.call('HINCRBY', 'moved', job, 1) end return job";

fn eval(client: &mut Client, script: &str, rest: &[&str]) -> std::io::Result<Value> {
    let words: Vec<&[u8]> = ["EVAL", script].iter().chain(rest).map(|word| word.as_bytes()).collect();
    client.command(&words)
}

/// A worker that moves jobs, at one node after another.
struct Worker {
    stop: Arc<AtomicBool>,
    moved: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

impl Worker {
    fn start(addresses: Vec<SocketAddr>) -> Self {
        let (stop, moved) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (ended, count) = (Arc::clone(&stop), Arc::clone(&moved));
        let thread = thread::spawn(move || {
            let (mut client, mut at) = (None, 0);
            while !ended.load(Ordering::Relaxed) {
                let Some(connected) = &mut client else {
                    at += 1;
                    client = Client::connect(addresses[at % addresses.len()], TIMEOUT).ok();
                    continue;
                };
                match eval(connected, MOVE, &["0"]) {
                    Ok(Value::Error(error)) => {
                        assert!(error.starts_with("UNCERTAIN") || error.starts_with("CLUSTERDOWN"), "{error}");
                    }
                    Ok(_) => drop(count.fetch_add(1, Ordering::Relaxed)),
                    Err(_) => client = None,
                }
            }
        });
        Self { stop, moved, thread }
    }

    fn progress(&self, count: u64) {
        let until = self.moved.load(Ordering::Relaxed) + count;
        wait_until("jobs are moved", LIMIT, || match self.moved.load(Ordering::Relaxed) {
            moved if moved >= until => Ok(()),
            moved => Err(format!("{moved} of {until}")),
        });
    }

    fn finish(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("it saw nothing wrong");
    }
}

#[test]
fn a_script_takes_effect_wholly_or_not_at_all() {
    let mut cluster = Cluster::start(3, &[]);
    let mut client = cluster[0].connect().unwrap();
    for first in (0..40_000).step_by(1000) {
        let jobs: Vec<String> = (first..first + 1000).map(|job| job.to_string()).collect();
        client.words(&format!("LPUSH waiting {}", jobs.join(" "))).unwrap();
    }
    let workers = [0, 1].map(|_| Worker::start(cluster.addresses()));
    let load = Load::start(cluster.addresses(), 2);
    for node in 0..3 {
        workers.iter().for_each(|worker| worker.progress(200));
        cluster[node].kill();
        workers.iter().for_each(|worker| worker.progress(200));
        cluster[node].start_again();
        cluster.wait_ready();
    }
    load.stop().verify(cluster[1].address());
    workers.into_iter().for_each(Worker::finish);
    let mut client = cluster[2].connect().unwrap();
    let moved = client.words("HGETALL moved").unwrap().elements().len() as i64 / 2;
    let (done, waiting) =
        (client.words("LLEN done").unwrap().integer(), client.words("LLEN waiting").unwrap().integer());
    assert_eq!((done, done + waiting), (moved, 40_000));
    assert!(client.words("HVALS moved").unwrap().elements().iter().all(|count| count.text() == "1"));
}

#[test]
fn scripts_loaded_at_one_node_reach_all() {
    let mut cluster = Cluster::start(3, &[]);
    let mut client = cluster[0].connect().unwrap();
    let load: [&[u8]; 3] = [b"SCRIPT", b"LOAD", b"return redis.call('INCR', KEYS[1])"];
    let digest = client.command(&load).unwrap().text();
    let library =
        "#!lua name=shop\nredis.register_function('sell', function(keys) return redis.call('DECR', keys[1]) end)";
    assert_eq!(client.command(&[b"FUNCTION", b"LOAD", library.as_bytes()]).unwrap().text(), "shop");
    let mut count = 0;
    let mut use_both = |cluster: &Cluster, node: usize| {
        let mut client = cluster[node].connect().unwrap();
        count += 1;
        assert_eq!(client.words(&format!("EVALSHA {digest} 1 up")).unwrap().integer(), count, "node {node}");
        assert_eq!(client.words("FCALL sell 1 down").unwrap().integer(), -count, "node {node}");
    };
    (0..3).for_each(|node| use_both(&cluster, node));
    // Each node is restarted, and has lost its memory.
    for node in 0..3 {
        cluster[node].kill();
        cluster[node].start_again();
        cluster.wait_ready();
        use_both(&cluster, node);
    }
    cluster.add();
    cluster.wait_ready();
    use_both(&cluster, 3);
    let mut client = cluster[3].connect().unwrap();
    assert_eq!(client.words("SCRIPT FLUSH").unwrap().text(), "OK");
    assert_eq!(client.words("FUNCTION DELETE shop").unwrap().text(), "OK");
    for node in 0..4 {
        let mut client = cluster[node].connect().unwrap();
        let error =
            |reply: Value| if let Value::Error(error) = reply { error } else { panic!("node {node}: {reply:?}") };
        assert!(error(client.words(&format!("EVALSHA {digest} 1 up")).unwrap()).starts_with("NOSCRIPT"));
        assert_eq!(error(client.words("FCALL sell 1 down").unwrap()), "ERR Function not found");
    }
}

#[test]
fn a_script_without_end_is_stopped_and_costs_no_leadership() {
    let cluster = Cluster::start(3, &[]);
    for node in 0..3 {
        let mut client = cluster[node].connect().unwrap();
        assert_eq!(client.words("CONFIG SET busy-reply-threshold 300").unwrap().text(), "OK");
    }
    let mut client = cluster[0].connect().unwrap();

    eval(&mut client, "return redis.call('DBSIZE')", &["0"]).unwrap();
    // The script has merged the partitions, so one node serves all keys.
    let (before, _) = wait_until("every node shows who leads", LIMIT, || {
        let leaders = cluster.leaders(0).unwrap();
        if matches!(&leaders[..], [all] if all.ports.len() == 1) {
            Ok(leaders[0].ports[0])
        } else {
            Err(format!("{leaders:?}"))
        }
    });
    let address = cluster[1].address();
    let runs = thread::spawn(move || {
        let mut client = Client::connect(address, LIMIT).expect("a connection");
        eval(&mut client, "while true do end", &["0"]).expect("a reply")
    });
    let mut other = cluster[2].connect().unwrap();
    // A write that arrives before the script begins may be queued behind it, and a follower may answer a read.
    for command in ["PING", "DEL any"] {
        wait_until("others learn that it is busy", LIMIT, || match other.words(command).unwrap() {
            Value::Error(error) if error.starts_with("BUSY") => Ok(()),
            reply => Err(format!("{command}: {reply:?}")),
        });
    }
    other.words("MULTI").unwrap();
    other.words("SET any 1").unwrap();
    let refused = other.words("EXEC").unwrap();
    let is_refused = |text: &str| text.starts_with("EXECABORT Transaction discarded because of: BUSY");
    assert!(matches!(&refused, Value::Error(text) if is_refused(text)), "{refused:?}");
    assert_eq!(client.words("SCRIPT KILL").unwrap().text(), "OK");
    let Value::Error(error) = runs.join().unwrap() else { panic!("it has ended by itself") };
    assert!(error.starts_with("ERR Script killed by user"), "{error}");
    assert!(matches!(other.words("GET any").unwrap(), Value::Bulk(None)));
    assert_eq!(cluster.leaders(0).unwrap()[0].ports, [before], "the leader has changed");
    assert!(matches!(client.words("SCRIPT KILL").unwrap(), Value::Error(error) if error.starts_with("NOTBUSY")));
}

/// The script holds the lock of all keys, and cannot be killed because it has written.
#[test]
fn a_script_that_has_changed_data_and_never_ends_goes_with_its_node() {
    // A final checkpoint would wait for the script.
    let flags = ["--save", "", "--shutdown-grace", "2", "--busy-reply-threshold", "300", "--keys", "together"];
    let mut cluster = Cluster::start(3, &flags);
    let mut client = cluster[0].connect().unwrap();
    eval(&mut client, "return redis.call('SET', 'kept', 1)", &["0"]).unwrap();
    let leader = cluster.foremost_leader();
    let address = cluster[leader].address();
    let runs = thread::spawn(move || {
        let mut client = Client::connect(address, LIMIT).expect("a connection");
        eval(&mut client, "redis.call('SET', 'lost', 1) while true do end", &["0"])
    });
    let mut other = cluster[(leader + 1) % 3].connect().unwrap();
    wait_until("the script is unkillable", LIMIT, || match other.words("SCRIPT KILL").unwrap() {
        Value::Error(error) if error.starts_with("UNKILLABLE") => Ok(()),
        reply => Err(format!("{reply:?}")),
    });
    cluster[leader].stop(LIMIT);
    assert!(runs.join().unwrap().map_or(true, |reply| matches!(reply, Value::Error(_))));
    wait_until("the others go on", LIMIT, || match other.words("GET kept") {
        Ok(Value::Bulk(Some(value))) if value[..] == *b"1" => Ok(()),
        reply => Err(format!("{reply:?}")),
    });
    assert!(matches!(other.words("GET lost").unwrap(), Value::Bulk(None)));
}

#[test]
fn shutdown_nosave_ends_a_single_node_whose_script_never_ends() {
    let mut cluster = Cluster::start(1, &["--busy-reply-threshold", "300", "--save", "3600 1"]);
    let address = cluster[0].address();
    let runs = thread::spawn(move || {
        let mut client = Client::connect(address, LIMIT).expect("a connection");
        eval(&mut client, "redis.call('SET', 'lost', 1) while true do end", &["0"])
    });
    let mut other = cluster[0].connect().unwrap();
    wait_until("the script holds its node up", LIMIT, || match other.words("SCRIPT KILL").unwrap() {
        Value::Error(error) if error.starts_with("UNKILLABLE") => Ok(()),
        reply => Err(format!("{reply:?}")),
    });
    assert!(other.words("SHUTDOWN NOSAVE").is_err(), "the connection closes without a reply");
    cluster[0].wait_exit(LIMIT);
    assert!(runs.join().unwrap().map_or(true, |reply| matches!(reply, Value::Error(_))));
}

#[test]
fn scripts_read_the_time_to_the_microsecond() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster[0].connect().unwrap();
    let times = "local seen = {} for i = 1, 100 do seen[redis.call('TIME')[2] % 1000] = true end \
                 local count = 0 for _ in pairs(seen) do count = count + 1 end return count";
    let Value::Integer(count) = eval(&mut client, times, &["0"]).unwrap() else { panic!("no number") };
    assert!(count > 1, "{count}");
}

#[test]
fn scripts_may_ask_about_commands_and_the_node() {
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, &[]);
        let mut client = cluster[0].connect().unwrap();
        for command in
            ["COMMAND COUNT", "COMMAND GETKEYS MSET a b c d", "XGROUP HELP", "CLUSTER KEYSLOT a", "MEMORY PURGE"]
        {
            let words = command.replace(' ', "', '");
            let answer = eval(&mut client, &format!("return redis.call('{words}')"), &["0"]).unwrap();
            assert_eq!(answer, client.words(command).unwrap(), "{command}");
        }
        let script =
            "redis.call('SET', 'a', 1) redis.call('SET', 'b', 1, 'EX', 100) return redis.call('INFO', 'everything')";
        // The first run of a script is on a thread of its own, the second on a core.
        for _ in 0..2 {
            let info = eval(&mut client, script, &["0"]).unwrap().text();
            assert!(info.contains("\r\nredis_version:8.8") && info.contains("\r\ndb0:keys=2,expires=1,"), "{info}");
            assert!(!info.contains("\r\nused_memory:0\r\n"), "{info}");
        }
        for call in ["redis.call('LASTSAVE')", "redis.call('MEMORY', 'STATS')[2]", "redis.call('SLOWLOG', 'LEN') + 1"] {
            assert!(eval(&mut client, &format!("return {call}"), &["0"]).unwrap().integer() > 0, "{call}");
        }
        let popped =
            "redis.call('RPUSH', 'l', 7) return {redis.call('BLPOP', 'l', 0)[2] + 0, redis.call('BLPOP', 'l', 0) or 0}";
        let popped = eval(&mut client, popped, &["0"]).unwrap();
        assert_eq!(popped.elements().iter().map(Value::integer).collect::<Vec<_>>(), [7, 0], "it does not wait");
        let refused = eval(&mut client, "return redis.call('SCRIPT', 'FLUSH')", &["0"]).unwrap();
        assert!(matches!(&refused, Value::Error(error) if error.contains("not allowed from script")), "{refused:?}");
    }
}

#[test]
fn what_scripts_call_is_counted_with_its_time() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster[0].connect().unwrap();
    eval(&mut client, "for number = 1, 1000 do redis.call('RPUSH', 'list', number) end", &["0"]).unwrap();
    eval(&mut client, "return redis.pcall('RPUSH', 'list')", &["0"]).unwrap();
    let stats = client.words("INFO commandstats").unwrap().text();
    let line = stats.lines().find_map(|line| line.strip_prefix("cmdstat_rpush:calls=1000,usec=")).expect(&stats);
    let (us, rest) = line.split_once(',').unwrap();
    assert!(us.parse::<u64>().unwrap() > 0 && rest.ends_with("failed_calls=0"), "{line}");
}

/// A script that has not changed anything and turns out to be slow restarts on another thread, but not after PUBLISH.
#[test]
fn a_slow_script_publishes_once() {
    const SCRIPT: &str = "redis.call('PUBLISH', 'news', ARGV[1]) for _ = 1, tonumber(ARGV[1]) do end";
    let cluster = Cluster::start(1, &[]);
    let [mut client, mut subscriber] = [(); 2].map(|()| cluster[0].connect().unwrap());
    subscriber.words("SUBSCRIBE news").unwrap();
    for turns in ["1", "2", "5000000", "3"] {
        eval(&mut client, SCRIPT, &["0", turns]).unwrap();
        assert_eq!(subscriber.read().unwrap().elements()[2].text(), turns);
    }
}

#[test]
fn a_transaction_may_call_what_it_has_loaded() {
    const LIBRARY: &[u8] = b"#!lua name=own\nredis.register_function('one', function() return 1 end)";
    const DIGEST: &[u8] = b"7f923f79fe76194c868d7e1d0820de36700eb649";
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, &[]);
        let mut client = cluster[nodes - 1].connect().unwrap();
        client.words("MULTI").unwrap();
        client.command(&[b"FUNCTION", b"LOAD", LIBRARY]).unwrap();
        client.command(&[b"SCRIPT", b"LOAD", b"return 2"]).unwrap();
        client.words("FCALL one 0").unwrap();
        client.command(&[b"EVALSHA", DIGEST, b"0"]).unwrap();
        let replies = client.words("EXEC").unwrap();
        assert_eq!(replies.elements()[2..], [Value::Integer(1), Value::Integer(2)], "{replies:?}");
    }
}

#[test]
fn a_distributed_script_accesses_only_the_keys_that_it_reads() {
    let cluster = Cluster::start(3, &["--keys", "spread", "--notify-keyspace-events", "Em"]);
    let (mut client, mut subscriber) = (cluster[0].connect().unwrap(), cluster[1].connect().unwrap());
    subscriber.call("SUBSCRIBE __keyevent@0__:keymiss");
    let keys = ["5", "asked", "read", "written", "declared", "absent"];
    let idle = |client: &mut Client, key: &str| client.call(&format!("OBJECT IDLETIME {key}")).integer();
    let reads = "redis.call('TTL', KEYS[1]) redis.call('GET', KEYS[2]) redis.call('GET', KEYS[5])";
    let report = "return {redis.call('OBJECT', 'IDLETIME', KEYS[1]), redis.call('OBJECT', 'IDLETIME', KEYS[2])}";
    client.call("SET read 1");
    let Value::Bulk(Some(dump)) = client.call("DUMP read") else { panic!("no payload") };
    // Optimistically, under locks, and without any.
    for script in [
        format!("{reads} redis.call('INCR', KEYS[3]) redis.call('SETNX', KEYS[2], 2) return {{1000, 0}}"),
        format!("{reads} redis.call('INCR', KEYS[3]) {report}"),
        format!("#!lua flags=no-writes\n{reads} {report}"),
    ] {
        for key in &keys[1..5] {
            let restore = [b"RESTORE", key.as_bytes(), b"0", &dump, b"REPLACE", b"IDLETIME", b"2000"];
            assert_eq!(client.command(&restore).unwrap().text(), "OK");
        }
        let seen = eval(&mut client, &script, &keys).unwrap();
        assert_eq!(Vec::from_iter(seen.elements().iter().map(|it| it.integer() >= 1000)), [true, false], "{script}");
        wait_until("the read counts", LIMIT, || (idle(&mut client, "read") < 1000).then_some(()).ok_or("not yet"));
        let is_idle = ["asked", "declared", "written"].map(|key| idle(&mut client, key) >= 1000);
        assert_eq!(is_idle, [true, true, !script.contains("INCR")], "{script}");
        client.call("PUBLISH __keyevent@0__:keymiss end");
        assert_eq!([(); 2].map(|()| subscriber.read().unwrap().elements()[2].text()), ["absent", "end"]);
    }
    client.call(&(0..9000).fold("SADD large".to_owned(), |all, member| format!("{all} member{member}")));
    for command in ["SORT absent STORE read", "SINTER absent large", "ZINTER 3 absent large large"] {
        client.call(command);
        client.call("PUBLISH __keyevent@0__:keymiss end");
        assert_eq!([(); 2].map(|()| subscriber.read().unwrap().elements()[2].text()), ["absent", "end"], "{command}");
    }
}
