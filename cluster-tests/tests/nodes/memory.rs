//! The memory limit of one and of three nodes, under loads that would exceed it many times over.

use cluster_tests::process::{Client, Cluster, NO_COMPRESSION, NO_MERGES_BY_LOAD, Value, wait_until};
use rustix::process::Signal;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

/// The limit of each node.
const LIMIT_BYTES: u64 = 6 * 1024 * 1024;
/// Bytes that all clients write together.
const WRITTEN_BYTES: u64 = 2 * LIMIT_BYTES;
const VALUE_BYTES: usize = 1000;
const CLIENTS: u64 = 6;
/// Commands that a client sends before it reads the replies.
const PIPELINE: u64 = 16;

/// Writes keys of its own through one node; returns the error replies.
fn write(mut client: Client, number: u64) -> io::Result<Vec<String>> {
    let value = vec![b'x'; VALUE_BYTES];
    let mut errors = Vec::new();
    for batch in 0..WRITTEN_BYTES / CLIENTS / PIPELINE / VALUE_BYTES as u64 {
        for at in 0..PIPELINE {
            client.queue(&[b"SET", format!("{number}:{batch}:{at}").as_bytes(), &value]);
        }
        client.flush()?;
        for _ in 0..PIPELINE {
            let reply = client.read()?;
            if reply.text() != "OK" {
                errors.push(format!("{reply:?}"));
            }
        }
    }
    Ok(errors)
}

/// Writes through all nodes at once. Returns the peak of the data at each node, and the errors that clients got.
fn write_through_all(cluster: &Cluster) -> (Vec<u64>, Vec<String>) {
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        let watchers: Vec<_> = (0..3)
            .map(|node| {
                let (mut client, done) = (cluster[node].connect().unwrap(), &done);
                scope.spawn(move || {
                    let mut peak = 0;
                    while !done.load(Ordering::Acquire) {
                        peak = peak.max(client.info("used_memory_dataset"));
                    }
                    peak
                })
            })
            .collect();
        let writers: Vec<_> = (0..CLIENTS)
            .map(|number| {
                let client = cluster[number as usize % 3].connect().unwrap();
                scope.spawn(move || write(client, number).unwrap())
            })
            .collect();
        let errors: Vec<String> = writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect();
        done.store(true, Ordering::Release);
        (watchers.into_iter().map(|watcher| watcher.join().unwrap()).collect(), errors)
    })
}

/// A single node evicts exactly the least recently used keys, over all its partitions. Some keys are read again first,
/// over several connections, one by one and in pipelines.
#[test]
fn a_node_evicts_in_the_order_of_use_over_all_partitions() {
    const KEYS: usize = 3000;
    let cluster = Cluster::start(1, &[NO_COMPRESSION]);
    let mut clients: Vec<Client> = (0..4).map(|_| cluster[0].connect().unwrap()).collect();
    let mut uses: Vec<usize> = Vec::new();
    let call = |client: &mut Client, commands: &[String]| {
        commands.iter().for_each(|command| client.queue(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>()));
        client.flush().unwrap();
        commands.iter().map(|_| client.read().unwrap()).collect::<Vec<_>>()
    };
    let value = "v".repeat(100);
    for key in 0..KEYS {
        call(&mut clients[key % 4], &[format!("SET {key} {value}")]);
        uses.push(key);
    }
    let (mut rng, mut read) = (12345u64, 0);
    for round in 0..120 {
        let pipeline = [1, 7, 50][round % 3];
        let keys: Vec<usize> = (0..pipeline)
            .map(|_| {
                rng = rng.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
                (rng >> 33) as usize % KEYS
            })
            .collect();
        let commands: Vec<String> = keys.iter().map(|key| format!("GET {key}")).collect();
        call(&mut clients[round % 4], &commands);
        read += keys.len();
        uses.extend(keys);
    }
    assert!(read > 2000);
    // The keys in the order of their last use.
    let mut order: Vec<usize> = Vec::new();
    let mut seen = std::collections::HashSet::new();
    order.extend(uses.iter().rev().copied().filter(|key| seen.insert(*key)));
    order.reverse();

    let client = &mut clients[0];
    let limit = client.info("used_memory") + 20_000;
    assert_eq!(client.words("CONFIG SET maxmemory-policy allkeys-lru").unwrap().text(), "OK");
    assert_eq!(client.words(&format!("CONFIG SET maxmemory {limit}")).unwrap().text(), "OK");
    for new in 0..1000 {
        call(&mut clients[new % 4], &[format!("SET new:{new} {value}")]);
    }
    let there = |client: &mut Client, key: &usize| client.words(&format!("EXISTS {key}")).unwrap().integer() == 1;
    let there: Vec<bool> = order.iter().map(|key| there(&mut clients[0], key)).collect();
    let gone = there.iter().filter(|there| !**there).count();
    assert!((500..2500).contains(&gone), "{gone} keys went");
    let wrong = there.iter().enumerate().filter(|(place, there)| **there == (*place < gone)).count();
    assert_eq!(wrong, 0, "of {gone} that went");
}

