//! Leases, tags and stale values on real nodes.

use cluster_tests::process::{Client, Cluster, NO_MERGES_BY_LOAD, Node, run_larder, wait_until};
use larder_client::{Caching, Error, Larder};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const KEYS: usize = 300;

fn lease(client: &mut Client, key: &str) -> String {
    let reply = client.say(&format!("CACHE.GET {key} LEASE 60000"));
    reply.rsplit(' ').next().filter(|token| token.len() > 16).unwrap_or_else(|| panic!("{reply}")).to_owned()
}

fn start_waiting(node: &Node, key: &str) -> Client {
    let mut client = node.connect().unwrap();
    client.queue(&[b"CACHE.GET", key.as_bytes(), b"LEASE", b"60000", b"WAIT", b"60000"]);
    client.flush().unwrap();
    client
}

fn until_waiting(node: &Node, count: usize) {
    wait_until("the clients wait", LIMIT, || {
        let waiting = node.metric::<f64>("larder_cache_waiters");
        (waiting == count as f64).then_some(()).ok_or(waiting.to_string())
    });
}

/// Stores keys with the tags `even` and `odd`.
fn fill(client: &mut Client) {
    (0..KEYS).for_each(|key| {
        assert_eq!(client.say(&format!("CACHE.SET k{key} v TAGS 1 {}", ["even", "odd"][key % 2])), "OK")
    });
}

fn count(node: &Node) -> usize {
    let command = format!("EXISTS {}", (0..KEYS).map(|key| format!("k{key}")).collect::<Vec<_>>().join(" "));
    wait_until("the keys are served", LIMIT, || node.connect().unwrap().say(&command).parse::<usize>()).0
}

#[test]
fn waiting_clients_get_the_value_or_the_lease_also_after_a_failover() {
    let mut cluster = Cluster::start(3, &["--partitions", "1", "--cache-max-waiters", "200"]);
    let (leader, follower) = (cluster.foremost_leader(), (cluster.foremost_leader() + 1) % 3);
    let mut client = cluster[follower].connect().unwrap();
    let first = lease(&mut client, "k");
    assert_eq!(client.say("CACHE.GET k LEASE 100 WAIT 30"), "miss nil nil");
    let mut next = start_waiting(&cluster[follower], "k");
    until_waiting(&cluster[follower], 1);
    assert_eq!(client.say(&format!("CACHE.RELEASE k {first}")), "1");
    let token = next.read().unwrap().elements()[2].text();
    let mut others: Vec<_> = (0..200).map(|_| start_waiting(&cluster[follower], "k")).collect();
    until_waiting(&cluster[follower], 200);
    assert!(client.say("CACHE.GET k WAIT 9").contains("cache-max-waiters is 200"));
    cluster[leader].kill();
    assert_eq!(client.say(&format!("CACHE.SET k v TOKEN {token}")), "OK");
    others.iter_mut().for_each(|other| assert_eq!(other.read().unwrap().shown(), "hit v nil"));
    assert_eq!(cluster[follower].metric::<f64>("larder_cache_computations_saved_total"), 200.0);
    // A holder that fails silently.
    assert_ne!(client.say("CACHE.GET other LEASE 200"), "miss nil nil");
    assert_ne!(start_waiting(&cluster[follower], "other").read().unwrap().shown(), "miss nil nil");
}

