//! Followers serve reads from their own replicas, and never a stale value.

use cluster_tests::process::{Client, Cluster, Node, NodeSite, Value, wait_until};
use rustix::process::Signal;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);

fn forwarded(node: &Node) -> u64 {
    node.metric::<u64>("larder_forwarded_commands_total")
}

/// Repeats commands until the node serves all of them itself, and returns the last reply.
fn read_locally(node: &Node, lines: &[&str]) -> Value {
    let mut client = node.connect().unwrap();
    wait_until("the reads are local", LIMIT, || {
        let before = forwarded(node);
        let reply = lines.iter().fold(None, |_, line| client.words(line).ok());
        reply.filter(|_| forwarded(node) == before).ok_or_else(|| format!("{lines:?} was forwarded"))
    })
    .0
}

/// Three nodes with one partition, a client of its leader, and a follower.
fn one_log(flags: &[&str]) -> (Cluster, Client, usize) {
    let cluster = Cluster::start(3, &[&["--partitions", "1"], flags].concat());
    let leader = cluster.foremost_leader();
    let mut client = cluster[leader].connect().unwrap();
    assert_eq!(client.words("SET a 1").unwrap().text(), "OK");
    (cluster, client, (leader + 1) % 3)
}

#[test]
fn every_node_serves_all_kinds_of_reads_by_lease_and_by_read_index() {
    for latency in ["50", "0"] {
        let cluster = Cluster::start(3, &["--keys", "spread", "--read-lease-max-latency", latency]);
        let mut writer = cluster[0].connect().unwrap();
        writer.words("MSET a 1 b 2 c 3").unwrap();
        let reads: [&[&str]; 6] = [
            &["GET a"],
            &["MGET a b missing c a"],
            &["EXISTS a b c"],
            &["MULTI", "GET a", "STRLEN a", "EXEC"],
            &["MULTI", "GET a", "GET b", "EXEC"],
            &["EVAL_RO return(redis.call('get',KEYS[1])) 1 a"],
        ];
        for lines in reads {
            let expected = lines.iter().fold(None, |_, line| writer.words(line).ok()).unwrap();
            assert!(!matches!(expected, Value::Error(_)), "{expected:?}");
            (0..3).for_each(|node| assert_eq!(read_locally(&cluster[node], lines), expected));
        }
        let mut readers = [0, 1, 2].map(|node| cluster[node].connect().unwrap());
        for number in 0..200 {
            writer.words(&format!("SET a {number}")).unwrap();
            readers.iter_mut().for_each(|reader| assert_eq!(reader.words("GET a").unwrap().text(), number.to_string()));
        }
    }
}

#[test]
fn a_frozen_follower_neither_stops_writes_nor_serves_the_old_value() {
    let (cluster, mut leader, follower) = one_log(&["--read-lease-max-latency", "50"]);
    let mut reader = cluster[follower].connect().unwrap();
    assert_eq!(read_locally(&cluster[follower], &["GET a"]).text(), "1");
    cluster[follower].signal(Signal::STOP);
    assert_eq!(leader.words("SET a 2").unwrap().text(), "OK");
    reader.queue(&[b"GET", b"a"]);
    reader.flush().unwrap();
    cluster[follower].signal(Signal::CONT);
    assert_eq!(reader.read().unwrap().text(), "2");
}

#[test]
fn the_leader_counts_reads_at_a_follower() {
    let (cluster, mut leader, follower) = one_log(&[
        "--maxmemory",
        "1gb",
        "--maxmemory-policy",
        "allkeys-lfu",
        "--lfu-log-factor",
        "0",
        "--lfu-decay-time",
        "0",
    ]);
    leader.words("SET counted 1").unwrap();
    read_locally(&cluster[follower], &["GET a"]);
    let mut reader = cluster[follower].connect().unwrap();
    (0..20).for_each(|_| assert_eq!(reader.words("GET counted").unwrap().text(), "1"));
    assert_eq!(reader.words("OBJECT FREQ counted").unwrap(), Value::Integer(25));
    assert_eq!(leader.words("OBJECT FREQ counted").unwrap(), Value::Integer(25));
}

#[test]
fn the_setting_sends_reads_to_the_leader_again() {
    let (cluster, mut leader, follower) = one_log(&[]);
    let (node, mut reader) = (&cluster[follower], cluster[follower].connect().unwrap());
    read_locally(node, &["GET a"]);
    assert_eq!(leader.words("CONFIG SET follower-reads no").unwrap().text(), "OK");
    wait_until("all reads are forwarded", LIMIT, || {
        let before = forwarded(node);
        (0..2000).for_each(|_| assert_eq!(reader.words("GET a").unwrap().text(), "1"));
        if forwarded(node) >= before + 2000 { Ok(()) } else { Err("some were local") }
    });
}

