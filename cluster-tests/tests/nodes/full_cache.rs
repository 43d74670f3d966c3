//! A full cache: the order of eviction on five nodes, the bounds of working memory, and what status says of trouble.

use cluster_tests::process::{Client, Cluster, NO_COMPRESSION, Value, View};
use larder_protocol::slot::slot_of;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::ops::Range;

const MIB: u64 = 1 << 20;
const EVENTS: View<'_> = View::Reply("LARDER EVENTS");

/// Sends a command for each of these keys, in pipelines. None may fail.
fn for_keys(client: &mut Client, command: &str, keys: Range<usize>, rest: &[&[u8]]) {
    for batch in Vec::from_iter(keys).chunks(25) {
        batch.iter().for_each(|key| client.queue(&[&[command.as_bytes(), key.to_string().as_bytes()], rest].concat()));
        client.flush().unwrap();
        for reply in batch.iter().map(|_| client.read().unwrap()) {
            assert!(!matches!(reply, Value::Error(_)), "{command}: {reply:?}");
        }
    }
}

fn set(client: &mut Client, keys: Range<usize>) {
    for_keys(client, "SET", keys, &[&[b'v'; 8000]]);
}

/// The keys 0 to 999 are written first, but read after all others, at all nodes.
#[test]
fn a_full_node_of_five_loses_its_oldest_keys_under_any_leader() {
    let cluster = Cluster::start(5, &[NO_COMPRESSION, "--keys", "spread", "--maxmemory", "256mb"]);
    let mut clients: Vec<Client> = (0..5).map(|node| cluster[node].connect().unwrap()).collect();
    set(&mut clients[0], 0..4000);
    let wait_idle = |key| {
        let command = format!("OBJECT IDLETIME {key}");
        cluster[0].wait_view(View::Reply(&command), "the key is idle", |seconds| seconds.parse() != Ok(0));
    };
    wait_idle(3999);
    (0..5).for_each(|node| for_keys(&mut clients[node], "GET", 200 * node..200 * (node + 1), &[]));
    set(&mut clients[0], 4000..4001);
    wait_idle(4000);

    let status = cluster[0].status();
    let is_held = |key: &usize| {
        let slot = Some(u64::from(slot_of(key.to_string().as_bytes())));
        let mut partitions = status["partitions"].as_array().unwrap().iter();
        let own = partitions.find(|it| (it["first_slot"].as_u64()..=it["last_slot"].as_u64()).contains(&slot));
        own.unwrap()["copies"].as_array().unwrap().contains(&1.into())
    };
    let limit = clients[0].info("used_memory_dataset") * 9 / 10;
    clients[0].call(&format!("CONFIG SET maxmemory {limit}"));
    cluster[0].wait_view(View::Status, "the node has room", |_| {
        cluster[0].connect().unwrap().info("used_memory_dataset") <= limit
    });
    let kept: BTreeSet<usize> =
        clients[0].call("KEYS *").elements().iter().map(|key| key.text().parse().unwrap()).collect();
    let evicted: Vec<usize> = (0..4000).filter(|key| !kept.contains(key)).collect();
    let wrong: Vec<_> = evicted.iter().filter(|key| **key < 1000 || !is_held(key)).collect();
    assert!(evicted.len() > 100 && wrong.is_empty(), "{wrong:?} of {} evicted keys", evicted.len());
}

#[test]
fn a_node_that_missed_too_much_resyncs_and_costs_no_keys() {
    let mut cluster = Cluster::start(3, &[NO_COMPRESSION, "--keys", "together", "--maxmemory", "32mb"]);
    let leader = cluster.foremost_leader();
    let (mut client, absent) = (cluster[leader].connect().unwrap(), (leader + 1) % 3);
    set(&mut client, 0..5000);
    let keys = client.call("DBSIZE").integer();
    cluster[absent].signal(Signal::STOP);
    set(&mut client, 5000..9000);
    cluster[absent].signal(Signal::CONT);
    set(&mut client, 9000..10_000);
    cluster[absent].wait_view(View::Metrics, "it has discarded its items", |page| {
        page.contains("\nlarder_replicas_discarded_total ") && !page.contains("\nlarder_replicas_discarded_total 0")
    });
    cluster.wait_ready();
    cluster[leader].wait_for(EVENTS, "has resynced");
    cluster[leader].kill();
    cluster[absent].wait_reply("STRLEN 9999", "8000");
    let kept = cluster[absent].ask("DBSIZE").integer();
    assert!(kept > keys * 3 / 4, "{kept} of {keys}");
}

