//! Followed keys expire only when their source says so, and get their TTLs however following ends.

use super::*;
use cluster_tests::process::SHARDED;

/// 1 January 2100.
const LATER_MS: i64 = 4_102_444_800_000;

#[test]
fn keys_that_are_renewed_while_the_follower_stalls_arrive() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(3, &SHARDED);
    let (mut there, mut here) = (redis.connect().unwrap(), cluster[2].connect().unwrap());
    there.words(&format!("SET copied v PXAT {LATER_MS}")).unwrap();
    let following = ImportProcess::start(redis.address(), cluster[0].address(), &[]);
    following.signal("-STOP");
    let renewal = format!("PEXPIREAT {{a}}login {LATER_MS} GT");
    for command in [
        "SELECT 3",
        "MULTI",
        "SET {a}login v PX 50",
        "SET {a}brief v PX 50",
        &renewal,
        "RENAME {a}login {a}kept",
        "EXEC",
    ] {
        there.words(command).unwrap();
    }
    wait_for_number(&mut there, "EXISTS {a}brief", 0);
    following.signal("-CONT");
    assert_ends(following.switch_over(), 0, "");
    assert_eq!(number(&mut here, "PEXPIRETIME copied"), LATER_MS);
    here.words("SELECT 3").unwrap();
    assert_eq!((number(&mut here, "PEXPIRETIME {a}kept"), number(&mut here, "DBSIZE")), (LATER_MS, 1));
    let status = wait_healthy(cluster[0].address(), &["status", "--json"]);
    assert!(status.contains("\"together\": false"), "{status}");
}

fn wait_healthy(node: SocketAddr, command: &[&str]) -> String {
    let (status, _) = wait_until("status has no warning", TIMEOUT, || match larder(node, command) {
        (Some(0), said) => Ok(said),
        (_, said) => Err(said),
    });
    status
}

/// The snapshot has two keys and a hash field that expired in 1970; the stream renews one key and the field.
fn follow_renewals(client: &mut Client) {
    let records = b"\xfc\x10\x27\0\0\0\0\0\0\0\x05login\x01v\xfc\x10\x27\0\0\0\0\0\0\0\x03old\x01v\
                    \x18\x04hash\x10\x27\0\0\0\0\0\0\x01\x01\x01f\x01v";
    let renewals = [format!("PEXPIREAT login {LATER_MS}"), format!("HPEXPIREAT hash {LATER_MS} FIELDS 1 f")];
    let source = source_with(records, &[&renewals[0], &renewals[1], "SET last 1"]);
    client.words(&format!("REPLICAOF {} {}", source.ip(), source.port())).unwrap();
    wait_for_number(client, "EXISTS login hash last", 3);
    assert_eq!((number(client, "EXISTS old"), number(client, "DBSIZE")), (0, 4));
}

/// Reads show the true TTLs at any time. Only a write shows that they are not held any more.
fn wait_for_true_ttls(client: &mut Client) {
    wait_for_number(client, "DBSIZE", 3);
    wait_for_release(client);
    assert_eq!(number(client, "PEXPIRETIME login"), LATER_MS);
    wait_for_number(client, &format!("HPEXPIREAT hash {} GT FIELDS 1 f", LATER_MS + 1), 1);
}

fn wait_for_release(client: &mut Client) {
    wait_for_text(client, "INFO replication", "following:0");
    wait_for_number(client, &format!("PEXPIREAT login {} GT", LATER_MS + 1), 1);
    assert_eq!(number(client, &format!("PEXPIREAT login {LATER_MS}")), 1);
}

#[test]
fn overdue_keys_and_fields_are_unreadable_until_the_source_renews_them() {
    let cluster = Cluster::start(3, &[]);
    let (mut source, mut here) = (cluster[0].connect().unwrap(), cluster[1].connect().unwrap());
    let (overdue, later) = ((1i64 << 45) + 10_000, (1 << 45) + LATER_MS);
    assert_eq!(here.say("FT.CREATE index PREFIX 1 doc SCHEMA f TAG"), "OK");
    let writes = format!(
        "LARDER FOLLOWER WRITE; LARDER FOLLOWER BEGIN test; SET login v PXAT {later}; SET old 1 PXAT {overdue}; \
         SADD one a; SADD other a; PEXPIREAT other {overdue}; HSET doc f v; PEXPIREAT doc {overdue}; \
         HSET hash f v g v; HPEXPIREAT hash {overdue} FIELDS 1 f; HPEXPIREAT hash {later} FIELDS 1 g"
    );
    for write in writes.split("; ") {
        assert!(!matches!(source.words(write).unwrap(), Value::Error(_)), "{write}");
    }
    for (read, expected) in [
        ("EXISTS old other doc", 0),
        ("STRLEN old", 0),
        ("TTL old", -2),
        ("PEXPIRETIME login", LATER_MS),
        ("HLEN hash", 1),
        ("HPEXPIRETIME hash FIELDS 1 g", LATER_MS),
        ("SINTERCARD 2 one other", 0),
        ("FT.SEARCH index *", 0),
        ("EVAL return(redis.call('exists',KEYS[1],KEYS[2])) 2 old other", 0),
        ("DBSIZE", 6),
    ] {
        source.words("LARDER FOLLOWER RENEW test").unwrap();
        assert_eq!(number(&mut here, read), expected, "{read}");
    }
    assert_eq!(here.words("KEYS o*").unwrap().elements().len(), 1);
    assert_eq!((number(&mut source, "INCR old"), number(&mut source, "SINTERSTORE both one other")), (2, 1));
    assert_eq!(number(&mut source, &format!("PEXPIREAT doc {later}")), 1);
    assert_eq!(number(&mut here, "FT.SEARCH index *"), 1);
    source.words("LARDER FOLLOWER END test").unwrap();
    wait_for_number(&mut here, "DBSIZE", 5);
    wait_for_release(&mut here);
}

