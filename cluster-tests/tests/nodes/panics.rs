//! A panic in a handler fails its command alone. Any other panic ends the process, but not a third time.

use cluster_tests::process::{Client, Cluster, NodeSite, Value, run_larder, wait_until};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const WAL: &[&str] = &["--appendonly", "yes"];

/// A cluster with one node for each of these rules.
pub fn start(panics: &[&'static str], flags: &[&str]) -> Cluster {
    Cluster::start_at(panics.iter().map(|panics| NodeSite { panics, ..NodeSite::default() }).collect(), flags)
}

/// The text of a reply, even if it is an error.
fn text(value: Value) -> String {
    match value {
        Value::Error(error) => error,
        Value::Bulk(None) => "nil".into(),
        Value::Integer(number) => number.to_string(),
        Value::Array(_) => value.elements().iter().cloned().map(text).collect::<Vec<_>>().join(","),
        value => value.text(),
    }
}

pub fn say(client: &mut Client, command: &str) -> String {
    text(client.words(command).unwrap())
}

#[track_caller]
fn assert_failed(reply: &str, command: &str) {
    assert!(reply.contains(&format!("internal error in '{command}'")), "{reply}");
}

#[track_caller]
fn assert_replicas_become_equal(cluster: &Cluster) {
    for node in 0..cluster.len() {
        wait_until("no replica is quarantined", LIMIT, || {
            match cluster[node].metric::<u64>("larder_replicas_quarantined") {
                0 => Ok(()),
                count => Err(count),
            }
        });
    }
    let output = run_larder(&["check", &cluster[0].address().to_string()]).unwrap();
    assert!(output.status.success(), "{output:?}");
}

/// Panics before, in the middle of and after a change, as a command, in a transaction and in a script.
fn panics_everywhere(nodes: usize) {
    let mut cluster = start(&vec!["getdel:before,lpush:edit,append:after,strlen:before,echo:before"; nodes], WAL);
    let client = &mut cluster[nodes - 1].connect().unwrap();
    assert_eq!(say(client, &format!("RPUSH long {}", "element ".repeat(5000))), "5000");
    assert_eq!(say(client, "MSET a 1 b 2 c 3 d 4") + &say(client, "RPUSH short x"), "OK1");
    for (command, name) in [("GETDEL a", "getdel"), ("STRLEN a", "strlen"), ("ECHO a", "echo")] {
        assert_failed(&say(client, command), name);
    }
    for (command, name) in [("APPEND b x", "append"), ("LPUSH long x", "lpush"), ("LPUSH short y", "lpush")] {
        assert_failed(&say(client, command), name);
    }
    assert_eq!(["GET a", "GET b", "LLEN long", "LLEN short"].map(|it| say(client, it)), ["1", "nil", "0", "1"]);

    ["MULTI", "INCR a", "GETDEL a", "APPEND c x", "INCR b"].into_iter().for_each(|it| _ = say(client, it));
    let replies = client.words("EXEC").unwrap().elements().iter().cloned().map(text).collect::<Vec<_>>();
    assert_eq!((&*replies[0], &*replies[3]), ("2", "1"));
    assert_failed(&replies[1], "getdel");
    assert_failed(&replies[2], "append");
    let script = "redis.call('incr', KEYS[1]) local reply = redis.pcall('append', KEYS[2], 'x') \
        redis.call('incr', KEYS[1]) return reply";
    assert_failed(&text(client.command(&[b"EVAL", script.as_bytes(), b"2", b"a", b"d"]).unwrap()), "append");
    assert_eq!(say(client, "MGET a b c d"), "4,1,nil,nil");

    assert_replicas_become_equal(&cluster);
    let sum = |name| (0..nodes).map(|node| cluster[node].metric::<u64>(name)).sum::<u64>();
    assert!(sum("larder_command_panics_total") >= 9 && sum("larder_panic_dropped_keys_total") >= 4);
    wait_until("each command has its event", LIMIT, || {
        let events = say(client, "LARDER EVENTS");
        let names = |command: &&str| events.contains(&format!("the command {command} panicked on node"));
        ["GETDEL", "STRLEN", "ECHO", "APPEND", "LPUSH"].iter().all(names).then_some(()).ok_or(events)
    });

    // The log is replayed with the same panics.
    (0..nodes).for_each(|node| cluster[node].kill());
    (0..nodes).for_each(|node| cluster[node].start_again());
    cluster.wait_ready();
    let client = &mut cluster[0].connect().unwrap();
    assert_eq!(["MGET a b c d", "LLEN long", "INCR a"].map(|it| say(client, it)), ["4,1,nil,nil", "0", "5"]);
    assert_replicas_become_equal(&cluster);
}

#[test]
fn a_panic_fails_its_command_alone_on_one_node() {
    panics_everywhere(1);
}

#[test]
fn a_panic_fails_its_command_alone_on_three_nodes() {
    panics_everywhere(3);
}

#[test]
fn a_panic_fails_its_command_alone_on_five_nodes() {
    panics_everywhere(5);
}

#[test]
fn a_partition_outlives_a_panic_while_one_replica_is_dead() {
    let mut cluster = start(&["getdel:before"; 3], &[]);
    cluster[2].kill();
    let client = &mut cluster[0].connect().unwrap();
    wait_until("the key is written", LIMIT, || (say(client, "SET k v") == "OK").then_some(()).ok_or("not yet"));
    assert_failed(&say(client, "GETDEL k"), "getdel");
    assert_eq!(say(client, "GET k"), "v");
    cluster[2].start_again();
    cluster.wait_ready();
    assert_replicas_become_equal(&cluster);
}

#[test]
fn a_replica_that_has_applied_the_command_wins_over_those_that_panicked() {
    let cluster = start(&["append:after", "append:before", ""], &["--keys", "spread", "--partitions", "3"]);
    let client = &mut cluster[0].connect().unwrap();
    // The three keys are in partitions with different leaders.
    for key in ["a", "b", "c"] {
        assert_eq!(say(client, &format!("SET {key} old")), "OK");
        let reply = say(client, &format!("APPEND {key} +new"));
        assert!(reply == "7" || reply.starts_with("UNCERTAIN"), "{reply}");
        for node in 0..3 {
            assert_eq!(say(&mut cluster[node].connect().unwrap(), &format!("GET {key}")), "old+new");
        }
    }
    assert_replicas_become_equal(&cluster);
}

/// Restarts the nodes that a panic ends until `is_done`. Returns how often that happened to each.
fn supervise(cluster: &mut Cluster, is_done: impl Fn(&Cluster) -> bool) -> Vec<usize> {
    let mut ends = vec![0; cluster.len()];
    wait_until("all nodes serve again", LIMIT, || {
        for (node, ends) in ends.iter_mut().enumerate() {
            if let Some(status) = cluster[node].try_wait() {
                assert_eq!(status.code(), Some(5));
                *ends += 1;
                cluster[node].start_again();
            }
        }
        is_done(cluster).then_some(()).ok_or(format!("{ends:?}"))
    });
    ends
}

#[test]
fn a_command_that_ends_all_nodes_is_skipped_at_the_third_start() {
    let mut cluster = start(&["getset:store"; 3], WAL);
    let client = &mut cluster[0].connect().unwrap();
    assert_eq!(say(client, "SET {k}kept yes") + &say(client, "SET {k} old"), "OKOK");
    ["MULTI", "INCR {k}before", "GETSET {k} new", "INCR {k}after", "EXEC"]
        .into_iter()
        .for_each(|command| client.queue(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>()));
    client.flush().unwrap();
    let ends = supervise(&mut cluster, |cluster| {
        let values = |node: usize| cluster[node].connect().ok()?.words("MGET {k}kept {k} {k}before {k}after").ok();
        // A node can forward the read while its own replica has yet to apply the transaction.
        let have_all_applied = || run_larder(&["check", &cluster[0].address().to_string()]).unwrap().status.success();
        (0..3).all(|node| values(node).is_some_and(|values| text(values) == "yes,old,1,1")) && have_all_applied()
    });
    assert!(ends.iter().all(|ends| *ends <= 2) && ends.contains(&2), "{ends:?}");
    cluster.wait_ready();
    assert_replicas_become_equal(&cluster);
    let node = &cluster[ends.iter().position(|ends| *ends == 2).unwrap()];
    assert!(node.metric::<u64>("larder_fatal_panic_timestamp_seconds") > 0);
    assert!(say(&mut node.connect().unwrap(), "LARDER EVENTS").contains("was ended by a panic at"));
}

#[test]
fn a_node_that_a_command_ends_gets_the_state_of_the_others() {
    let mut cluster = start(&["", "", "getset:store"], WAL);
    let _ = cluster[0].connect().unwrap().words("GETSET k new");
    let ends = supervise(&mut cluster, |cluster| {
        let value = cluster[2].connect().and_then(|mut client| client.words("GET k"));
        cluster[2].log().contains("resync finished") && value.is_ok_and(|value| text(value) == "new")
    });
    assert_eq!(ends, [0, 0, 2]);
    cluster.wait_ready();
    assert_replicas_become_equal(&cluster);
}

#[test]
fn a_value_that_a_process_cannot_allocate_is_refused() {
    for (nodes, limited) in [(1, 0..1), (3, 0..3), (3, 2..3)] {
        let mut cluster = Cluster::start(nodes, &[]);
        for node in limited {
            let pid = cluster[node].pid().unwrap();
            let pages = std::fs::read_to_string(format!("/proc/{pid}/statm")).unwrap();
            let mapped = pages.split(' ').next().unwrap().parse::<u64>().unwrap() * rustix::param::page_size() as u64;
            let bytes = Some(mapped + (300 << 20));
            prlimit(Pid::from_raw(pid as i32), Resource::As, Rlimit { current: bytes, maximum: bytes }).unwrap();
        }
        let client = &mut cluster[0].connect().unwrap();
        assert_eq!(say(client, "SET {k}kept yes"), "OK");
        if nodes > 1 {
            // Nodes measure their limits periodically. This value would still fit, but leave too little.
            wait_until("the leader knows the limit", LIMIT, || {
                let reply = say(client, "SETRANGE {k}probe 250000000 x");
                say(client, "DEL {k}probe");
                reply.starts_with("OOM").then_some(()).ok_or(reply)
            });
        }
        let replies = [0, 1, 2, 3, 4].map(|it| say(client, &format!("BF.RESERVE {{k}}{it} 0.001 250000000")));
        assert!(replies[4].starts_with("OOM"), "{replies:?}");
        assert_eq!(say(client, "GET {k}kept") + &say(client, "BF.ADD {k}small item"), "yes1");
        assert!((0..nodes).all(|node| cluster[node].try_wait().is_none()));
    }
}

#[test]
fn a_pipelined_write_that_panics_is_not_acknowledged() {
    let cluster = start(&["set:before"; 3], &["--keys", "spread"]);
    let client = &mut cluster[0].connect().unwrap();
    let keys: Vec<_> = (0..32).map(|number| format!("key{number}")).collect();
    keys.iter().for_each(|key| assert_eq!(say(client, &format!("APPEND {key} old")), "3"));
    // These commit together, and most of them are applied only after their replies.
    keys.iter().for_each(|key| client.queue(&[b"SET", key.as_bytes(), b"new"]));
    client.flush().unwrap();
    keys.iter().for_each(|_| assert_failed(&text(client.read().unwrap()), "set"));
    keys.iter().for_each(|key| assert_eq!(say(client, &format!("GET {key}")), "old"));
    assert_replicas_become_equal(&cluster);
}
