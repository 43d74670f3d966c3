//! A command takes effect and is answered, or does neither; and other clients see it whole and in its place.

use cluster_tests::process::{Client, Cluster, NO_COMPRESSION, Value, wait_until};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const MIB: usize = 1 << 20;
const OTHER_KEYS: [&str; 4] = ["a", "b", "c", "d"];

fn connect(cluster: &Cluster, node: usize) -> Client {
    Client::connect(cluster[node].address(), LIMIT).unwrap()
}

fn send(client: &mut Client, lines: &[&str]) {
    lines.iter().for_each(|line| client.queue(&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()));
    client.flush().unwrap();
}

fn pipeline(client: &mut Client, lines: &[&str]) -> Vec<Value> {
    send(client, lines);
    lines.iter().map(|_| client.read().unwrap()).collect()
}

#[track_caller]
fn assert_error(reply: &Value, part: &str) {
    assert!(matches!(reply, Value::Error(text) if text.contains(part)), "{part}: {:.200}", format!("{reply:?}"));
}

/// Stops the nodes without a checkpoint, so that they come back with what their logs hold.
fn crash_all(cluster: &mut Cluster) {
    let nodes: Vec<usize> = (0..cluster.len()).collect();
    nodes.iter().for_each(|node| cluster[*node].kill());
    crate::counting::start_all(cluster, &nodes);
}

/// A limit of 40 MiB for a request, and of 16 MiB for Lua, on nodes with room for more.
const SMALL_REQUESTS: [&str; 5] = [NO_COMPRESSION, "--maxmemory", "64mb", "--appendonly", "yes"];

#[test]
fn a_transaction_whose_reply_is_too_long_changes_nothing() {
    for (nodes, keys) in [(1, "together"), (3, "together"), (3, "spread")] {
        let mut cluster = Cluster::start(nodes, &[&SMALL_REQUESTS[..], &["--keys", keys]].concat());
        let mut client = connect(&cluster, 0);
        (0..6).for_each(|_| _ = client.command(&[b"RPUSH", b"jobs", &vec![b'x'; MIB]]).unwrap().integer());
        let reads = ["LRANGE jobs 0 -1"; 8];
        // In one partition, in a pipeline, divided by partition, at the coordinator, and beside a script.
        for (node, others) in
            [&[][..], &["MSET a 1 b 1"], &["SET a 1", "RENAME a b"], &["EVAL return(1) 1 jobs"]].into_iter().enumerate()
        {
            let before = ["INCR {jobs}count", "MULTI", "SET {jobs}taken 1"];
            let lines = [&before[..], &reads, others, &["DEL jobs", "EXEC", "INCR {jobs}count"]].concat();
            let replies = pipeline(&mut connect(&cluster, node % nodes), &lines);
            assert_error(&replies[lines.len() - 2], "EXECABORT");
            assert_eq!(replies[lines.len() - 1].integer(), replies[0].integer() + 1);
            assert_eq!(client.words("EXISTS jobs {jobs}taken a b").unwrap().integer(), 1, "{nodes} {keys} {others:?}");
        }
        crash_all(&mut cluster);
        let mut client = connect(&cluster, 0);
        wait_until("the keys are back", LIMIT, || match client.words("EXISTS jobs {jobs}taken {jobs}count").unwrap() {
            Value::Integer(2) => Ok(()),
            reply => Err(format!("{reply:?}")),
        });
        let taken = pipeline(&mut client, &["MULTI", reads[0], "DEL jobs", "EXEC"]).remove(3);
        assert_eq!((taken.elements()[0].elements().len(), taken.elements()[1].integer()), (6, 1));
    }
}

#[test]
fn a_transaction_whose_long_reply_was_not_foreseen_is_answered_in_full() {
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, &SMALL_REQUESTS);
        let mut client = connect(&cluster, 0);
        // The first element is far longer than the average one.
        client.command(&[b"RPUSH", b"jobs", &vec![b'x'; 3 * MIB]]).unwrap();
        client.words(&format!("RPUSH jobs{}", " x".repeat(5000))).unwrap();
        let lines = [&["MULTI"][..], &["LRANGE jobs 0 0"; 15], &["DEL jobs", "EXEC"]].concat();
        let replies = pipeline(&mut client, &lines).pop().unwrap();
        assert!(replies.elements()[..15].iter().all(|reply| reply.elements()[0].text().len() == 3 * MIB));
        assert_eq!(replies.elements()[15].integer(), 1);
    }
}