#[test]
fn status_is_not_healthy_until_a_crashed_node_has_its_items_again() {
    let mut cluster = Cluster::start(3, &[NO_COMPRESSION, "--keys", "together", "--maxmemory", "64mb"]);
    let leader = cluster.foremost_leader();
    let (mut client, crashed) = (cluster[leader].connect().unwrap(), (leader + 1) % 3);
    set(&mut client, 0..5000);
    cluster[crashed].kill();
    cluster[leader].wait_for(View::Status, "degraded: ");
    cluster[crashed].start_again();
    cluster[leader].wait_for(View::Status, "healthy: ");
    assert!(cluster[crashed].connect().unwrap().info("used_memory_dataset") > 5000 * 8000);
}

#[test]
fn tracked_keys_stay_within_the_working_memory() {
    let cluster = Cluster::start(1, &["--maxmemory", "32mb"]);
    let (mut reader, mut listener) = (cluster[0].connect().unwrap(), cluster[0].connect().unwrap());
    reader.call(&format!("CLIENT TRACKING ON REDIRECT {}", listener.call("CLIENT ID").integer()));
    listener.call("SUBSCRIBE __redis__:invalidate");
    for_keys(&mut reader, "GET", 0..60_000, &[]);
    assert_eq!(listener.read().unwrap().elements()[2].elements()[0].text(), "0");
    assert!((20_000..4 * MIB / 128).contains(&reader.info("tracking_total_keys")));
}

#[test]
fn watched_keys_and_subscriptions_share_a_limit() {
    let cluster = Cluster::start(1, &["--maxmemory", "64mb"]);
    let (mut watcher, mut subscriber) = (cluster[0].connect().unwrap(), cluster[0].connect().unwrap());
    let mut watch =
        |at: usize| watcher.words(&(0..1000).fold("WATCH".to_owned(), |all, key| format!("{all} {at}:{key}")));
    let thousands = (0..100).take_while(|at| watch(*at).unwrap().text() == "OK").count();
    assert!((35..45).contains(&thousands), "{thousands}");
    let subscribe = format!("SUBSCRIBE {}", "c".repeat(200_000));
    assert!(matches!(subscriber.words(&subscribe).unwrap(), Value::Error(error) if error.starts_with("OOM ")));
    assert!(subscriber.info("used_memory") > 15 * MIB);
    watcher.call("MULTI");
    watcher.call("SET 0:0 unguarded");
    assert_eq!(watcher.call("EXEC"), Value::Array(None));
    assert_eq!(subscriber.call(&subscribe).elements()[2].integer(), 1);
}

#[test]
fn monitors_that_do_not_read_are_disconnected() {
    let cluster = Cluster::start(1, &[NO_COMPRESSION, "--maxmemory", "16mb"]);
    let mut clients: Vec<Client> = (0..5).map(|_| cluster[0].connect().unwrap()).collect();
    clients[1..].iter_mut().for_each(|monitor| _ = monitor.call("MONITOR"));
    // Less than the output limit of one monitor.
    set(&mut clients[0], 0..3500);
    cluster[0].wait_for(View::Reply("INFO stats"), "evicted_clients:4");
}

#[test]
fn status_is_not_healthy_while_clients_get_oom() {
    let cluster = Cluster::start(3, &[NO_COMPRESSION, "--maxmemory", "8mb", "--maxmemory-policy", "noeviction"]);
    let push = format!("RPUSH jobs {}", "j".repeat(200_000));
    let status = cluster[1].wait_view(View::Status, "status names the refusals", |status| {
        cluster[0].ask(&push);
        status.contains("its clients get OOM")
    });
    assert!(status.starts_with("degraded"), "{status}");
    cluster[1].wait_for(EVENTS, "node 1 no longer replies with OOM");
    cluster[1].wait_for(View::Status, "healthy: ");
}
