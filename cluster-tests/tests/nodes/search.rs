//! Searches on real nodes: during migrations and failovers, and in limited memory.

use cluster_tests::process::{Client, Cluster, NO_COMPRESSION, Node, SHARDED, Value, wait_until};
use rustix::process::Signal;
use std::ops::Range;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const CREATE: &str = "FT.CREATE i PREFIX 1 d: SCHEMA n NUMERIC v VECTOR FLAT 6 TYPE UINT8 DIM 1000 DISTANCE_METRIC L2";
const COUNT: &str = "FT.SEARCH i * LIMIT 0 0";

fn connect(node: &Node) -> Client {
    Client::connect(node.address(), LIMIT).unwrap()
}

fn show(value: &Value) -> String {
    match value {
        Value::Error(error) => error.clone(),
        Value::Array(Some(elements)) => elements.iter().map(show).collect::<Vec<_>>().join(" "),
        Value::Integer(number) => number.to_string(),
        value => value.text(),
    }
}

fn is_transient(reply: &str) -> bool {
    ["CLUSTERDOWN", "TRYAGAIN", "UNCERTAIN", "LOADING", "ERR Timeout"].iter().any(|it| reply.contains(it))
}

/// Sends idempotent commands until none is held up by an election, and returns the last reply.
fn pipeline(client: &mut Client, commands: &[impl AsRef<str>]) -> String {
    let attempt = || {
        commands.iter().for_each(|it| client.queue(&Vec::from_iter(it.as_ref().split(' ').map(str::as_bytes))));
        client.flush().unwrap();
        let mut replies: Vec<_> = commands.iter().map(|_| show(&client.read().unwrap())).collect();
        replies.iter().find(|reply| is_transient(reply)).cloned().map_or_else(|| Ok(replies.pop().unwrap()), Err)
    };
    wait_until("the commands are answered", LIMIT, attempt).0
}

fn call(client: &mut Client, command: &str) -> String {
    pipeline(client, &[command])
}

fn until(client: &mut Client, command: &str, part: &str) {
    wait_until(command, LIMIT, || {
        let reply = call(client, command);
        if reply.contains(part) { Ok(()) } else { Err(reply) }
    });
}

fn vector(number: usize) -> String {
    format!("{number:05}").repeat(200)
}

fn write(client: &mut Client, numbers: Range<usize>) {
    for some in Vec::from_iter(numbers.map(|n| format!("HSET d:{n} n {n} v {}", vector(n)))).chunks(250) {
        pipeline(client, some).parse::<u8>().expect("the last write has succeeded");
    }
}

fn nearest(number: usize) -> String {
    format!("FT.SEARCH i *=>[KNN\t1\t@v\t$v] NOCONTENT PARAMS 2 v {} DIALECT 2", vector(number))
}

fn info(client: &mut Client, section: &str, prefix: &str) -> usize {
    call(client, &format!("INFO {section}")).lines().find_map(|line| line.strip_prefix(prefix)?.parse().ok()).unwrap()
}

fn used_memory(client: &mut Client) -> usize {
    info(client, "memory", "used_memory:")
}

#[test]
fn each_key_is_found_once_while_keys_migrate_and_a_leader_dies() {
    let mut cluster = Cluster::start(5, &[]);
    let victim = cluster.foremost_leader();
    let [mut client, mut other] = [1, 2].map(|at| connect(&cluster[(victim + at) % 5]));
    until(&mut client, CREATE, "already exists");
    write(&mut client, 0..2000);
    until(&mut other, "FT.INFO i", "num_docs 2000 ");
    let check = |client: &mut Client| {
        assert_eq!(call(client, COUNT), "2000");
        assert_eq!(call(client, &nearest(1234)), "1 d:1234");
    };
    call(&mut client, "LARDER AFFINITY ADD g d:1*");
    wait_until("the keys migrate", LIMIT, || {
        (0..10).for_each(|_| check(&mut other));
        let counts = (0..5).map(|at| {
            let metrics = cluster[at].http("/metrics").unwrap_or_default().1;
            metrics.lines().find_map(|it| it.strip_prefix("larder_migrated_keys_total ")?.parse().ok()).unwrap_or(0)
        });
        let migrated: u64 = counts.sum();
        if migrated >= 500 { Ok(()) } else { Err(migrated) }
    });

    let reply = pipeline(&mut client, &["MULTI", "HSET d:a n 1", "HSET d:b n 1", COUNT, "DEL d:a d:b", COUNT, "EXEC"]);
    assert_eq!(reply, "1 1 2002 2 2000");
    let script = "EVAL return(redis.call('ft.search','i','*','limit',0,0)) 0";
    assert_eq!(call(&mut client, script), "2000");
    let opened = call(&mut client, "FT.AGGREGATE i * LOAD 1 @n WITHCURSOR COUNT 1");
    let read = format!("FT.CURSOR READ i {}", opened.rsplit(' ').next().unwrap());
    until(&mut other, &read, &format!(":{}, and only", cluster[(victim + 1) % 5].address().port()));
    until(&mut client, "ACL SETUSER u on >p +@all ~d:1*", "OK");
    until(&mut other, "AUTH u p", "OK");
    assert!([COUNT, script].iter().all(|command| call(&mut other, command).contains("NOPERM")));

    cluster[victim].kill();
    check(&mut client);
    until(&mut client, "FT.DROPINDEX i DD", "no such index");
    assert_eq!(call(&mut client, "DBSIZE"), "0");
}