#[test]
fn invalidations_reach_all_partitions_and_free_their_keys() {
    for (nodes, keys) in [(1, "auto"), (3, "together"), (4, "spread")] {
        let cluster = Cluster::start(nodes, &["--keys", keys, "--notify-keyspace-events", "Ex"]);
        let (mut client, mut subscriber) = (cluster[nodes - 1].connect().unwrap(), cluster[0].connect().unwrap());
        subscriber.say("SUBSCRIBE __keyevent@0__:expired");
        fill(&mut client);
        let (slow, other) = (lease(&mut client, "slow"), lease(&mut client, "other"));
        assert_eq!(client.say("CACHE.INVALIDATE TAGS 2 odd unused"), "OK");
        (0..nodes).for_each(|node| assert_eq!(count(&cluster[node]), KEYS / 2));
        assert_eq!(client.say(&format!("CACHE.SET slow v TOKEN {slow} TAGS 1 odd")), "nil");
        let script = "EVAL redis.call('get','a');redis.call('get','b');return(redis.call('cache.set',unpack(ARGV))) 0";
        assert_eq!(client.say(&format!("{script} other v TOKEN {other} TAGS 1 even")), "OK");
        (0..KEYS / 2).for_each(|_| assert!(subscriber.read().unwrap().shown().ends_with(['1', '3', '5', '7', '9'])));
        cluster[0].wait_reply("DBSIZE", &(KEYS / 2 + 1).to_string());
        client.say("RENAME k0 moved");
        client.say("HSET k:hash f v");
        assert_eq!(client.say("CACHE.INVALIDATE STALE KEYS 2 k2 k4"), "OK");
        assert_eq!(client.say("CACHE.MGET 4 k2 k6 k:hash k1"), "stale v nil hit v nil miss nil nil miss nil nil");
        let transaction = ["MULTI", "CACHE.SET a v", "RENAME a b", "CACHE.MGET 2 k2 k:hash", "DEL b", "EXEC"];
        assert_eq!(transaction.map(|it| client.say(it))[5], "OK OK stale v nil miss nil nil 1");
        let leased = client.words("CACHE.MGET 3 k4 k6 k1 LEASE 100").unwrap();
        assert_eq!(
            Vec::from_iter(leased.elements().iter().map(|one| one.shown().ends_with("nil"))),
            [false, true, false]
        );
        assert_eq!(client.say("CACHE.INVALIDATE PREFIX k"), "OK");
        assert_eq!(client.say("CACHE.MGET 3 k2 k6 moved"), "miss nil nil miss nil nil hit v nil");
        assert_eq!(client.say("CACHE.INVALIDATE TAGS 1 even"), "OK");
        assert_eq!(client.say("KEYS *"), "");
    }
}