/// Leaders evict for their replicas on a node with a limit, even if their own node has neither a limit nor an eviction
/// policy.
#[test]
fn the_smallest_limit_of_three_is_kept_by_all() {
    let cluster = Cluster::start(3, &[NO_COMPRESSION, NO_MERGES_BY_LOAD]);
    let mut small = cluster[1].connect().unwrap();
    let limit = LIMIT_BYTES.to_string();
    assert_eq!(small.words(&format!("CONFIG SET maxmemory {limit}")).unwrap().text(), "OK");
    let (peaks, errors) = write_through_all(&cluster);
    eprintln!("limit {LIMIT_BYTES} at the second node, most that was used {peaks:?}");
    assert!(errors.is_empty(), "{} errors, first {:?}", errors.len(), &errors[..errors.len().min(5)]);
    assert!(peaks[1] <= LIMIT_BYTES, "{peaks:?} past {LIMIT_BYTES}");
    until_within_limit(&mut small);
}

/// Waits until a node has given up its working memory.
fn until_within_limit(client: &mut Client) {
    wait_until("all memory is within the limit", Duration::from_secs(60), || match client.info("used_memory") {
        ..=LIMIT_BYTES => Ok(()),
        used => Err(used),
    });
}

/// What INFO says of a database with a limit: the bytes that it uses.
fn used_of(client: &mut Client, database: u32) -> u64 {
    let text = client.words("INFO memory").expect("INFO").text();
    let used =
        text.lines().find_map(|line| line.strip_prefix(&format!("maxmemory_db{database}:used="))?.split(',').next());
    used.and_then(|number| number.parse().ok()).unwrap_or_else(|| panic!("INFO says nothing of database {database}"))
}

/// A cache in one database stays within its quota, and does not evict the jobs of a queue in another database.
#[test]
fn each_database_keeps_to_its_own_limit() {
    const CACHE_BYTES: u64 = 2 << 20;
    const JOBS_BYTES: u64 = 1 << 20;
    for nodes in [1, 3] {
        let limits = format!("1 {CACHE_BYTES} allkeys-lru 2 {JOBS_BYTES} noeviction");
        let cluster = Cluster::start(nodes, &[NO_COMPRESSION, NO_MERGES_BY_LOAD, "--maxmemory-databases", &limits]);
        let connect = |node: usize, database: u32| {
            let mut client = cluster[node % nodes].connect().unwrap();
            assert_eq!(client.words(&format!("SELECT {database}")).unwrap().text(), "OK");
            client
        };
        let (mut plain, mut jobs) = (connect(0, 0), connect(1, 2));
        for job in 0..500 {
            assert_eq!(jobs.words(&format!("RPUSH queue{} job{job}", job % 7)).unwrap().integer(), job / 7 + 1);
            assert_eq!(plain.words(&format!("SET kept{job} value")).unwrap().text(), "OK");
        }
        let errors: Vec<String> = thread::scope(|scope| {
            let writers: Vec<_> = (0..CLIENTS)
                .map(|number| {
                    let client = connect(number as usize, 1);
                    scope.spawn(move || write(client, number).unwrap())
                })
                .collect();
            writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
        });
        assert!(errors.is_empty(), "{} errors, first {:?}", errors.len(), errors.first());
        let used: Vec<u64> = (0..nodes).map(|node| used_of(&mut connect(node, 0), 1)).collect();
        eprintln!("{nodes} nodes: a database with a limit of {CACHE_BYTES} uses {used:?}");
        assert!(used.iter().all(|used| (CACHE_BYTES / 4 * 3..=CACHE_BYTES).contains(used)), "{used:?}");
        assert_eq!((plain.words("DBSIZE").unwrap().integer(), jobs.words("DBSIZE").unwrap().integer()), (500, 7));
        // The queue's database refuses writes beyond its quota; no other database does.
        let job = "x".repeat(10_000);
        let mut push = || jobs.words(&format!("RPUSH queue0 {job}")).unwrap();
        let refused = (0..1000).map(|_| push()).find(|reply| matches!(reply, Value::Error(_)));
        assert!(matches!(&refused, Some(Value::Error(error)) if error.starts_with("OOM")), "{refused:?}");
        assert_eq!(plain.words("SET more value").unwrap().text(), "OK");
        assert_eq!(connect(2, 1).words("SET more value").unwrap().text(), "OK");
        let status = plain.words("LARDER STATUS").unwrap().text();
        assert!(status.contains("database 1: ") && status.contains("! database 2 is full"), "{status}");
        for node in 0..nodes {
            let more = format!("1 {CACHE_BYTES} allkeys-lru 2 {} noeviction", 2 * JOBS_BYTES);
            let set: [&[u8]; 4] = [b"CONFIG", b"SET", b"maxmemory-databases", more.as_bytes()];
            let mut client = connect(node, 0);
            client.queue(&set);
            client.flush().unwrap();
            assert_eq!(client.read().unwrap().text(), "OK");
        }
        assert!(jobs.words(&format!("RPUSH queue0 {job}")).unwrap().integer() > 0, "there is room again");
    }
}

