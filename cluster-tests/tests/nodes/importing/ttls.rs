//! Followed keys expire only when their source says so, and get their TTLs however following ends.

use super::*;

/// 1 January 2100.
const LATER_MS: i64 = 4_102_444_800_000;

#[test]
fn keys_that_are_renewed_while_the_follower_stalls_arrive() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(3, &[]);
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
    wait_for_number(client, "EXISTS login old hash last", 4);
}

fn wait_for_true_ttls(client: &mut Client) {
    wait_for_number(client, "PEXPIRETIME login", LATER_MS);
    wait_for_number(client, "HPEXPIRETIME hash FIELDS 1 f", LATER_MS);
    wait_for_number(client, "EXISTS old", 0);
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
fn a_killed_import_is_shown_until_it_is_finished() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let node = cluster[0].address();
    redis.connect().unwrap().words(&format!("SET login v PXAT {LATER_MS}")).unwrap();
    let following = ImportProcess::start(redis.address(), node, &[]);
    wait_healthy(node, &["status"]);
    drop(following);
    wait_until("status warns", TIMEOUT, || match larder(node, &["status"]) {
        (Some(4), said) if said.contains("larder import --finish") => Ok(()),
        (_, said) => Err(said),
    });
    assert_ends(larder(node, &["import", "--finish"]), 0, "TTLs restored: 1;");
    assert_eq!(number(&mut cluster[0].connect().unwrap(), "PEXPIRETIME login"), LATER_MS);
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