#[test]
fn keys_and_fields_that_are_renewed_after_the_snapshot_arrive() {
    let cluster = Cluster::start(1, &[]);
    let mut here = cluster[0].connect().unwrap();
    follow_renewals(&mut here);
    assert_eq!(here.words("REPLICAOF NO ONE").unwrap().text(), "OK");
    wait_for_true_ttls(&mut here);
}

#[test]
fn a_node_that_was_stopped_while_it_followed_restores_the_ttls() {
    let mut cluster = Cluster::start(1, &["--appendonly", "yes"]);
    follow_renewals(&mut cluster[0].connect().unwrap());
    cluster[0].stop(TIMEOUT);
    cluster[0].start_again();
    cluster.wait_ready();
    wait_for_true_ttls(&mut cluster[0].connect().unwrap());
}

#[test]
fn ttls_are_restored_when_the_source_is_gone() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    redis.connect().unwrap().words(&format!("SET login v PXAT {LATER_MS}")).unwrap();
    let following = ImportProcess::start(redis.address(), cluster[0].address(), &[]);
    drop(redis);
    assert_ends(following.switch_over(), 3, "last writes may be missing");
    assert_eq!(number(&mut cluster[0].connect().unwrap(), "PEXPIRETIME login"), LATER_MS);
}

#[test]
fn the_cluster_restores_the_ttls_of_a_killed_import() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    redis.connect().unwrap().words(&format!("SET login v PXAT {LATER_MS}")).unwrap();
    drop(ImportProcess::start(redis.address(), cluster[0].address(), &[]));
    wait_for_release(&mut cluster[0].connect().unwrap());
    wait_healthy(cluster[0].address(), &["status"]);
}

/// As an import of release 0.5 has left them.
#[test]
fn held_ttls_of_an_unknown_import_are_shown_until_it_is_finished() {
    let cluster = Cluster::start(3, &[]);
    let (node, mut here) = (cluster[0].address(), cluster[0].connect().unwrap());
    assert_eq!(here.say(&format!("SET login v PXAT {}", (1 << 45) + LATER_MS)), "OK");
    assert_eq!((here.say(&format!("SET old v PXAT {}", 1i64 << 45)), here.say("GET old")), ("OK".into(), "v".into()));
    wait_until("status warns", TIMEOUT, || match larder(node, &["status"]) {
        (Some(4), said) if said.contains("larder import --finish") => Ok(()),
        (_, said) => Err(said),
    });
    assert_ends(larder(node, &["import", "--finish"]), 0, "keys that had expired: 1");
    wait_for_release(&mut here);
    wait_healthy(node, &["status"]);
}

#[test]
fn a_user_who_may_not_subscribe_restores_ttls_too() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let mut here = cluster[0].connect().unwrap();
    assert_eq!(here.words("ACL SETUSER mover on >secret ~* +@all -@pubsub").unwrap().text(), "OK");
    redis.connect().unwrap().words(&format!("SET login v PXAT {LATER_MS}")).unwrap();
    let following =
        ImportProcess::start(redis.address(), cluster[0].address(), &["--user", "mover", "--password", "secret"]);
    assert_ends(following.switch_over(), 0, "");
    assert_eq!(number(&mut here, "PEXPIRETIME login"), LATER_MS);
}

#[test]
fn ttls_are_restored_when_the_terminal_hangs_up() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    redis.connect().unwrap().words(&format!("SET login v PXAT {LATER_MS}")).unwrap();
    // The tests may run under `nohup`.
    let mut command = Command::new("env");
    command.arg("--default-signal=HUP").arg(larder_binary()).args(["import", "--follow"]);
    command.args([format!("redis://{}/0", redis.address()), "--node".into(), cluster[0].address().to_string()]);
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    let mut following = ImportProcess { told: BufReader::new(child.stderr.take().unwrap()).lines(), child };
    following.wait_for("in step");
    following.signal("-HUP");
    following.wait_for("SIGHUP");
    assert_eq!(following.child.wait().unwrap().code(), Some(1));
    assert_eq!(number(&mut cluster[0].connect().unwrap(), "PEXPIRETIME login"), LATER_MS);
}

#[test]
fn no_error_repeats_a_password() {
    let cluster = Cluster::start(1, &[]);
    for source in ["redis://:secret@host/x", "http://me:secret@host", "me:secret@host:6379"] {
        for command in ["import", "export", "compare", "promote"] {
            let (code, said) = larder(cluster[0].address(), &[command, source]);
            assert!(code != Some(0) && !said.contains("secret"), "{command} {source}: {said}");
        }
    }
}

#[test]
fn a_full_sync_without_flushall_leaves_no_overdue_key() {
    let cluster = Cluster::start(1, &["--rename-command", "FLUSHALL", ""]);
    let (mut earlier, mut here) = (cluster[0].connect().unwrap(), cluster[0].connect().unwrap());
    let overdue = format!("PEXPIREAT jobs {}", (1u64 << 45) + 10_000);
    for command in ["LARDER FOLLOWER BEGIN earlier", "LARDER FOLLOWER WRITE", "RPUSH jobs old", &overdue] {
        earlier.words(command).unwrap();
    }
    let source = source_with(b"", &["RPUSH jobs new", "SET brief 1 PXAT 10000", "SET last 1"]);
    assert_eq!(here.say(&format!("REPLICAOF {} {}", source.ip(), source.port())), "OK");
    wait_for_number(&mut here, "EXISTS last", 1);
    assert_eq!([here.say("LLEN jobs"), here.say("LINDEX jobs 0"), here.say("DBSIZE")], ["1", "new", "3"]);
}