#[test]
fn three_nodes_stay_under_their_limit_and_refuse_nothing() {
    let limit = LIMIT_BYTES.to_string();
    let cluster = Cluster::start(
        3,
        &[NO_COMPRESSION, "--keys=spread", "--maxmemory", &limit, "--maxmemory-policy", "allkeys-lru"],
    );
    let (peaks, errors) = write_through_all(&cluster);
    let evicted: Vec<u64> = (0..3).map(|node| cluster[node].connect().unwrap().info("evicted_keys")).collect();
    eprintln!("limit {LIMIT_BYTES}, most that was used {peaks:?}, evicted {evicted:?}");
    assert!(errors.is_empty(), "{} errors, first {:?}", errors.len(), &errors[..errors.len().min(5)]);
    assert!(peaks.iter().all(|peak| *peak <= LIMIT_BYTES), "{peaks:?} past {LIMIT_BYTES}");
    (0..3).for_each(|node| until_within_limit(&mut cluster[node].connect().unwrap()));
    // The leader of the least recently used items evicts them, so no node has to make room for all others.
    let (least, most) = (evicted.iter().min(), evicted.iter().max());
    assert!(least.zip(most).is_some_and(|(least, most)| *least > 0 && *most <= 2 * least), "{evicted:?}");
}

/// Logs are compacted past the node, and no snapshot for it keeps them from that.
#[test]
fn a_node_that_hangs_costs_no_keys() {
    let cluster = Cluster::start(3, &[NO_COMPRESSION, "--keys", "spread", "--maxmemory", "64mb"]);
    let mut client = cluster[0].connect().unwrap();
    fill(&mut client, 0..5000);
    cluster[2].signal(Signal::STOP);
    // This waits for the new leaders.
    fill(&mut client, 0..500);
    let value = vec![b'x'; 20_000];
    for number in 0..8000 {
        let key = format!("large:{}", number % 100);
        assert_eq!(client.command(&[b"SET", key.as_bytes(), &value]).unwrap().text(), "OK");
    }
    assert_eq!(client.words("DBSIZE").unwrap().integer(), 5100);
    cluster[2].signal(Signal::CONT);
    cluster.wait_balanced();
}

/// Quick writes in a row on one partition run under one hold of its lock. If there is no room for the next one, the
/// lock is released before anything is evicted.
#[test]
fn quick_writes_in_a_row_evict_on_a_full_node() {
    const ROUNDS: u64 = 300;
    let limit = LIMIT_BYTES.to_string();
    let cluster = Cluster::start(1, &[NO_COMPRESSION, "--maxmemory", &limit, "--maxmemory-policy", "allkeys-lru"]);
    let write = |number: u64| {
        let mut client = cluster[0].connect().unwrap();
        let value = vec![b'x'; VALUE_BYTES];
        for round in 0..ROUNDS {
            for at in 0..PIPELINE {
                // Half of the keys are in one partition, the others anywhere.
                let tag = if at % 2 == 0 { "{here}" } else { "" };
                client.queue(&[b"HSET", format!("{tag}{number}:{round}:{at}").as_bytes(), b"field", &value]);
            }
            client.flush().unwrap();
            (0..PIPELINE).for_each(|_| assert_eq!(client.read().unwrap().integer(), 1));
        }
    };
    thread::scope(|scope| (0..CLIENTS).for_each(|number| drop(scope.spawn(move || write(number)))));
    let mut client = cluster[0].connect().unwrap();
    assert!(client.info("evicted_keys") > 0);
    assert!(client.info("used_memory") <= LIMIT_BYTES);
}