#[test]
fn a_script_that_meets_a_limit_changes_nothing() {
    const EXHAUSTS: &str = "local s = 'x' while true do s = s .. s end";
    const WRITES: &str = "local v = string.rep('x', 2^20) for i = 1, 99 do redis.pcall('SET', KEYS[1] .. i, v) end";
    for (nodes, keys) in [(1, "together"), (3, "together"), (3, "spread")] {
        let mut cluster = Cluster::start(nodes, &[&SMALL_REQUESTS[..], &["--keys", keys]].concat());
        let mut client = connect(&cluster, nodes - 1);
        client.words("MSET {k} old a old").unwrap();
        for first in ["", "redis.call('DEL', 'a')", "redis.call('FLUSHALL')", "redis.call('SWAPDB', 0, 1)"] {
            for rest in [EXHAUSTS, &format!("pcall(function() {EXHAUSTS} end) return 1"), WRITES] {
                let script = format!("redis.call('SET', KEYS[1], 'new') {first} {rest}");
                assert_error(&client.command(&[b"EVAL", script.as_bytes(), b"1", b"{k}"]).unwrap(), "ERR");
                let state = pipeline(&mut client, &["GET {k}", "DBSIZE"]);
                assert_eq!((state[0].text(), state[1].integer()), ("old".into(), 2), "{nodes} {keys} {script}");
            }
        }
        // As in Redis, another error keeps the earlier writes.
        let script = b"redis.call('SET', KEYS[1], 'kept') error('own')";
        assert_error(&client.command(&[b"EVAL", script, b"1", b"{k}"]).unwrap(), "own");
        crash_all(&mut cluster);
        let mut client = connect(&cluster, 0);
        wait_until("the keys are back", LIMIT, || match &pipeline(&mut client, &["GET {k}", "DBSIZE"])[..] {
            [Value::Bulk(Some(value)), Value::Integer(2)] if value[..] == *b"kept" => Ok(()),
            replies => Err(format!("{replies:?}")),
        });
    }
}

/// Blocks a client at each of these nodes on `key`, in order.
fn block(cluster: &Cluster, key: &str, nodes: &[usize]) -> Vec<Client> {
    let wait = |node: &usize| {
        let (mut worker, mut observer) = (connect(cluster, *node), connect(cluster, *node));
        let before = observer.info("blocked_clients");
        send(&mut worker, &[&format!("BRPOP {key} 20")]);
        wait_until("it waits", LIMIT, || (observer.info("blocked_clients") > before).then_some(()).ok_or("no"));
        // The command may still be on its way to the leader. A write takes the same way, and arrives after it.
        observer.words(&format!("DEL {key}")).unwrap();
        worker
    };
    nodes.iter().map(wait).collect()
}