#[test]
fn a_read_after_watch_sees_a_script_that_the_watch_has_missed() {
    // The long value lets the reply to WATCH overtake the script's entry.
    const SLOW_INCR: &[u8] = b"redis.call('set', '{a}long', string.rep('x', 2e6)) return redis.call('incr', KEYS[1])";
    let (cluster, mut leader, follower) = one_log(&[]);
    let (mut client, mut expected) = (cluster[follower].connect().unwrap(), 1);
    read_locally(&cluster[follower], &["GET a"]);
    for _ in 0..30 {
        leader.queue(&[b"EVAL", SLOW_INCR, b"1", b"a"]);
        leader.flush().unwrap();
        client.queue(&[b"WATCH", b"a"]);
        client.queue(&[b"GET", b"a"]);
        client.flush().unwrap();
        let [_, value] = [(); 2].map(|()| client.read().unwrap().text());
        let set = format!("SET a {}", value.parse::<u32>().unwrap() + 1);
        let [.., done] = ["MULTI", &set, "EXEC"].map(|line| client.words(line).unwrap());
        assert!(matches!(leader.read().unwrap(), Value::Integer(_)));
        expected += 1 + u32::from(matches!(done, Value::Array(Some(_))));
    }
    assert_eq!(client.words("GET a").unwrap().text(), expected.to_string());
}

#[test]
fn a_node_without_a_replica_reads_in_its_zone() {
    const READS: u64 = 3000;
    let launcher = |zone| ["sh", "-c", &format!("exec \"$@\" --zone {zone}"), "sh"].map(String::from).to_vec();
    let sites = ["a", "b", "c", "a", "b"].map(|zone| NodeSite { launcher: launcher(zone), ..NodeSite::default() });
    let cluster = Cluster::start_at(sites.to_vec(), &["--partitions", "1", "--read-lease-max-latency", "50"]);
    assert_eq!(cluster[0].connect().unwrap().words("SET a 1").unwrap().text(), "OK");
    let sent = |node: usize| cluster[node].metric::<u64>("larder_peer_messages_total");
    // Each of these zones has one replica, and at least one of the two is a follower.
    for pair in [[0, 3], [1, 4]] {
        wait_until("one node of the zone asks and the other answers", LIMIT, || {
            let before = pair.map(sent);
            for node in pair {
                let mut client = cluster[node].connect().unwrap();
                (0..READS).for_each(|_| assert_eq!(client.words("GET a").unwrap().text(), "1"));
            }
            let messages = [0, 1].map(|at| sent(pair[at]) - before[at]);
            messages.iter().all(|count| *count >= READS).then_some(()).ok_or(format!("{pair:?} sent {messages:?}"))
        });
    }
}

/// Sends commands without waiting for their replies.
fn send(client: &mut Client, lines: &[impl AsRef<str>]) {
    for line in lines {
        client.queue(&line.as_ref().split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }
    client.flush().unwrap();
}

#[test]
fn reads_behind_a_write_are_not_forwarded_with_it() {
    let (cluster, mut leader, follower) = one_log(&["--read-lease-max-latency", "50"]);
    leader.words("MSET b 2 c 3").unwrap();
    let table: [(&str, &[&str], u64); 5] = [
        ("QUEUES", &["SET w #", "GET a", "GET b", "STRLEN c"], 1),
        ("QUEUES", &["SET w #", "GET w", "GET a", "GET b"], 2),
        ("QUEUES", &["SET w #", "GET a", "SET v #", "GET b"], 3),
        ("STRICT", &["MULTI", "SET w #", "EXEC", "GET a", "GET b"], 1),
        ("PER-KEY", &["SET w #", "GET a", "GET w", "GET b", "SET v #", "GET a"], 3),
    ];
    let (mut client, mut number) = (cluster[follower].connect().unwrap(), 0);
    for (order, lines, expected) in table {
        assert_eq!(client.words(&format!("CLIENT PIPELINE-ORDER {order}")).unwrap().text(), "OK");
        // Without a read lease, more is forwarded.
        wait_until("only the necessary commands are forwarded", LIMIT, || {
            let before = forwarded(&cluster[follower]);
            number += 1;
            send(&mut client, &Vec::from_iter(lines.iter().map(|line| line.replace('#', &number.to_string()))));
            for line in lines {
                let reply = client.read().unwrap();
                match *line {
                    "GET a" => assert_eq!(reply.text(), "1"),
                    "GET b" => assert_eq!(reply.text(), "2"),
                    "GET w" => assert_eq!(reply.text(), number.to_string()),
                    _ => assert!(!matches!(reply, Value::Error(_)), "{line}: {reply:?}"),
                }
            }
            let count = forwarded(&cluster[follower]) - before;
            assert!(count >= expected, "{lines:?}: {count}");
            if count == expected { Ok(()) } else { Err(format!("{lines:?}: {count}")) }
        });
    }
}

/// Two clients each write a key, and read the other's behind that. If both reads overtook, neither would see the other.
#[test]
fn a_read_takes_effect_after_the_write_before_it() {
    let (cluster, mut leader, follower) = one_log(&["--read-lease-max-latency", "50"]);
    leader.words("MSET flag0 0 flag1 0").unwrap();
    let followers = [follower, (follower + 1) % 3];
    let mut clients = followers.map(|node| cluster[node].connect().unwrap());
    followers.iter().for_each(|node| drop(read_locally(&cluster[*node], &["GET a"])));
    for round in 1..300 {
        for (own, client) in clients.iter_mut().enumerate() {
            send(client, &[format!("SET flag{own} {round}"), format!("GET flag{}", 1 - own)]);
        }
        let seen = clients.each_mut().map(|client| {
            assert_eq!(client.read().unwrap().text(), "OK");
            client.read().unwrap().text()
        });
        assert!(seen.contains(&round.to_string()), "round {round}: {seen:?}");
    }
}