#[test]
fn a_hit_keeps_its_document_in_fixed_memory() {
    let cluster = Cluster::start(1, &[NO_COMPRESSION, "--maxmemory-policy", "allkeys-lru"]);
    let (mut client, mut observer) = (connect(&cluster[0]), connect(&cluster[0]));
    let limit = used_memory(&mut client) + (16 << 20);
    assert_eq!(pipeline(&mut client, &[&format!("CONFIG SET maxmemory {limit}"), CREATE]), "OK");
    assert_eq!(call(&mut observer, "CLIENT NO-TOUCH ON"), "OK");
    for first in (0..20_000).step_by(500) {
        write(&mut client, first..first + 500);
        assert_eq!(call(&mut client, &nearest(1)), "1 d:1");
        call(&mut observer, &nearest(2));
    }
    assert_eq!(call(&mut client, "EXISTS d:2 d:3"), "0");
    wait_until("the index counts as used memory", LIMIT, || {
        let (count, used) = (call(&mut client, COUNT).parse::<usize>().unwrap(), used_memory(&mut client));
        if count * 2000 < limit && used <= limit { Ok(()) } else { Err(format!("{count} in {used} of {limit} bytes")) }
    });
}

#[test]
fn without_memory_a_build_pauses_and_searches_fail() {
    let cluster = Cluster::start(1, &[NO_COMPRESSION, "--maxmemory-policy", "noeviction"]);
    let mut client = connect(&cluster[0]);
    write(&mut client, 0..12_000);
    let limit = used_memory(&mut client) + (2 << 20);
    assert_eq!(pipeline(&mut client, &[&format!("CONFIG SET maxmemory {limit}"), CREATE]), "OK");
    for _ in 0..200 {
        assert!(call(&mut client, COUNT).starts_with("OOM there is no memory to build"));
    }
    assert!(call(&mut client, "FT.INFO i").contains(" indexing 1 "));
    assert_eq!(pipeline(&mut client, &["CONFIG SET maxmemory 0", COUNT]), "12000");
}

fn words(number: usize) -> String {
    Vec::from_iter((0..100).map(|place| format!("w{}", (number * 100 + place) % 50_000))).join(",")
}

fn write_texts(client: &mut Client, numbers: Range<usize>) {
    for some in Vec::from_iter(numbers.map(|n| format!("HSET d:{n} short s{} long {}", n % 10, words(n)))).chunks(250) {
        pipeline(client, some).parse::<u8>().expect("the last write has succeeded");
    }
}

fn index_bytes(client: &mut Client) -> usize {
    info(client, "search", "search_used_memory_indexes:")
}

#[test]
fn followers_index_a_field_once_queries_use_it_regularly() {
    let cluster = Cluster::start(3, &[]);
    let mut client = connect(&cluster[0]);
    until(
        &mut client,
        "FT.CREATE i SCHEMA long TEXT v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2",
        "already exists",
    );
    write_texts(&mut client, 0..200);
    // In single-partition mode, the other nodes see no query.
    call(&mut client, "SUNION a b");
    for node in 0..3 {
        let mut other = connect(&cluster[node]);
        wait_until("the node has the words", LIMIT, || {
            (0..20).for_each(|_| assert_eq!(call(&mut client, "FT.SEARCH i w7 NOCONTENT"), "1 d:0"));
            let bytes = index_bytes(&mut other);
            if bytes > 1_000_000 { Ok(()) } else { Err(bytes) }
        });
    }
}

#[test]
fn words_take_free_memory_only_and_a_full_cache_scans_for_them() {
    let cluster = Cluster::start(1, &[&SHARDED[..], &[NO_COMPRESSION, "--maxmemory-policy", "allkeys-lru"]].concat());
    let mut client = connect(&cluster[0]);
    call(&mut client, "FT.CREATE i SCHEMA short TEXT long TEXT");
    write_texts(&mut client, 0..4000);
    wait_until("the words are indexed at once", LIMIT, || {
        Some(index_bytes(&mut client)).filter(|it| *it > 20 << 20).ok_or("not yet")
    });
    until(&mut client, "FT.INFO i", " indexing 0 ");
    // The keys take 4 MiB.
    call(&mut client, "CONFIG SET maxmemory 8mb");
    wait_until("the words give way", LIMIT, || {
        Some(index_bytes(&mut client)).filter(|it| *it < 2 << 20).ok_or("not yet")
    });
    let script = "EVAL return(redis.call('ft.search','i','@long:w8','limit',0,0)) 0";
    wait_until("the field that does not fit is given up", LIMIT, || {
        for (command, count) in
            [("FT.SEARCH i @long:w7 LIMIT 0 0", "8"), (script, "8"), ("FT.SEARCH i @short:s1 LIMIT 0 0", "400")]
        {
            assert_eq!(call(&mut client, command), count);
        }
        cluster[0].log().contains("word queries scan a TEXT field").then_some(()).ok_or("not yet")
    });
    assert_eq!((call(&mut client, "DBSIZE"), info(&mut client, "stats", "evicted_keys:")), ("4000".into(), 0));
}

