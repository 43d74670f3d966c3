//! Affinity rules and splits: keys migrate between partitions, and no client notices.

use cluster_tests::process::{Client, Cluster, NO_COMPRESSION, SHARDED, Value, run_larder, wait_until};
use rustix::process::Signal;
use serde_json::Value as Json;
use std::net::SocketAddr;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);
const KEYS: usize = 2000;

fn connect(cluster: &Cluster, node: usize) -> Client {
    Client::connect(cluster[node].address(), LIMIT).unwrap()
}

/// GET on a cluster port, after at most one redirect.
fn get_at_master(client: &mut Client, key: &str) -> String {
    let command = format!("GET {key}");
    match client.words(&command).unwrap() {
        Value::Error(moved) if moved.starts_with("MOVED ") => {
            Client::connect(moved.rsplit(' ').next().unwrap().parse().unwrap(), LIMIT).unwrap().say(&command)
        }
        reply => reply.text(),
    }
}

fn json(client: &mut Client, command: &str) -> Json {
    serde_json::from_str(&client.call(command).text()).unwrap()
}

/// Waits until there are rules and all are active, calling `meanwhile`. Returns their list.
fn until_active(client: &mut Client, mut meanwhile: impl FnMut(&mut Client)) -> Json {
    let look = || {
        meanwhile(client);
        let list = json(client, "LARDER AFFINITY LIST JSON");
        let rules = list["rules"].as_array().unwrap();
        if !rules.is_empty() && rules.iter().all(|rule| rule["state"] == "active") { Ok(list) } else { Err(list) }
    };
    wait_until("active rules", LIMIT, look).0
}

/// Waits until nothing moves, and so many partitions have slots and groups.
fn until_layout(client: &mut Client, wanted: (usize, usize), mut meanwhile: impl FnMut(&mut Client)) {
    wait_until("the layout", LIMIT, || {
        meanwhile(client);
        let status = json(client, "LARDER STATUS JSON");
        let count = |has: fn(&&Json) -> bool| status["partitions"].as_array().unwrap().iter().filter(has).count();
        let found = (count(|it| it["first_slot"] != 16384), count(|it| it["groups"] != 0));
        let is_calm = status["migration_percent"].is_null() && status["moves"][0].is_null();
        if is_calm && found == wanted { Ok(()) } else { Err(status) }
    });
}

fn fill(client: &mut Client) {
    client.call(&(0..KEYS).fold("MSET".to_owned(), |command, key| command + &format!(" key:{key} {key}")));
}

fn check(client: &mut Client) {
    let values = client.call(&(0..KEYS).fold("MGET".to_owned(), |command, key| command + &format!(" key:{key}")));
    assert!(values.elements().iter().map(Value::text).eq((0..KEYS).map(|key| key.to_string())), "a value is wrong");
    assert_eq!(client.call("KEYS key:*").elements().len(), KEYS);
}

fn restart_all(cluster: &mut Cluster, signal: Signal) -> Client {
    (0..cluster.len()).for_each(|node| cluster[node].signal(signal));
    for node in 0..cluster.len() {
        if signal == Signal::KILL { cluster[node].kill() } else { _ = cluster[node].wait_exit(LIMIT) }
    }
    (0..cluster.len()).for_each(|node| cluster[node].start_again());
    cluster.wait_ready();
    connect(cluster, 0)
}

#[test]
fn one_node_grows_to_five_learns_a_queue_and_shrinks_again() {
    const JOB: &str = "EVAL redis.call('HSET','queue:'..redis.call('LPUSH',KEYS[1],1),'a',1)\
                       return(redis.call('INCR',KEYS[2])) 2 queue:wait queue:id";
    let mut cluster = Cluster::start(1, &["--partitions", "2"]);
    let (client, mut jobs) = (&mut connect(&cluster, 0), 0);
    let mut work = |client: &mut Client| {
        jobs += 1;
        assert_eq!(client.call(JOB).integer(), jobs);
        assert_eq!(client.call("DBSIZE").integer(), KEYS as i64 + 2 + jobs);
    };
    fill(client);
    work(client);
    (0..4).for_each(|_| _ = cluster.add());
    // In single-partition mode, only the declared ones are learned. Their prefix replaces them afterwards.
    wait_until("the prefix", LIMIT, || {
        let rule = until_active(client, &mut work)["rules"][0].take();
        if rule["pattern"] == "queue:*" && rule["learned"] == true { Ok(()) } else { Err(rule) }
    });
    until_layout(client, (5, 1), &mut work);
    let committed =
        |client: &mut Client| json(client, "LARDER STATUS JSON")["transactions"]["committed"].as_u64().unwrap();
    // A node with an outdated key map needs one transaction to learn the new one.
    (0..5).for_each(|node| work(&mut connect(&cluster, node)));
    let before = committed(client);
    (0..5).for_each(|node| work(&mut connect(&cluster, node)));
    assert_eq!(committed(client), before);
    let nodes = json(client, "LARDER STATUS JSON")["nodes"].take();
    assert!(nodes.as_array().unwrap().iter().all(|node| node["copies"].as_u64() > Some(2)), "{nodes}");
    check(client);
    (3..5).for_each(|node| _ = client.call(&format!("LARDER DRAIN {}", cluster[node].address())));
    until_layout(client, (1, 0), &mut work);
    check(client);
}

