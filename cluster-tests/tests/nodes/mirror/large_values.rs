//! Values that a mirror reads in slices, and lists and streams of which it sends only the changes.

use super::*;
use larder_base::random::SplitMix;

/// Sends `COMMAND` with 25,000 elements of 50 bytes that do not compress, in place of each `#`.
fn fill(address: SocketAddr, command: &str, element: &str) {
    let mut client = Client::connect(address, TIMEOUT).unwrap();
    let text = |number: u128| format!("{:050}", (number + 1).wrapping_mul(0x9E37_79B9_7F4A_7C15_F39C_C060_5CED_C835));
    let count = if command.starts_with("XADD") { 1 } else { 500 };
    let commands = Vec::from_iter((0..25_000).step_by(count).map(|first| {
        let elements = (first..first + count as u128).map(|number| element.replace('#', &text(number)));
        format!("{command} {}", Vec::from_iter(elements).join(" "))
    }));
    for batch in commands.chunks(500) {
        client.words("MULTI").unwrap();
        batch.iter().for_each(|command| drop(client.words(command).unwrap()));
        assert_eq!(client.words("EXEC").unwrap().elements().len(), batch.len());
    }
}

fn received_bytes(address: SocketAddr) -> u64 {
    let stats = run(address, "INFO stats").text();
    stats.lines().find_map(|line| line.strip_prefix("total_net_input_bytes:")?.parse().ok()).unwrap()
}

const CHANGES_AT_THE_ENDS: &[&str] = &[
    "RPUSH list a b; LPOP list",
    "LPUSH list c d; RPOP list 3",
    "LREM list 1 c; LINSERT list AFTER d e; LSET list -2 f",
    "LTRIM list 100 -100; EXPIRE list 5000",
    "MULTI; LMOVE list list LEFT RIGHT; PERSIST list; EXEC",
    "XADD stream MAXLEN 24990 * f new",
    "XGROUP CREATE stream g 0; XREADGROUP GROUP g first COUNT 5 STREAMS stream >",
    "XAUTOCLAIM stream g second 0 0 COUNT 2",
    "XGROUP DELCONSUMER stream g first; XADD stream * f last",
];

#[test]
fn long_queues_cost_by_their_changes_and_are_copied_whole_after_a_doubt() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (source, target) = (cluster[0].address(), redis.address());
    fill(source, "RPUSH list", "#");
    fill(source, "XADD stream *", "f #");
    // Since the target has other keys, a write to it does not stop the mirror.
    for side in [source, target] {
        run(side, "SELECT 1; SET other 1");
    }
    let mirror = Mirror::start(source, target, &["--database", "0"]);
    let before = received_bytes(target);
    assert_each_arrives(CHANGES_AT_THE_ENDS, source, target);
    // Waiting for the changes has sent some commands, too.
    assert!(received_bytes(target) - before < 500_000, "{}", mirror.log());

    // More than one patch holds.
    mirror.signal(Signal::STOP);
    fill(source, "LPUSH list", "#");
    fill(source, "XADD stream *", "f #");
    mirror.signal(Signal::CONT);
    assert_each_arrives(&["LPOP list"], source, target);
    run(target, "RPOP list; XTRIM stream MAXLEN 5");
    assert_each_arrives(&["RPUSH list z; XADD stream * f z", "LSET list 24000 middle"], source, target);
    assert_ends(mirror.finish(), 0, "caught_up");
}

/// `#` is the number of the change, and `@` that of a recent one.
const RANDOM_CHANGES: &[&str] = &[
    "LPUSH list # same",
    "RPUSH list same #",
    "LPOP list 3",
    "RPOP list",
    "LMOVE list list RIGHT LEFT",
    "LSET list -1 #",
    "LTRIM list 2 -2",
    "LINSERT list BEFORE @ #",
    "LREM list -1 same",
    "PEXPIREAT list 9000000#000",
    "PERSIST list",
    "XADD stream 9000000000000-# f #; XREADGROUP GROUP g c@ COUNT 2 STREAMS stream >",
    "XADD stream MAXLEN 24990 9000000000000-# f #",
    "XDEL stream 9000000000000-@",
    "XACK stream g 9000000000000-@",
    "XCLAIM stream g other 0 9000000000000-@",
    "XGROUP DELCONSUMER stream g c@",
    "XREADGROUP GROUP early first COUNT 3 STREAMS stream >",
    "XAUTOCLAIM stream early second 0 0 COUNT 2",
    "XGROUP SETID stream early 0",
];

#[test]
fn random_changes_of_long_queues_arrive_although_connections_are_lost() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (source, target) = (cluster[0].address(), redis.address());
    fill(source, "RPUSH list", "#");
    fill(source, "XADD stream *", "f #");
    run(source, "XGROUP CREATE stream early 0; XGROUP CREATE stream g $");
    let (mirror, mut rng) = (Mirror::start(source, target, &[]), SplitMix::new(1));
    for number in 100..900 {
        let change = RANDOM_CHANGES[rng.below(RANDOM_CHANGES.len())].replace('#', &number.to_string());
        run(source, &change.replace('@', &(number - rng.below(20)).to_string()));
        if rng.below(150) == 0 {
            run([source, target][rng.below(2)], "CLIENT KILL TYPE normal");
        }
        if rng.below(25) == 0 {
            wait_equal(&format!("change {number}"), source, target);
        }
    }
    assert_ends(mirror.finish(), 0, "caught_up");
}

#[test]
fn large_values_of_each_type_reach_a_standby_from_five_nodes() {
    let (cluster, directory) = (Cluster::start(5, &[]), tempfile::tempdir().unwrap());
    let standby = lone_node(directory.path());
    let (source, target) = (cluster[0].address(), standby.address());
    for (command, element) in [("RPUSH list", "#"), ("HSET hash", "# #"), ("SADD set", "#"), ("ZADD zset", "1.5 #")] {
        fill(source, command, element);
    }
    run(source, "SETRANGE string 3000000 x; HSET hash f v; HEXPIRE hash 5000 FIELDS 1 f; EXPIRE set 5000");
    let mirror = Mirror::start(source, target, &[]);
    let changes = ["RPUSH list a; SADD set a; SETBIT string 5 1", "DEL hash; SET zset small; RENAME list moved"];
    assert_each_arrives(&changes, source, target);
    assert_ends(mirror.finish(), 0, "caught_up");
}