#[test]
fn tags_survive_restarts_and_joins_but_no_loss_or_backup() {
    let mut cluster = Cluster::start(1, &[NO_MERGES_BY_LOAD, "--save", "3600 1"]);
    let mut client = cluster[0].connect().unwrap();
    fill(&mut client);
    let token = lease(&mut client, "leased");
    client.say("SET plain v");
    cluster[0].stop(LIMIT);
    cluster[0].start_again();
    cluster.wait_ready();
    cluster[0].wait_reply(&format!("CACHE.SET leased v TOKEN {token}"), "OK");
    assert_eq!(count(&cluster[0]), KEYS);
    cluster[0].wait_reply("CACHE.INVALIDATE TAGS 1 odd", "OK");
    // The checkpoint has the keys, but not their invalidation.
    cluster[0].kill();
    cluster[0].start_again();
    cluster.wait_ready();
    assert_eq!(count(&cluster[0]), 0);
    cluster[0].wait_reply("GET plain", "v");
    fill(&mut cluster[0].connect().unwrap());
    (0..3).for_each(|_| _ = cluster.add());
    cluster.wait_ready();
    cluster.wait_balanced();
    cluster[3].wait_reply("CACHE.INVALIDATE TAGS 1 odd", "OK");
    assert_eq!(count(&cluster[2]), KEYS / 2);
    let (file, node) = (cluster[0].data_dir().join("backup").display().to_string(), cluster[1].address().to_string());
    for command in [&["backup"][..], &["restore", "--flush"]] {
        let output = run_larder(&[command, &[&file, "--node", &node]].concat()).unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    assert_eq!(count(&cluster[0]), 0);
    cluster[0].wait_reply("GET plain", "v");
}

#[test]
fn permissions_and_feeds_apply_at_every_node() {
    let cluster = Cluster::start(3, &[]);
    let (mut admin, mut user) = (cluster[0].connect().unwrap(), cluster[1].connect().unwrap());
    admin.say("ACL SETUSER shop on >secret ~shop:* %R~public:* +@all");
    cluster[1].wait_reply("AUTH shop secret", "OK");
    user.say("AUTH shop secret");
    for words in ["TAGS 1 shop:a", "STALE PREFIX shop:", "KEYS 1 shop:a"] {
        assert_eq!(user.say(&format!("CACHE.INVALIDATE {words}")), "OK");
    }
    for words in ["TAGS 2 shop:a other", "PREFIX sho", "STALE KEYS 1 public:a", "TAGGED"] {
        assert!(user.say(&format!("CACHE.INVALIDATE {words}")).starts_with("NOPERM"), "{words}");
    }
    assert_eq!(user.say("CACHE.GET public:a"), "miss nil nil");
    ["CACHE.GET public:a LEASE 9", "CACHE.FEED f OFF"]
        .iter()
        .for_each(|it| assert!(user.say(it).starts_with("NOPERM")));
    fill(&mut admin);
    assert_eq!(admin.say("CACHE.FEED f AT 1000 MAXLAG 60000"), "OK");
    (0..3).for_each(|node| assert_eq!(count(&cluster[node]), 0));
    // These show a node's own replicas, which may not have applied the entry yet.
    let lag = "larder_cache_feed_lag_seconds{database=\"0\",feed=\"f\"}";
    wait_until("the lag is shown", LIMIT, || {
        let (page, status) = (cluster[2].http("/metrics").unwrap().1, admin.say("LARDER STATUS"));
        (page.contains(lag) && status.contains("the feed f lags or is down")).then_some(()).ok_or(status)
    });
    assert!(cluster[2].metric::<f64>(lag) > 60.0);
    // Leases go on working, and a new value is served for the lag that the feed may have.
    let token = lease(&mut admin, "k1");
    assert_eq!(admin.say("CACHE.GET k1 LEASE 9"), "miss nil nil");
    assert_eq!(admin.say(&format!("CACHE.SET k1 v TOKEN {token} TAGS 1 odd")), "OK");
    assert_eq!(count(&cluster[1]), 1);
    let now = admin.words("TIME").unwrap().elements()[0].text();
    assert_eq!(admin.say(&format!("CACHE.FEED f AT {now}000 MAXLAG 60000")), "OK");
    assert_eq!(count(&cluster[1]), KEYS);
}

#[test]
fn invalidations_and_feeds_tear_no_distributed_transaction() {
    let cluster = Cluster::start(3, &["--keys", "spread"]);
    let (mut client, mut other) = (cluster[0].connect().unwrap(), cluster[1].connect().unwrap());
    assert_eq!([client.say("SADD a 1 2"), client.say("SADD b 3")], ["2", "1"]);
    let mut run = |commands: &[&str]| commands.iter().fold(String::new(), |_, command| client.say(command));
    std::thread::scope(|scope| {
        let disturber = scope.spawn(move || {
            for _ in 0..150 {
                let commands = ["INVALIDATE PREFIX p:", "FEED f AT 1 MAXLAG 1", "INVALIDATE PREFIX p:", "FEED f OFF"];
                commands.iter().for_each(|it| assert_eq!(other.say(&format!("CACHE.{it}")), "OK"));
            }
        });
        while !disturber.is_finished() {
            let members = run(&["MULTI", "SUNIONSTORE p:all a b", "SADD p:all x", "EXEC", "SCARD p:all"]);
            assert!(["0", "4"].contains(&&*members), "{members}");
            if run(&["CACHE.SET k old TAGS 1 t", "MULTI", "SET k new NX", "SET c 1", "SET d 1", "EXEC"]) == "OK OK OK" {
                assert_eq!(run(&["GET k"]), "new");
            }
        }
    });
}

#[test]
fn new_partitions_hide_tagged_keys_while_a_feed_is_down() {
    let mut cluster = Cluster::start(3, &["--partitions", "1"]);
    cluster[0].wait_reply("CACHE.FEED f AT 1 MAXLAG 1", "OK");
    cluster.add();
    cluster.wait_ready();
    wait_until("the partition has split", LIMIT, || {
        let ranges = cluster.slots(0).map_err(|error| error.to_string())?;
        (ranges.len() > 1).then_some(()).ok_or(format!("{ranges:?}"))
    });
    fill(&mut cluster[3].connect().unwrap());
    assert_eq!(count(&cluster[1]), 0);
    cluster[2].wait_reply("CACHE.FEED f OFF", "OK");
    assert_eq!(count(&cluster[1]), KEYS);
}

#[test]
fn thousands_of_keys_are_invalidated_while_keys_migrate() {
    const NAMED: usize = 4096;
    let cluster = Cluster::start(3, &["--keys", "spread", "--partitions", "3"]);
    let mut client = cluster[0].connect().unwrap();
    let words = |keys: std::ops::Range<usize>, value| keys.map(|key| format!(" key:{key}{value}")).collect::<String>();
    (0..100).for_each(|batch| _ = client.call(&format!("MSET{}", words(batch * 1000..(batch + 1) * 1000, " v"))));
    let named = words(0..NAMED, "");
    client.call("LARDER AFFINITY ADD g key:*");
    wait_until("the keys have migrated", LIMIT, || {
        assert_eq!(client.say(&format!("CACHE.INVALIDATE KEYS {NAMED}{named}")), "OK");
        let groups = client.say("LARDER AFFINITY LIST JSON");
        groups.contains("\"active\"").then_some(()).ok_or(groups)
    });
    assert_eq!(client.say(&format!("EXISTS{named}")), "0");
    assert_eq!(client.say("DBSIZE"), (100_000 - NAMED).to_string());
}

#[test]
fn a_thousand_tasks_of_the_rust_client_compute_once() {
    let (cluster, computed) = (Cluster::start(3, &[]), Arc::new(AtomicU64::new(0)));
    let (caching, node) = (Caching::ttl(LIMIT).tags(["t", "u"]).lease(LIMIT).wait(LIMIT), cluster[1].address());
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let cache = Larder::connect([node.to_string()]).await.unwrap();
        let fail = || async { Err::<u64, _>(Error::Invalid("the database is down".into())) };
        assert!(cache.get_or_compute("k", &caching, fail).await.is_err());
        let task = |_| {
            let (cache, caching, computed) = (cache.clone(), caching.clone(), Arc::clone(&computed));
            let compute = move || async move { Ok::<_, Error>(computed.fetch_add(1, Ordering::Relaxed) + 7) };
            tokio::spawn(async move { cache.get_or_compute("k", &caching, compute).await })
        };
        for task in Vec::from_iter((0..1000).map(task)) {
            assert_eq!(task.await.unwrap().unwrap(), 7);
        }
        let slow = || async { cache.run(("CACHE.INVALIDATE", "TAGS", 1, "u")).await.map(|()| "old".to_owned()) };
        assert_eq!(cache.get_or_compute("slow", &caching, slow).await.unwrap(), "old");
        assert_eq!(cache.call::<u64>(("EXISTS", "k", "slow")).await.unwrap(), 0);
    });
}