#[test]
fn values_ttls_and_blocked_clients_move_with_their_keys_and_cause_no_notification() {
    let cluster = Cluster::start(3, &["--keys", "spread", "--notify-keyspace-events", "KA"]);
    let [client, popper, reader, subscriber] = &mut [0, 1, 2, 1].map(|node| connect(&cluster, node));
    for command in [
        "SET q:string a EX 1000",
        "HSET q:hash a 1",
        "HEXPIRE q:hash 999 FIELDS 1 a",
        "ZADD {q:tag}z 1 a",
        "XGROUP CREATE q:stream g 0 MKSTREAM",
        "COPY q:hash q:hash DB 3",
    ] {
        client.call(command);
    }
    let payload = client.call("DUMP q:string");
    let Value::Bulk(Some(payload)) = &payload else { panic!("{payload:?}") };
    client.command(&[b"RESTORE", b"q:old", b"0", payload, b"IDLETIME", b"500"]).unwrap();
    let reads = [
        "DUMP q:string",
        "PEXPIRETIME q:string",
        "DUMP {q:tag}z",
        "SELECT 3",
        "HPEXPIRETIME q:hash FIELDS 1 a",
        "SELECT 0",
        "DBSIZE",
    ];
    let before = reads.map(|read| client.call(read));
    for (blocked, command) in
        [(&mut *popper, "BLPOP q:list other 0"), (&mut *reader, "XREADGROUP GROUP g c BLOCK 0 STREAMS q:stream >")]
    {
        blocked.queue(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        blocked.flush().unwrap();
    }
    subscriber.call("SUBSCRIBE __keyspace@0__:q:string");
    let larder =
        |action| run_larder(&["affinity", action, "q:*", "--node", &cluster[2].address().to_string()]).unwrap();
    assert!(larder("add").status.success());
    until_active(client, |_| {});
    assert_eq!(json(client, "LARDER AFFINITY LIST JSON")["rules"][0]["keys"], 6);
    assert_eq!(reads.map(|read| client.call(read)), before);
    assert!(client.call("OBJECT IDLETIME q:old").integer() >= 500);
    for node in 0..3 {
        let address = SocketAddr::new(cluster[node].address().ip(), cluster[node].ports().cluster);
        let aware = &mut Client::connect(address, LIMIT).unwrap();
        until_active(aware, |_| {});
        assert_eq!(get_at_master(aware, "q:string"), "a");
        assert!(
            matches!(aware.words("MGET q:string q:old").unwrap(), Value::Error(error) if error.starts_with("CROSSSLOT"))
        );
        let slot = aware.call("CLUSTER KEYSLOT q:string").integer();
        assert_eq!(aware.call(&format!("CLUSTER COUNTKEYSINSLOT {slot}")).integer(), 1);
    }
    client.call("RPUSH q:list a");
    assert_eq!(popper.read().unwrap().elements()[1].text(), "a");
    assert!(larder("drop").status.success());
    assert!(String::from_utf8_lossy(&larder("drop").stderr).contains("no rule has the pattern q:*"));
    until_layout(client, (12, 0), |_| {});
    assert_eq!(reads.map(|read| client.call(read)), before);
    client.call("XADD q:stream * a 1");
    assert_eq!(reader.read().unwrap().elements().len(), 1);
    client.call("APPEND q:string b");
    assert_eq!(subscriber.read().unwrap().elements()[2].text(), "append");
}

#[test]
fn a_key_that_is_too_large_is_served_where_it_is_until_it_shrinks() {
    let cluster = Cluster::start(1, &["--keys", "spread"]);
    let client = &mut connect(&cluster, 0);
    client.call("SETRANGE {q}large 70000000 a");
    client.call("LARDER AFFINITY ADD q q");
    assert!(until_active(client, |_| {})["notes"][0].as_str().unwrap().starts_with("{q}large is too large"));
    assert_eq!(client.call("EVAL return(redis.call('STRLEN','{q}large')) 1 {q}small").integer(), 70_000_001);
    client.call("MSET {q}small a {q}large b");
    wait_until("both keys", LIMIT, || {
        let list = json(client, "LARDER AFFINITY LIST JSON");
        if list["rules"][0]["keys"] == 2 && list["notes"][0].is_null() { Ok(()) } else { Err(list) }
    });
    assert_eq!(client.call("GET {q}large").text(), "b");
}

#[test]
fn large_values_move_in_pieces_through_a_full_cache() {
    let cluster =
        Cluster::start(3, &[&SHARDED[..], &[NO_COMPRESSION, "--maxmemory=64mb", "--appendonly=yes"]].concat());
    let client = &mut connect(&cluster, 0);
    let text = "x".repeat(1000);
    // The list is pinned first, and exceeds the share of working memory by about 2 % of the keys.
    for number in 0..9000 {
        client.queue(&[b"RPUSH", b"q:list", format!("{number}{text}").as_bytes()]);
        client.queue(&[b"XADD", b"q:stream", b"*", b"field", &text.as_bytes()[..200]]);
    }
    (0..60_000).for_each(|number| client.queue(&[b"SET", format!("key:{number}").as_bytes(), text.as_bytes()]));
    client.flush().unwrap();
    (0..78_000).for_each(|_| assert!(!matches!(client.read().unwrap(), Value::Error(_))));
    ["XGROUP CREATE q:stream g 0", "XREADGROUP GROUP g c STREAMS q:stream >", "EXPIRE q:list 3600"]
        .iter()
        .for_each(|command| _ = client.call(command));
    let reads =
        ["LRANGE q:list 5990 6010", "LLEN q:list", "PEXPIRETIME q:list", "XPENDING q:stream g", "XLEN q:stream"];
    let (before, keys) = (reads.map(|read| client.call(read)), client.call("DBSIZE").integer());
    assert!(keys < 60_000, "the cache is full");
    client.call("LARDER AFFINITY ADD q q:*");
    wait_until("both keys have moved", LIMIT, || {
        let list = until_active(client, |_| {});
        if list["rules"][0]["keys"] == 2 && list["notes"][0].is_null() { Ok(()) } else { Err(list) }
    });
    assert_eq!(reads.map(|read| client.call(read)), before);
    let left = client.call("DBSIZE").integer();
    assert!(left > keys / 10 * 9, "{left} of {keys} keys are left");
}

#[test]
fn checkpoints_from_before_and_after_a_migration_have_all_keys() {
    let mut cluster = Cluster::start(3, &["--keys", "spread", "--save", "3600 1"]);
    let mut client = connect(&cluster, 0);
    fill(&mut client);
    client.call("SAVE");
    client.call("LARDER AFFINITY ADD g key:1*");
    for signal in [Signal::KILL, Signal::TERM] {
        until_active(&mut client, check);
        client = restart_all(&mut cluster, signal);
    }
    until_active(&mut client, check);
    wait_until("the restarted nodes have reported their memory", LIMIT, || {
        match client.words("LARDER KEYS TOGETHER").unwrap() {
            Value::Error(error) if error.contains("does not answer") => Err(error),
            reply => Ok(reply.text()),
        }
    });
    wait_until("the merge", LIMIT, || {
        (json(&mut client, "LARDER STATUS JSON")["together"] == true).then_some(()).ok_or("not yet")
    });
    check(&mut client);
    check(&mut restart_all(&mut cluster, Signal::KILL));
}

#[test]
fn the_write_ahead_log_of_a_single_node_replays_a_migration() {
    let mut cluster = Cluster::start(1, &["--keys", "spread", "--appendonly", "yes"]);
    let client = &mut connect(&cluster, 0);
    fill(client);
    client.call("LARDER AFFINITY ADD g key:1* last");
    until_active(client, check);
    client.call("SET last 1");
    let client = &mut restart_all(&mut cluster, Signal::KILL);
    check(client);
    assert_eq!(client.call("GET last").text(), "1");
}

#[test]
fn a_group_that_does_not_fit_is_refused_or_reported_and_can_be_dropped() {
    const ITEMS: usize = 10_000;
    const FREED: usize = 1000;
    let cluster = Cluster::start(
        3,
        &[NO_COMPRESSION, "--replicas", "2", "--maxmemory", "40mb", "--maxmemory-policy", "noeviction"],
    );
    let client = &mut connect(&cluster, 0);
    until_layout(client, (12, 0), |_| {});
    for key in 0..ITEMS {
        client.call(&format!("SETRANGE user:{}:{key} 4000 a", key % 3));
    }
    let refused = format!("{:?}", client.words("LARDER AFFINITY ADD g user:*"));
    assert!(refused.contains("more than half of the smallest node's 40"), "{refused}");
    assert!(json(client, "LARDER AFFINITY LIST JSON")["rules"][0].is_null());
    // Under the limit of a group, but not within the memory that is left.
    let is_stored = |client: &mut Client, key| {
        !matches!(client.words(&format!("SETRANGE fill:{key} 4000 a")).unwrap(), Value::Error(_))
    };
    let filled = (0..).take_while(|key| is_stored(client, *key)).count();
    client.call(&(0..FREED).fold("DEL".to_owned(), |command, key| command + &format!(" user:1:{}", 3 * key + 1)));
    client.call("LARDER AFFINITY ADD g user:0:*");
    let until_stalled = |client: &mut Client, wanted| {
        wait_until("the report", LIMIT, || {
            let status = client.call("LARDER STATUS").text();
            if status.contains("key migration has stalled") == wanted { Ok(()) } else { Err(status) }
        })
    };
    until_stalled(client, true);
    client.call("LARDER AFFINITY DROP user:0:*");
    until_layout(client, (12, 0), |_| {});
    until_stalled(client, false);
    assert_eq!(client.call("DBSIZE").integer(), (ITEMS + filled - FREED) as i64);
}
