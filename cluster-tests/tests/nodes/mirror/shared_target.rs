//! Targets whose other keys belong to clients, so that their counters prove nothing about the mirror's keys.

use super::*;

const SELECTIONS: [[&str; 2]; 2] = [["--prefix", "key:"], ["--database", "0"]];

/// Starts a mirror to a target that clients use beside it.
fn start_beside_clients(source: SocketAddr, target: SocketAddr, flags: &[&str]) -> Mirror {
    write_keys(source, "key");
    run(target, "SELECT 1; SET other 1");
    let mirror = Mirror::start(source, target, flags);
    run(target, "SELECT 1; INCR other");
    mirror
}

fn wait_idle(target: SocketAddr, key: &str, seconds: i64) {
    wait_until("the key is idle", TIMEOUT, || {
        let idle = run(target, &format!("OBJECT IDLETIME {key}")).integer();
        (idle >= seconds).then_some(()).ok_or(idle)
    });
}

fn only_writes_to_the_mirrors_keys_stop_it(target: SocketAddr) {
    for flags in SELECTIONS {
        let cluster = Cluster::start(1, &[]);
        let source = cluster[0].address();
        run(target, "FLUSHALL");
        let mut mirror = start_beside_clients(source, target, &flags);
        run(source, "SET key:brief 1 PX 300; SET key:last 1");
        wait_reply(target, "EXISTS key:brief key:last", &Value::Integer(1));
        run(target, "GET key:1; SELECT 1; INCR other");
        run(source, "FLUSHALL");
        wait_reply(target, "EXISTS key:1 key:last", &Value::Integer(0));
        write_keys(source, "key");
        mirror.scans();

        run(target, "SET key:order 1; SET key:1 later");
        run(source, "FLUSHALL");
        assert_ends(mirror.wait_exit(), 1, "differs from the source's key");
        assert_eq!([run(target, "GET key:order").text(), run(target, "GET key:1").text()], ["1", "later"]);
    }
}

#[test]
fn no_scan_erases_a_write_at_a_shared_redis() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    only_writes_to_the_mirrors_keys_stop_it(redis.address());
}

#[test]
fn no_scan_erases_a_write_at_a_shared_larder() {
    let cluster = Cluster::start(3, &[]);
    only_writes_to_the_mirrors_keys_stop_it(cluster[1].address());
}

#[test]
fn messages_count_whatever_the_idle_time_and_are_read_while_the_source_is_down() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let mut cluster = Cluster::start(1, &[]);
    let (source, target) = (cluster[0].address(), redis.address());
    let mirror = start_beside_clients(source, target, &SELECTIONS[0]);
    run(source, "HSET key:hash f v");
    wait_reply(target, "EXISTS key:hash", &Value::Integer(1));
    wait_idle(target, "key:hash", 5);
    run(target, "CLIENT NO-TOUCH ON; HSET key:hash own 1");
    run(source, "FLUSHALL");
    assert_ends(mirror.wait_exit(), 1, "key:hash");

    let _mirror = Mirror::start(source, target, &[&SELECTIONS[0][..], &["--replace"]].concat());
    cluster[0].kill();
    let name = "x".repeat(1 << 20);
    (0..32).for_each(|number| _ = run(target, &format!("SET key:{number}{name} 1; DEL key:{number}{name}")));
    wait_until("no messages wait at the target", TIMEOUT, || {
        let clients = run(target, "CLIENT LIST").text();
        (clients.matches(" omem=").count() == clients.matches(" omem=0 ").count()).then_some(()).ok_or(clients)
    });
}

#[test]
fn a_write_while_no_mirror_runs_stops_the_next_one() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (source, target, flags) = (cluster[0].address(), redis.address(), SELECTIONS[0]);
    let stop = |mirror: Mirror| {
        mirror.signal(Signal::TERM);
        mirror.wait_exit();
        wait_idle(target, MARKER, 3);
    };
    stop(start_beside_clients(source, target, &flags));
    run(target, "SET other 1; GET key:3");
    run(source, "SET key:1 new; DEL key:2");
    let mirror = Mirror::start(source, target, &flags);
    assert_eq!([run(target, "GET key:1").text(), run(target, "EXISTS key:2").integer().to_string()], ["new", "0"]);

    stop(mirror);
    run(target, "SET key:order 1");
    assert_ends(Mirror::begin(source, target, &flags).wait_exit(), 1, "key:order");
    assert_eq!(run(target, "GET key:order").text(), "1");
    assert_ends(Mirror::start(source, target, &[&flags[..], &["--replace"]].concat()).finish(), 0, "caught_up");
}

#[test]
fn a_write_during_an_interruption_or_without_tracking_is_kept() {
    for interference in ["CLIENT KILL TYPE normal", "ACL SETUSER default -client|tracking; CLIENT KILL TYPE normal"] {
        let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
        let cluster = Cluster::start(1, &[]);
        let (source, target) = (cluster[0].address(), redis.address());
        let mirror = start_beside_clients(source, target, &SELECTIONS[0]);
        wait_idle(target, "key:1", 4);
        run(target, &format!("{interference}; SET key:order 1"));
        run(source, "FLUSHALL");
        assert_ends(mirror.wait_exit(), 1, "written there");
        assert_eq!(run(target, "GET key:order").text(), "1");
    }
}