#[test]
fn a_value_that_is_not_stored_serves_those_who_waited_before_its_token() {
    for (nodes, keys) in [(1, "auto"), (4, "spread")] {
        let cluster = Cluster::start(nodes, &["--keys", keys]);
        let (node, mut client) = (&cluster[nodes - 1], cluster[0].connect().unwrap());
        let ticket = |client: &mut Client, key: &str| {
            client.say(&format!("CACHE.GET {key} DETAILS")).strip_prefix("miss nil nil nil ").unwrap().to_owned()
        };
        for (key, event, option) in
            [("a", "CACHE.INVALIDATE TAGS 1 t", ""), ("b", "DEL b", ""), ("c", "PING", " NOSTORE")]
        {
            let first = lease(&mut client, key);
            let early = ticket(&mut client, key);
            assert_eq!(client.say(&format!("CACHE.RELEASE {key} {first}")), "1");
            let second = lease(&mut client, key);
            let late = ticket(&mut client, key);
            client.say(event);
            if key == "b" {
                lease(&mut client, key);
            }
            let mut waiting = node.connect().unwrap();
            waiting.queue(&[b"CACHE.GET", key.as_bytes(), b"WAIT", b"60000", b"SINCE", early.as_bytes()]);
            waiting.flush().unwrap();
            until_waiting(node, 1);
            assert_eq!(client.say(&format!("CACHE.SET {key} v TOKEN {second} TAGS 1 t{option}")), "nil");
            assert_eq!(waiting.read().unwrap().shown(), "stale v nil");
            assert_eq!(client.say(&format!("CACHE.GET {key} SINCE {late}")), "miss nil nil");
            until_waiting(node, 0);
        }
    }
}

#[test]
fn a_computed_value_inherits_from_its_inputs_and_is_not_stored_after_a_stale_one() {
    let cluster = Cluster::start(1, &[]);
    let mut client = cluster[0].connect().unwrap();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let cache = Larder::connect(&[cluster.addresses()[0].to_string()]).await.unwrap();
        let (plain, tagged, row) = (Caching::default(), Caching::default().tags("prices:1"), AtomicU64::new(1));
        let price = || cache.get_or_compute("price", &tagged, || async { Ok::<_, Error>(row.load(Ordering::Relaxed)) });
        let fragment = || cache.get_or_compute("fragment", &plain, price);
        let page = || cache.get_or_compute("page", &plain, fragment);
        // The page reads a hit, whose call names no tag.
        assert_eq!((fragment().await.unwrap(), page().await.unwrap()), (1, 1));
        assert_eq!(client.say("EXISTS price fragment page"), "3");
        row.store(2, Ordering::Relaxed);
        assert_eq!(client.say("CACHE.INVALIDATE STALE TAGS 1 prices:1"), "OK");
        let token = lease(&mut client, "price");
        assert_eq!(page().await.unwrap(), 1);
        assert_eq!(client.say("EXISTS price fragment page"), "0");
        assert_eq!(client.say(&format!("CACHE.RELEASE price {token}")), "1");
        assert_eq!(page().await.unwrap(), 2);
    });
}
