//! `maxmemory-protect` and BLESS. The suite `compat` runs real queue libraries.

use super::backups::{fill, larder, lone};
use cluster_tests::process::{Client, Cluster, Node, Value, wait_until};
use std::collections::BTreeSet;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const SMALL: [&str; 4] = ["--maxmemory", "16mb", "--compression", "no"];

/// A reply as text, with the elements of an array in brackets.
fn shown(value: &Value) -> String {
    match value {
        Value::Integer(number) => number.to_string(),
        Value::Bulk(None) => "nil".into(),
        Value::Error(error) => error.to_string(),
        Value::Array(..) => format!("[{}]", Vec::from_iter(value.elements().iter().map(shown)).join(" ")),
        _ => value.text(),
    }
}

/// Runs commands that are separated by semicolons, and compares the last reply.
#[track_caller]
fn expect(client: &mut Client, commands: &str, wanted: &str) {
    let replies = Vec::from_iter(commands.split("; ").map(|command| shown(&client.words(command).unwrap())));
    assert_eq!(replies.last().unwrap(), wanted, "{commands}: {replies:?}");
}

fn wait_for(node: &Node, command: &str, wanted: &str) -> String {
    let has_it = |text: String| if text.contains(wanted) { Ok(text) } else { Err(text) };
    wait_until(wanted, LIMIT, || has_it(shown(&node.ask(command)))).0
}

fn a_blessing_belongs_to_the_life_of_its_key(node: &Node) {
    let client = &mut node.connect().unwrap();
    for (commands, wanted) in [
        ("BLESS SET a NO-EVICT", "ERR no such key"),
        ("BLESS CLEAR a NO-EVICT", "ERR no such key"),
        ("BLESS GET a", "ERR no such key"),
        ("OBJECT PROTECTION a", "nil"),
        ("SET a 1; BLESS SET a ALWAYS", "ERR syntax error"),
        ("BLESS SCAN 0 ALWAYS", "ERR syntax error"),
        ("BLESS SCAN 0 NO-EVICT MATCH a", "ERR syntax error"),
        ("BLESS SCAN 0 NO-EVICT COUNT", "ERR syntax error"),
        ("BLESS SCAN x NO-EVICT", "ERR invalid cursor"),
        ("bless set a no-evict", "1"),
        ("BLESS SET a NO-EVICT", "0"),
        ("SET a 2; MSET a 3 b 4; INCR a; BLESS GET a", "[NO-EVICT]"),
        ("COPY a c; BLESS GET c", "[]"),
        ("RENAME c a; RENAME a b; SET a 1; BLESS SCAN 0 NO-EVICT", "[0 [b]]"),
        ("MOVE b 1; SWAPDB 0 1; OBJECT PROTECTION b", "[blessed]"),
        ("SADD a x; SETRANGE b 500000 x; SUNIONSTORE b a; BLESS GET b", "[NO-EVICT]"),
        ("SREM b x; SADD b x; BLESS GET b", "[]"),
        ("MULTI; BLESS SET a NO-EVICT; RENAME a c; BLESS SCAN 0 NO-EVICT; EXEC", "[1 OK [0 [c]]]"),
        ("EVAL return(redis.call('bless','scan',0,'no-evict')) 0", "[0 [c]]"),
        ("MULTI; RENAME c a; BLESS CLEAR a NO-EVICT; BLESS CLEAR a NO-EVICT; EXEC", "[OK 1 0]"),
        ("BLESS GET a", "[]"),
    ] {
        expect(client, commands, wanted);
    }
    for overwrite in ["SET a 1", "MSET a 1 b 2", "RENAME b a"] {
        expect(client, "BLESS SET a NO-EVICT; PEXPIRE a 1", "1");
        while client.words("EXISTS a").unwrap().integer() == 1 {}
        expect(client, &format!("{overwrite}; BLESS GET a"), "[]");
    }
    expect(client, "FLUSHALL", "OK");
}

fn blessed_keys(node: &Node) -> usize {
    let (mut cursor, mut keys) = ("0".to_owned(), BTreeSet::new());
    loop {
        let page = node.ask(&format!("BLESS SCAN {cursor} NO-EVICT COUNT 7"));
        keys.extend(page.elements()[1].elements().iter().map(Value::text));
        cursor = page.elements()[0].text();
        if cursor == "0" {
            return keys.len();
        }
    }
}

#[test]
fn blessings_outlast_growth_a_crash_a_full_cache_and_a_backup() {
    let (mut cluster, directory) = (Cluster::start(1, &SMALL), tempfile::tempdir().unwrap());
    a_blessing_belongs_to_the_life_of_its_key(&cluster[0]);
    let client = &mut cluster[0].connect().unwrap();
    (0..100).for_each(|n| expect(client, &format!("RPUSH kept:{n} x; BLESS SET kept:{n} NO-EVICT"), "1"));
    (1..5).for_each(|_| _ = cluster.add());
    cluster.wait_ready();
    wait_for(&cluster[0], "LARDER KEYS SPREAD", "OK");
    wait_until("the replicas are spread", LIMIT, || {
        let (ranges, status) = (cluster.slots(0).map_err(|it| it.to_string())?, cluster[0].ask("LARDER STATUS").text());
        let holders = BTreeSet::from_iter(ranges.iter().flat_map(|range| &range.ports)).len();
        if holders == 5 && !status.contains("rebalancing") { Ok(()) } else { Err(status) }
    });
    cluster[0].kill();
    (1..5).for_each(|node| _ = wait_for(&cluster[node], "LARDER STATUS", "degraded: 4 of 5 nodes up"));
    wait_for(&cluster[1], "SET rq:job 1", "OK");
    wait_for(&cluster[1], "CONFIG SET maxmemory-protect @queues", "OK");
    (2..5).for_each(|node| _ = wait_for(&cluster[node], "CONFIG GET maxmemory-protect", "@queues"));
    fill(&mut cluster[2].connect().unwrap(), 20_000, 3000);
    assert_eq!((blessed_keys(&cluster[3]), cluster[3].ask("EXISTS key:0").integer()), (100, 0));
    wait_for(&cluster[4], "INFO stats", "blessed_keys:100\r");
    cluster[0].start_again();
    cluster.wait_ready();

    let (file, target) = (directory.path().join("backup.rdb"), lone("target", directory.path(), &[]));
    for (command, node) in [("backup", &cluster[0]), ("restore", &target)] {
        let (code, output) = larder(command, &file, node, &[]);
        assert_eq!(code, 0, "{output}");
    }
    assert_eq!((blessed_keys(&target), shown(&target.ask("OBJECT PROTECTION rq:job"))), (100, "[@rq]".into()));
    assert_eq!(cluster[0].ask("FLUSHALL").text(), "OK");
    a_blessing_belongs_to_the_life_of_its_key(&cluster[0]);
}