#[test]
fn a_cursor_is_a_snapshot_without_a_copy_and_outlives_a_leader() {
    let mut cluster = Cluster::start(5, &[NO_COMPRESSION]);
    let victim = cluster.foremost_leader();
    let mut client = connect(&cluster[(victim + 1) % 5]);
    until(&mut client, "FT.CREATE i SCHEMA short TAG", "already exists");
    write_texts(&mut client, 1000..4000);
    let mut reply = call(&mut client, "FT.AGGREGATE i * LOAD 1 long WITHCURSOR COUNT 1000");
    let read = format!("FT.CURSOR READ i {}", reply.rsplit(' ').next().unwrap());
    let page = |first| String::from_iter((first..first + 1000).map(|n| format!(" long {}", words(n))));
    assert!(reply.starts_with(&format!("3000{} ", page(1000))));
    assert!(call(&mut client, "FT.INFO i").contains(" index_total 1 "));

    pipeline(
        &mut client,
        &Vec::from_iter(
            (1000..3000).map(|n| if n % 2 == 0 { format!("DEL d:{n}") } else { format!("HSET d:{n} long new") }),
        ),
    );
    reply = call(&mut client, &read);
    assert!(reply.starts_with(&format!("3000{} ", page(2000))), "{reply:.200}");
    cluster[victim].kill();
    until(&mut client, COUNT, "2000");
    reply = call(&mut client, &read);
    assert!(reply == format!("3000{} 0", page(3000)), "{reply:.200}");
}

#[test]
fn an_altered_index_has_its_new_field_at_every_node_and_after_a_restart() {
    let mut cluster = Cluster::start(3, &["--appendonly", "yes"]);
    let mut client = connect(&cluster[0]);
    until(&mut client, "FT.CREATE old SCHEMA long TEXT", "already exists");
    write_texts(&mut client, 0..2000);
    assert_eq!(pipeline(&mut client, &["FT.ALIASUPDATE i old", "FT.ALTER i SCHEMA ADD short TAG"]), "OK");
    cluster[1].kill();
    cluster[1].start_again();
    for node in 0..3 {
        let mut client = connect(&cluster[node]);
        assert!(call(&mut client, "FT.INFO i").contains(" num_docs 2000 "));
        assert_eq!(call(&mut client, "FT.TAGVALS i short"), "s0 s1 s2 s3 s4 s5 s6 s7 s8 s9");
    }
}

#[test]
fn a_node_that_was_paused_uses_the_current_definitions() {
    let cluster = Cluster::start(3, &[]);
    let mut client = connect(&cluster[0]);
    until(&mut client, "FT.CREATE old PREFIX 1 old: SCHEMA t TAG", "already exists");
    assert_eq!(pipeline(&mut client, &["HSET old:1 t a", "HSET new:1 t a", "FT.ALIASUPDATE alias old"]), "OK");
    let mut paused = ["alias", "new"].map(|name| (name, connect(&cluster[2])));
    paused.iter_mut().for_each(|(_, client)| until(client, "FT.SEARCH alias * NOCONTENT", "1 old:1"));
    cluster[2].signal(Signal::STOP);
    until(&mut client, "FT.CREATE new PREFIX 1 new: SCHEMA t TAG", "already exists");
    until(&mut client, "FT.ALIASUPDATE alias new", "OK");
    // The search succeeds once the other nodes lead all partitions.
    until(&mut client, "FT.SEARCH alias * NOCONTENT", "1 new:1");
    until(&mut connect(&cluster[1]), "FT.SEARCH alias * NOCONTENT", "1 new:1");
    for (name, client) in &mut paused {
        client.queue(&[b"FT.SEARCH", name.as_bytes(), b"*", b"NOCONTENT"]);
        client.flush().unwrap();
    }
    cluster[2].signal(Signal::CONT);
    for (name, client) in &mut paused {
        let reply = show(&client.read().unwrap());
        assert!(reply == "1 new:1" || is_transient(&reply), "{name}: {reply}");
        until(client, &format!("FT.SEARCH {name} * NOCONTENT"), "1 new:1");
    }
}