#[test]
fn blocked_clients_are_served_between_the_commands_of_a_pipeline() {
    for (replicas, keys) in [("3", "together"), ("3", "spread"), ("1", "spread")] {
        let cluster = Cluster::start(3, &["--keys", keys, "--replicas", replicas]);
        let scattered: Vec<String> = OTHER_KEYS.iter().cycle().take(24).map(|key| format!("LPUSH {key} x")).collect();
        for node in 0..3 {
            let mut producer = connect(&cluster, node);
            // The other writes make the pipeline commit as one distributed transaction.
            for others in [Vec::new(), scattered.iter().map(String::as_str).collect()] {
                let mut workers = block(&cluster, "q", &[1, 2]);
                let own = ["LPUSH q a", "DEL q", "LPUSH q b", "LTRIM q 1 0", "LPUSH q c", "DEL q"];
                let replies = pipeline(&mut producer, &[&others[..], &own, &others].concat());
                let got: Vec<_> =
                    workers.iter_mut().map(|worker| worker.read().unwrap().elements()[1].text()).collect();
                assert_eq!(got, ["a", "b"], "{replicas} {keys} at node {node}");
                assert_eq!([1, 5].map(|at| replies[others.len() + at].integer()), [0, 1]);
            }
            let mut worker = block(&cluster, "q", &[1]).remove(0);
            producer.words("LPUSH q d").unwrap();
            assert_eq!(producer.words("DEL q").unwrap().integer(), 0);
            assert_eq!(worker.read().unwrap().elements()[1].text(), "d");

            let push = "EVAL return(redis.call('LPUSH',KEYS[1],'f')) 1 q";
            for lines in [
                &["LPUSH q f", "DEL q a b c"][..],
                &[push, "EVAL return(redis.call('DEL',KEYS[1])) 1 q"],
                &["LPUSH q f", "SET {q}k 1", "MULTI", "LTRIM q 1 0", "INCR {q}k", "EXEC", "GET {q}k"],
            ] {
                let mut worker = block(&cluster, "q", &[1]).remove(0);
                let replies = pipeline(&mut producer, lines);
                assert_eq!(worker.read().unwrap().shown(), "q f", "{replicas} {keys} at node {node}: {lines:?}");
                if let [.., executed, read] = &replies[2..] {
                    assert_eq!([executed.shown(), read.shown()], ["OK 2", "2"]);
                }
            }

            let mut worker = block(&cluster, "q", &[1]).remove(0);
            pipeline(&mut producer, &["MULTI", "LPUSH q hidden", "DEL q", "EXEC", "LPUSH q e"]);
            assert_eq!(worker.read().unwrap().elements()[1].text(), "e");
        }
    }
}

#[test]
fn keys_are_counted_once_beside_renames() {
    const WORKERS: usize = 3;
    const EACH: usize = 20;
    // Among many keys, KEYS lets other commands run.
    for (nodes, keys, idle) in [(3, "spread", 0), (1, "spread", 0), (1, "together", 30_000)] {
        let cluster = Cluster::start(nodes, &["--keys", keys]);
        let mut client = connect(&cluster, 0);
        let names = (0..WORKERS * EACH).map(|key| format!(" job:{key}:0 1"));
        let pairs: String = names.chain((0..idle).map(|key| format!(" idle:{key} 1"))).collect();
        assert_eq!(client.words(&format!("MSET{pairs}")).unwrap().text(), "OK");
        let (is_over, rounds) = (AtomicBool::new(false), AtomicUsize::new(0));
        let rename = |worker: usize, mut client: Client| {
            for round in (0..).take_while(|_| !is_over.load(Relaxed)) {
                let keys = worker * EACH..(worker + 1) * EACH;
                let lines: Vec<_> =
                    keys.map(|key| format!("RENAME job:{key}:{round} job:{key}:{}", round + 1)).collect();
                pipeline(&mut client, &lines.iter().map(String::as_str).collect::<Vec<_>>());
                rounds.fetch_add(1, Relaxed);
            }
        };
        let mut seen = Vec::new();
        thread::scope(|scope| {
            for worker in 0..WORKERS {
                let (client, rename) = (connect(&cluster, worker % nodes), &rename);
                scope.spawn(move || rename(worker, client));
            }
            while seen.len() < 30 || rounds.load(Relaxed) < 30 && seen.len() < 10_000 {
                seen.push((client.words("KEYS job:*"), client.words("DBSIZE")));
            }
            is_over.store(true, Relaxed);
        });
        for (listed, size) in seen {
            let listed: Vec<String> = listed.unwrap().elements().iter().map(Value::text).collect();
            let jobs: BTreeSet<_> = listed.iter().map(|name| name.split(':').nth(1)).collect();
            let counts = [listed.len(), jobs.len(), size.unwrap().integer() as usize - idle];
            assert_eq!(counts, [WORKERS * EACH; 3], "{nodes} {keys}");
        }
    }
}

