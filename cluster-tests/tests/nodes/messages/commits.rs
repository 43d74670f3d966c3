//! Transactions and scripts publish their messages at commit, and have no visible effect before.

use super::{LIMIT, TIMEOUT, next, subscribe};
use cluster_tests::process::{Client, Cluster, Value, wait_until};
use rustix::process::Signal;

/// Merges the keyspace into one partition. Returns its leader, then the other two nodes.
pub(super) fn merge(cluster: &Cluster) -> [usize; 3] {
    cluster[0].connect().unwrap().command(&[b"EVAL", b"return redis.call('DBSIZE')", b"0"]).unwrap().integer();
    wait_until("one node leads all slots", LIMIT, || {
        let ranges = cluster.leaders(0).unwrap();
        ranges.iter().all(|range| range.ports.first() == ranges[0].ports.first()).then_some(()).ok_or("several do")
    });
    let leader = cluster.foremost_leader();
    [leader, (leader + 1) % 3, (leader + 2) % 3]
}

/// Sends commands between MULTI and EXEC, and returns the reply to EXEC.
fn transaction(client: &mut Client, commands: &[&str]) -> Value {
    for command in [&["MULTI"], commands, &["EXEC"]].concat() {
        client.queue(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }
    client.flush().unwrap();
    (0..=commands.len()).for_each(|_| drop(client.read().unwrap()));
    client.read().unwrap()
}

#[test]
fn messages_and_notifications_of_transactions_come_in_log_order() {
    const ROUNDS: usize = 50;
    let cluster = Cluster::start(3, &["--notify-keyspace-events", "K$"]);
    let mut subscribers = [0, 1, 2].map(|node| subscribe(&cluster, node));
    subscribers.iter_mut().for_each(|subscriber| drop(subscriber.words("SUBSCRIBE __keyspace@0__:order").unwrap()));
    std::thread::scope(|scope| {
        for node in 0..3 {
            let mut client = Client::connect(cluster[node].address(), TIMEOUT).unwrap();
            scope.spawn(move || {
                let (append, publish) = (format!("APPEND order {node}"), format!("PUBLISH news {node}"));
                for _ in 0..ROUNDS {
                    assert_eq!(
                        transaction(&mut client, &["PUBLISH news begin", &append, &publish]).elements().len(),
                        3
                    );
                }
            });
        }
    });
    let order = cluster[0].connect().unwrap().words("GET order").unwrap().text();
    assert_eq!(order.len(), 3 * ROUNDS);
    for subscriber in &mut subscribers {
        for node in order.chars() {
            assert_eq!([(); 3].map(|()| next(subscriber)), ["begin", "append", &node.to_string()]);
        }
    }
}

#[test]
fn no_change_falls_between_subscribe_and_get_in_a_transaction() {
    let cluster = Cluster::start(3, &[]);
    let [leader, follower, _] = merge(&cluster);
    let mut writer = Client::connect(cluster[leader].address(), TIMEOUT).unwrap();
    writer.words("SET version 0").unwrap();
    let address = cluster[follower].address();
    let reader = std::thread::spawn(move || {
        for _ in 0..30 {
            let mut client = Client::connect(address, TIMEOUT).unwrap();
            let replies = transaction(&mut client, &["SUBSCRIBE news", "GET version"]);
            let (read, heard) = (replies.elements()[1].text(), next(&mut client));
            assert!(heard.parse::<u64>().unwrap() <= read.parse::<u64>().unwrap() + 1, "read {read}, heard {heard}");
        }
    });
    while !reader.is_finished() {
        let script = b"return redis.call('PUBLISH', 'news', redis.call('INCR', 'version'))";
        writer.command(&[b"EVAL", script, b"0"]).unwrap().integer();
    }
    reader.join().unwrap();
}

#[test]
fn a_transaction_that_is_aborted_neither_publishes_nor_subscribes() {
    let cluster = Cluster::start(3, &[]);
    let (mut subscriber, mut other) = (subscribe(&cluster, 0), cluster[0].connect().unwrap());
    for node in 0..3 {
        let mut client = cluster[node].connect().unwrap();
        client.words("WATCH k").unwrap();
        other.words("INCR k").unwrap();
        let reply = transaction(&mut client, &["SUBSCRIBE other", "INCR k", "PUBLISH news aborted"]);
        assert!(matches!(reply, Value::Array(None)), "{reply:?}");
        assert_eq!(client.words("PUBLISH other nobody").unwrap().integer(), 0);
        client.words("PUBLISH news next").unwrap();
        assert_eq!(next(&mut subscriber), "next");
    }
}

#[test]
fn a_script_shows_nowhere_before_it_commits() {
    let cluster = Cluster::start(3, &[]);
    let [leader, followers @ ..] = merge(&cluster);
    let mut subscriber = subscribe(&cluster, leader);
    let [mut writer, mut observer] = [(); 2].map(|()| Client::connect(cluster[leader].address(), TIMEOUT).unwrap());
    let list = format!("CLUSTER GETKEYSINSLOT {} 10", observer.words("CLUSTER KEYSLOT k").unwrap().integer());
    followers.iter().for_each(|node| cluster[*node].signal(Signal::STOP));
    writer.queue(&[b"EVAL", b"redis.call('SET', 'k', 1) return redis.call('PUBLISH', 'news', 'stored')", b"0"]);
    writer.flush().unwrap();
    wait_until("the script has run", LIMIT, || match observer.words(&list).unwrap() {
        Value::Error(error) if error.starts_with("TRYAGAIN") => Ok(()),
        keys => {
            assert!(keys.elements().is_empty(), "{keys:?}");
            Err("no keys")
        }
    });
    let info = observer.words("INFO keyspace").unwrap().text();
    assert!(!info.contains("db0"), "{info}");
    // Its reply waits for a majority.
    observer.queue(&[b"PUBLISH", b"news", b"first"]);
    observer.flush().unwrap();
    assert_eq!(next(&mut subscriber), "first");
    followers.iter().for_each(|node| cluster[*node].signal(Signal::CONT));
    // Another leader may take over, and then the outcome is unknown.
    if let Value::Integer(_) = writer.read().unwrap() {
        assert_eq!(next(&mut subscriber), "stored");
    }
}

#[test]
fn replicas_make_the_random_choices_of_a_forwarded_script() {
    let mut cluster = Cluster::start(3, &[]);
    let [leader, follower, _] = merge(&cluster);
    let mut client = Client::connect(cluster[follower].address(), TIMEOUT).unwrap();
    client.words("SADD s a b c d e f g h i j k l m n o p").unwrap();
    let popped = [(); 8].map(|()| client.command(&[b"EVAL", b"return redis.call('SPOP', 's')", b"0"]).unwrap().text());
    cluster[leader].kill();
    let left = client.words("SMEMBERS s").unwrap();
    assert!(left.elements().iter().all(|member| !popped.contains(&member.text())), "{popped:?} and {left:?}");
}