#[test]
fn status_advises_protection_and_a_full_queue_can_drain() {
    let cluster = Cluster::start(3, &[&SMALL[..], &["--maxmemory-policy", "allkeys-lru"]].concat());
    let client = &mut cluster[0].connect().unwrap();
    expect(client, "RPUSH mail:out x", "1");
    fill(client, 12_000, 3000);
    wait_for(&cluster[1], "LARDER STATUS", "add 'mail:*' to maxmemory-protect");
    assert!(!cluster[1].http("/status.json").unwrap().1.contains("mail:"));

    expect(client, "CONFIG SET maxmemory-protect mail:*", "OK");
    let mut push = |n: i64| shown(&client.command(&[b"RPUSH", format!("mail:{n}").as_bytes(), &[0; 20_000]]).unwrap());
    let (stored, refusal) = (0..2000).map(|n| (n, push(n))).find(|(_, reply)| reply != "1").unwrap();
    assert!(refusal.starts_with("OOM"), "{refusal}");
    assert_eq!(client.words("DBSIZE").unwrap().integer(), stored, "all of the cache has gone, and no job");
    wait_until("all nodes have reported the protection", LIMIT, || {
        let status = wait_for(&cluster[1], "LARDER STATUS", &format!("protected keys: mail:* {stored} "));
        (status.contains("% of a node's maxmemory") && !status.contains("were evicted")).then_some(()).ok_or(status)
    });
    assert!(!cluster[1].http("/status.json").unwrap().1.contains("mail:"));
    expect(client, "BLESS CLEAR mail:0 NO-EVICT", "0");
    expect(client, "LPOP mail:0; EXISTS mail:0", "0");

    expect(client, "CONFIG SET maxmemory-protect other", "OK");
    fill(client, 12_000, 3000);
    expect(client, "KEYS mail:*", "[]");
}

#[test]
fn the_default_policy_spares_jobs_and_its_error_names_the_alternative() {
    const JOBS: &str = "RPUSH mail 1; HSET job:1 a 1; ZADD due 1 a; SADD workers a; XADD events * a 1; JSON.SET cart $ 1; \
                        SET arq:job:1 a EX 900; SET rq:lock a";
    const EXISTS: &str = "EXISTS mail job:1 due workers events cart arq:job:1 rq:lock";
    for nodes in [1, 3] {
        let cluster = Cluster::start(nodes, &SMALL);
        let client = &mut cluster[nodes - 1].connect().unwrap();
        let value = "v".repeat(20_000);
        let overfill = |client: &mut Client, name: &str| {
            (0..2000).for_each(|key| expect(client, &format!("SET {name}:{key} {value}"), "OK"));
        };
        expect(client, "CONFIG GET maxmemory-policy", "[maxmemory-policy cache-lru]");
        expect(client, &format!("{JOBS}; SET page a; RPUSH recent 1; EXPIRE recent 900; {EXISTS}"), "8");
        overfill(client, "first");
        expect(client, EXISTS, "8");
        expect(client, "EXISTS page recent", "0");
        expect(client, "OBJECT PROTECTION mail", "[cache-lru]");
        expect(client, "EXPIRE due 900", "1");
        overfill(client, "second");
        expect(client, "EXISTS due mail", "1");

        let mut pushes = (0..2000).map(|_| shown(&client.words(&format!("RPUSH mail {value}")).unwrap()));
        let error = pushes.find(|reply| reply.starts_with("OOM")).unwrap();
        assert!(error.contains("maxmemory-policy allkeys-lru would evict them"), "{error}");
        wait_for(&cluster[0], "LARDER STATUS", "maxmemory-policy allkeys-lru evicts them");
        expect(client, "CONFIG SET maxmemory-policy allkeys-lru", "OK");
        overfill(client, "third");
        expect(client, EXISTS, "0");
    }
}

#[test]
fn a_write_behind_a_flush_finds_its_memory() {
    let cluster = Cluster::start(3, &[&SMALL[..], &["--keys", "spread", "--maxmemory-policy", "noeviction"]].concat());
    let client = &mut cluster[1].connect().unwrap();
    let value = "v".repeat(50_000);
    for _ in 0..10 {
        let mut replies = (0..2000).map(|key| shown(&client.words(&format!("SET {key} {value}")).unwrap()));
        assert!(replies.any(|reply| reply.starts_with("OOM")));
        expect(client, "FLUSHALL", "OK");
        (0..24).for_each(|key| expect(client, &format!("SET {key} {value}"), "OK"));
    }
}