#[test]
fn a_single_node_counts_no_half_of_an_mset_or_del() {
    let cluster = Cluster::start(1, &["--keys", "spread", "--threads", "4"]);
    let (mut client, is_over) = (connect(&cluster, 0), AtomicBool::new(false));
    let sizes: BTreeSet<_> = thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let mut writer = connect(&cluster, 0);
                while !is_over.load(Relaxed) {
                    pipeline(&mut writer, &["MSET a 1 b 1 c 1 d 1", "DEL a b c d", "MSET a 1 b 1 c 1 d 1"].repeat(7));
                }
            });
        }
        let sizes = (0..5_000).map(|_| client.say("DBSIZE")).collect();
        is_over.store(true, Relaxed);
        sizes
    });
    assert!(sizes.iter().all(|size| size == "0" || size == "4"), "{sizes:?}");
}

#[test]
fn keys_are_counted_beside_swaps_that_end_every_key_history() {
    let cluster = Cluster::start(3, &["--keys", "spread"]);
    cluster.wait_balanced();
    let (mut client, mut swapper) = (connect(&cluster, 0), connect(&cluster, 1));
    client.words(&(0..40).fold("MSET".to_owned(), |line, key| format!("{line} {key} 1"))).unwrap();
    let mut master = cluster[0].connect_to_cluster_port().unwrap();
    let own = master.words("DBSIZE").unwrap().integer();
    let is_over = AtomicBool::new(false);
    let sizes: Vec<_> = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                pipeline(&mut swapper, &["SWAPDB 1 2"; 8]);
            }
        });
        let sizes = (0..20).map(|_| [client.words("DBSIZE"), master.words("DBSIZE")]).collect();
        is_over.store(true, Relaxed);
        sizes
    });
    sizes.into_iter().for_each(|sizes| assert_eq!(sizes.map(|size| size.unwrap().integer()), [40, own]));
}

/// Sends a command, and waits until its node has read it.
fn begin(cluster: &Cluster, node: usize, command: &[&[u8]]) -> Client {
    let (mut client, mut observer) = (connect(cluster, node), connect(cluster, node));
    let id = client.words("CLIENT ID").unwrap().integer();
    client.queue(command);
    client.flush().unwrap();
    wait_until("the command has arrived", LIMIT, || {
        let line = observer.words(&format!("CLIENT LIST ID {id}")).unwrap().text();
        if line.contains("cmd=client|id") { Err(line) } else { Ok(()) }
    });
    client
}

#[test]
fn writes_that_wait_for_the_log_behind_an_endless_script_get_busy() {
    let cluster = Cluster::start(3, &["--keys", "together"]);
    let leader = cluster.foremost_leader();
    let mut operator = connect(&cluster, leader);
    let kill = |operator: &mut Client, script: &mut Client| {
        wait_until("the script is killed", LIMIT, || match operator.words("SCRIPT KILL").unwrap() {
            Value::Simple(_) => Ok(()),
            reply => Err(format!("{reply:?}")),
        });
        assert_error(&script.read().unwrap(), "Script killed");
    };
    let mut counted = 0;
    for _ in 0..3 {
        // The commands wait for the first script without a limit, and then reach the proposer together.
        operator.words("CONFIG SET busy-reply-threshold 0").unwrap();
        let [mut first, mut second] =
            [(); 2].map(|()| begin(&cluster, leader, &[b"EVAL", b"while true do end", b"1", b"k"]));
        let mut writers = [(); 8].map(|()| begin(&cluster, leader, &[b"INCR", b"count"]));
        kill(&mut operator, &mut first);
        operator.words("CONFIG SET busy-reply-threshold 300").unwrap();
        for writer in &mut writers {
            match writer.read().unwrap() {
                Value::Integer(_) => counted += 1,
                reply => assert_error(&reply, "BUSY"),
            }
        }
        assert_error(&writers[0].words("BLPOP jobs 0").unwrap(), "BUSY");
        kill(&mut operator, &mut second);
        assert_eq!(operator.words("INCRBY count 0").unwrap().integer(), counted, "a refused write has taken effect");
    }
}
