//! While a cluster follows another server, only the follower writes.

use super::*;
use rustix::process::Signal;

const READ_ONLY: &str = "READONLY You can't write against a read only replica.";

fn replicaof(client: &mut Client, source: SocketAddr) {
    assert_eq!(client.say(&format!("REPLICAOF {} {}", source.ip(), source.port())), "OK");
}

#[test]
fn every_node_refuses_writes_until_replicaof_ends() {
    let cluster = Cluster::start(3, &[]);
    let (mut first, mut queued) = (cluster[0].connect().unwrap(), cluster[1].connect().unwrap());
    assert_eq!((queued.say("MULTI"), queued.say("SET early 1")), ("OK".into(), "QUEUED".into()));
    let mut worker = cluster[0].connect().unwrap();
    let popping = std::thread::spawn(move || worker.say("BLPOP jobs 0"));
    wait_for_text(&mut first, "INFO clients", "blocked_clients:1");
    replicaof(&mut first, source_with(b"", &["RPUSH jobs one"]));
    assert!(queued.say("EXEC").contains(READ_ONLY));
    assert_eq!(popping.join().unwrap(), READ_ONLY);
    wait_for_number(&mut first, "LLEN jobs", 1);
    for node in 0..3 {
        let mut client = cluster[node].connect().unwrap();
        let script = "EVAL return(redis.call('del','jobs')) 0";
        for write in ["SET a 1", "MSET a 1 b 2", "FLUSHALL", "FUNCTION FLUSH", "FT.CREATE i SCHEMA t TAG", script] {
            assert!(client.say(write).contains(READ_ONLY), "{write}");
        }
        assert_eq!(number(&mut client, "EVAL return(redis.call('llen',KEYS[1])) 1 jobs"), 1);
        assert_eq!(number(&mut client, "PUBLISH channel message"), 0);
        assert_eq!(cluster[node].connect_to_cluster_port().unwrap().say("FLUSHALL"), READ_ONLY);
    }
    assert_eq!(queued.say("REPLICAOF NO ONE"), "OK");
    for node in 0..3 {
        assert_eq!(cluster[node].connect().unwrap().say("SET late 1"), "OK");
    }
}

#[test]
fn writes_resume_when_the_following_node_dies() {
    let mut cluster = Cluster::start(3, &[]);
    let mut here = cluster[1].connect().unwrap();
    replicaof(&mut cluster[0].connect().unwrap(), source_with(b"", &[]));
    assert_eq!(here.say("SET a 1"), READ_ONLY);
    cluster[0].kill();
    wait_for_text(&mut here, "SET a 1", "OK");
}

#[test]
fn a_follower_that_was_frozen_erases_no_write() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(3, &[]);
    let (mut here, mut other) = (cluster[1].connect().unwrap(), cluster[2].connect().unwrap());
    let mut source = Client::connect(redis.address(), TIMEOUT).unwrap();
    let mut write_at_source = || assert_eq!(source.say("SET mine theirs"), "OK");
    let mut following = ImportProcess::start(redis.address(), cluster[0].address(), &["--replace"]);
    assert_eq!(here.say("SET mine 1"), READ_ONLY);
    following.signal("-STOP");
    wait_for_text(&mut here, "SET mine 1", "OK");
    write_at_source();
    following.signal("-CONT");
    following.wait_for("clients have written");
    assert_eq!((following.child.wait().unwrap().code(), here.say("GETDEL mine")), (Some(1), "1".into()));

    replicaof(&mut cluster[0].connect().unwrap(), redis.address());
    wait_for_text(&mut cluster[0].connect().unwrap(), "INFO replication", "master_link_status:up");
    cluster[0].signal(Signal::STOP);
    wait_for_text(&mut here, "SET mine 1", "OK");
    write_at_source();
    cluster[0].signal(Signal::CONT);
    wait_for_text(&mut cluster[0].connect().unwrap(), "INFO replication", "clients have written");
    wait_for_text(&mut other, "INFO replication", "following:0");
    assert_eq!(other.say("GET mine"), "1");
}

#[test]
fn replicaof_refuses_settings_that_it_would_not_honour() {
    let cluster = Cluster::start(1, &[]);
    let mut here = cluster[0].connect().unwrap();
    let source = source_with(b"", &[]);
    for setting in ["replica-read-only", "replica-serve-stale-data"] {
        assert_eq!(here.say(&format!("CONFIG SET {setting} no")), "OK");
        assert!(
            here.say(&format!("REPLICAOF {} {}", source.ip(), source.port())).contains(&format!("set {setting} yes"))
        );
        assert_eq!(here.say(&format!("CONFIG SET {setting} yes")), "OK");
    }
}
