//! Sources that refuse PSYNC, and sources that a mirror writes to.

use super::topologies::on_all;
use super::*;

const SETTING: &str = "notify-keyspace-events EA";
const MARKERS: &str = "EXISTS {larder:mirror}:source {larder:mirror}:lease";

fn run(client: &mut Client, commands: &[&str]) {
    for command in commands {
        assert!(!matches!(client.words(command).unwrap(), Value::Error(_)), "{command}");
    }
}

fn in_step(source: SocketAddr, node: SocketAddr) -> ImportProcess {
    let mut child = follow(source, node, &[]);
    let told = BufReader::new(child.stderr.take().unwrap()).lines();
    let mut following = ImportProcess { child, told };
    following.wait_for("in step");
    following
}

#[test]
fn notifications_are_followed_across_gaps_and_a_restart() {
    let flags = ["--rename-command", "PSYNC", "hidden"].map(String::from);
    let Ok(redis) = RedisServer::start_with(false, &flags) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (source, node) = (redis.address(), cluster[0].address());
    let (mut there, mut here) = (redis.connect().unwrap(), cluster[0].connect().unwrap());
    run(&mut here, &["SET mine 1"]);
    assert_ends(import(format!("redis://{source}"), node, &["--follow", "--replace"]), 1, SETTING);
    assert_eq!(number(&mut here, "DEL mine"), 1);

    run(&mut there, &["CONFIG SET notify-keyspace-events EAm", "SET first 1 EX 3600"]);
    let following = in_step(source, node);
    assert_eq!(number(&mut here, "PEXPIRETIME first"), number(&mut there, "PEXPIRETIME first"));
    run(&mut there, &["RENAME first second"]);
    wait_for_number(&mut here, "EXISTS second", 1);
    run(&mut there, &["MULTI", "CLIENT KILL TYPE pubsub", "SET unannounced 1", "EXEC"]);
    wait_for_number(&mut here, "EXISTS unannounced", 1);
    run(&mut there, &["SWAPDB 0 1"]);
    wait_for_number(&mut here, "EXISTS second", 0);

    drop(following);
    let following = in_step(source, node);
    (0..30).for_each(|number| write(&mut there, number));
    assert_ends(following.switch_over(), 0, "");
    wait_until("brief keys have expired", TIMEOUT, || {
        (content(node) == content(source)).then_some(()).ok_or("they differ")
    });
}

#[test]
fn a_hidden_setting_that_omits_a_type_is_noticed() {
    let flags = ["--rename-command", "CONFIG", "hidden", "--notify-keyspace-events", "Eg$"].map(String::from);
    let Ok(redis) = RedisServer::start_with(false, &flags) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let mut there = redis.connect().unwrap();
    run(&mut there, &["ACL SETUSER default -psync"]);
    let mut child = follow(redis.address(), cluster[0].address(), &[]);
    let told = BufReader::new(child.stderr.take().unwrap()).lines();
    let mut following = ImportProcess { child, told };
    let (status, _) = wait_until("it gives up", TIMEOUT, || {
        run(&mut there, &["INCR announced", "RPUSH unannounced x"]);
        following.child.try_wait().unwrap().ok_or("it follows")
    });
    let said = following.wait_for("writes cause no notification");
    assert!(status.code() == Some(1) && said.contains(SETTING) && !said.contains("in step"), "{said}");
}

#[test]
fn all_primaries_of_a_redis_cluster_notify() {
    let flags = ["--rename-command", "PSYNC", "hidden", "--notify-keyspace-events", "KA"].map(String::from);
    let Ok(redis) = RedisServer::cluster_with(3, &flags) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let following = in_step(redis[1].address(), cluster[0].address());
    on_all(&redis, ["a", "b", "c", "d__:@"].iter().map(|key| format!("SET {key} v")));
    wait_for_number(&mut cluster[0].connect().unwrap(), "EXISTS a b c d__:@", 4);
    assert_ends(following.switch_over(), 0, "");
}

#[test]
fn another_larder_cluster_is_followed() {
    let (source, cluster) = (Cluster::start(1, &[]), Cluster::start(1, &[]));
    let following = in_step(source[0].address(), cluster[0].address());
    run(&mut source[0].connect().unwrap(), &["SET key v"]);
    wait_for_number(&mut cluster[0].connect().unwrap(), "EXISTS key", 1);
    assert_ends(following.switch_over(), 0, "");
}

#[test]
fn the_target_of_a_mirror_is_not_followed_and_its_markers_are_not_copied() {
    let flags = ["--repl-diskless-sync-delay", "0"].map(String::from);
    let Ok(redis) = RedisServer::start_with(false, &flags) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (source, node) = (redis.address(), cluster[0].address());
    let (mut there, mut here) = (redis.connect().unwrap(), cluster[0].connect().unwrap());
    run(&mut there, &["MSET {larder:mirror}:source x {larder:mirror}:lease x key v"]);
    run(
        &mut there,
        &["ACL SETUSER replica on >p +psync +replconf +ping", "ACL SETUSER hosted on >p ~* &* +@all -psync"],
    );
    run(&mut here, &["SET mine 1"]);
    for user in ["", "replica:p@", "hosted:p@"] {
        assert_ends(import(format!("redis://{user}{source}"), node, &["--follow", "--replace"]), 1, "could echo");
    }
    run(&mut here, &[&format!("REPLICAOF {} {}", source.ip(), source.port())]);
    wait_until("it refuses", TIMEOUT, || {
        let info = here.words("INFO replication").unwrap().text();
        if info.contains("could echo") { Ok(()) } else { Err(info) }
    });
    run(&mut here, &["REPLICAOF NO ONE"]);
    assert_ends(import(format!("redis://{source}"), node, &[]), 0, "keys imported: 1;");
    assert_eq!((number(&mut here, "EXISTS mine key"), number(&mut here, MARKERS)), (2, 0));

    run(&mut there, &["DEL {larder:mirror}:lease"]);
    let following = ImportProcess::start(source, node, &["--replace"]);
    run(&mut there, &["SET {larder:mirror}:source y"]);
    assert_ends(following.switch_over(), 0, "");
    assert_eq!(number(&mut here, MARKERS), 0);
}

#[test]
fn clients_write_only_after_a_promotion() {
    let (source, cluster) = (Cluster::start(1, &[]), Cluster::start(1, &[]));
    let (_following, mut here) = (in_step(source[0].address(), cluster[0].address()), cluster[0].connect().unwrap());
    assert!(here.say("SET early 1").starts_with("READONLY"));
    assert_ends(larder(cluster[0].address(), &["promote"]), 0, "is the primary now");
    assert_eq!(here.say("SET late 1"), "OK");
}