/// A single node with 100 small keys.
fn small_node(policy: &str) -> (Cluster, Client) {
    let cluster = Cluster::start(1, &[NO_COMPRESSION, "--maxmemory", "64mb", "--maxmemory-policy", policy]);
    let mut client = cluster[0].connect().unwrap();
    (0..100).for_each(|key| assert_eq!(client.words(&format!("SET small:{key} 1")).unwrap().text(), "OK"));
    (cluster, client)
}

const MIB: usize = 1 << 20;

/// The memory of a command is released once the command is answered: idle clients take nothing from the data, however
/// long their last commands were.
#[test]
fn idle_clients_leave_the_memory_to_the_data() {
    let (cluster, mut client) = small_node("allkeys-lru");
    let value = vec![b'x'; MIB];
    let _idle: Vec<Client> = (0..100)
        .map(|number| {
            let mut client = cluster[0].connect().unwrap();
            assert_eq!(
                client.command(&[b"SET", format!("large:{}", number % 10).as_bytes(), &value]).unwrap().text(),
                "OK"
            );
            client
        })
        .collect();
    let used = client.info("used_memory") as usize;
    assert!((10 * MIB..12 * MIB).contains(&used), "{used}");
    assert_eq!(client.words("SET small:0 2").unwrap().text(), "OK");
    assert_eq!(client.words("DBSIZE").unwrap().integer(), 110);
}

/// A new value and the command that brought it do not both need room.
#[test]
fn a_long_value_needs_room_once() {
    let (_cluster, mut client) = small_node("allkeys-lru");
    assert_eq!(client.command(&[b"SET", b"large", &vec![b'x'; 40 * MIB]]).unwrap().text(), "OK");
    assert!(client.info("used_memory") as usize > 40 * MIB);
    assert_eq!(client.words("SET small:0 2").unwrap().text(), "OK");
    assert_eq!(client.words("DBSIZE").unwrap().integer(), 101);
}

/// A value that is longer than the limit is answered OOM once all of it has arrived. Meanwhile nothing is evicted,
/// except for the reserve for small writes.
#[test]
fn an_oversized_value_evicts_nothing() {
    const LIMIT: usize = 40 * 1024 * 1024;
    let cluster = Cluster::start(1, &[NO_COMPRESSION, "--maxmemory", "40mb"]);
    let mut client = cluster[0].connect().unwrap();
    let value = vec![b'x'; VALUE_BYTES];
    for batch in 0..LIMIT / VALUE_BYTES / 100 {
        (0..100).for_each(|at| client.queue(&[b"SET", format!("{batch}:{at}").as_bytes(), &value]));
        client.flush().unwrap();
        (0..100).for_each(|_| assert_eq!(client.read().unwrap().text(), "OK"));
    }
    let before = client.words("DBSIZE").unwrap().integer();
    assert!(before as usize > LIMIT / VALUE_BYTES / 2, "{before}");
    for length in [LIMIT + 1_000_000, 3 * LIMIT] {
        let reply = client.command(&[b"SET", b"long", &vec![b'x'; length]]).unwrap();
        assert!(matches!(&reply, Value::Error(text) if text.starts_with("OOM")), "{reply:?}");
        let after = client.words("DBSIZE").unwrap().integer();
        assert!(after * 100 >= before * 97, "{length} bytes: {before} keys, then {after}");
    }
}

/// As in Redis, a transaction may run out of memory while its commands are still being queued.
#[test]
fn commands_after_multi_count() {
    let (cluster, mut client) = small_node("noeviction");
    let mut other = cluster[0].connect().unwrap();
    let value = vec![b'x'; 10 * MIB];
    let begins =
        |reply: Value, word: &str| assert!(matches!(&reply, Value::Error(text) if text.starts_with(word)), "{reply:?}");
    // Otherwise the limit of one transaction would come first.
    assert_eq!(client.words("CONFIG SET maxmemory-clients 128mb").unwrap().text(), "OK");
    assert_eq!(client.words("MULTI").unwrap().text(), "OK");
    // The limit is 64 MiB: the seventh command would exceed it.
    for _ in 0..6 {
        assert_eq!(client.command(&[b"SET", b"large", &value]).unwrap().text(), "QUEUED");
    }
    begins(client.command(&[b"SET", b"large", &value]).unwrap(), "OOM");
    assert!(other.info("used_memory") as usize > 6 * value.len());
    let list = other.words("CLIENT LIST").unwrap().text();
    assert!(list.contains(" multi=6 ") && list.contains(" multi-mem=629"), "{list}");
    begins(other.command(&[b"SET", b"small:0", &value]).unwrap(), "OOM");
    begins(client.words("EXEC").unwrap(), "EXECABORT");
    assert!((other.info("used_memory") as usize) < MIB);
    assert_eq!(other.words("SET small:0 2").unwrap().text(), "OK");
}

/// Writes these keys with values of 1000 bytes.
fn fill(client: &mut Client, keys: Range<usize>) {
    let value = vec![b'x'; VALUE_BYTES];
    for batch in keys.collect::<Vec<_>>().chunks(500) {
        batch.iter().for_each(|key| client.queue(&[b"SET", format!("key:{key}").as_bytes(), &value]));
        client.flush().unwrap();
        batch.iter().for_each(|_| assert_eq!(client.read().unwrap().text(), "OK"));
    }
}

/// After the limit was lowered, the surplus is evicted in slices. Clients are served meanwhile, and memory falls
/// whatever they write.
#[test]
fn others_are_served_while_a_surplus_leaves() {
    const KEYS: usize = 30_000;
    const LIMIT: usize = 5 * MIB;
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, &[NO_COMPRESSION, NO_MERGES_BY_LOAD]);
        let mut client = cluster[0].connect().unwrap();
        fill(&mut client, 0..KEYS);
        for node in 0..nodes {
            let mut client = cluster[node].connect().unwrap();
            assert_eq!(client.words(&format!("CONFIG SET maxmemory {LIMIT}")).unwrap().text(), "OK");
        }
        let (mut used, mut served) = (client.info("used_memory"), 0);
        while used > LIMIT as u64 {
            fill(&mut client, KEYS + served..KEYS + served + 1);
            // The log may grow until it is truncated.
            let now = client.info("used_memory");
            assert!(now <= used + 512 * 1024, "{nodes} nodes, {served} writes: {used} bytes, then {now}");
            (used, served) = (used.min(now), served + 1);
        }
        eprintln!("{nodes} nodes: {served} writes while the surplus left");
        assert!(served > 5, "{nodes} nodes: {served} writes were answered until {LIMIT} bytes were left");
        // The key that was written last is still there.
        assert_eq!(client.words(&format!("EXISTS key:{}", KEYS + served - 1)).unwrap().integer(), 1);
    }
}

/// Old keys are evicted to make room for values of any size up to the limit, but not for larger ones.
#[test]
fn long_values_find_room_where_keys_may_go() {
    const LIMIT: usize = 32 * MIB;
    for nodes in [1, 3] {
        let cluster = Cluster::start(
            nodes,
            &[NO_COMPRESSION, NO_MERGES_BY_LOAD, "--maxmemory", "32mb", "--maxmemory-policy", "allkeys-lru"],
        );
        let mut client = cluster[0].connect().unwrap();
        fill(&mut client, 0..2 * LIMIT / VALUE_BYTES);
        let mut set = |bytes: usize| client.command(&[b"SET", b"report", &vec![b'x'; bytes]]).unwrap();
        let refused = set(LIMIT + 1);
        assert!(matches!(&refused, Value::Error(text) if text.starts_with("OOM")), "{refused:?}");
        for bytes in [MIB / 2, MIB, 2 * MIB, 3 * MIB].repeat(3) {
            let reply = set(bytes);
            assert_eq!(reply.text(), "OK", "{nodes} nodes, {bytes} bytes: {reply:?}");
        }
        // Not much more is evicted than the values need.
        let keys = client.words("DBSIZE").unwrap().integer() as usize;
        eprintln!("{nodes} nodes: {keys} keys are left");
        assert!(keys * VALUE_BYTES > LIMIT / 8, "{nodes} nodes: {keys} keys are left");
        assert_eq!(client.command(&[b"SET", b"report", &vec![b'x'; 12 * MIB]]).unwrap().text(), "OK", "{nodes} nodes");
    }
}
