//! Sources that are more than one server: Redis Cluster, Sentinel, and a replica.

use super::*;

/// Sends a command to all nodes: the one that has the key runs it.
pub(super) fn on_all(nodes: &[RedisServer], commands: impl Iterator<Item = String> + Clone) {
    for node in nodes {
        let mut client = node.connect().unwrap();
        commands.clone().for_each(|command| drop(client.words(&command).unwrap()));
    }
}

#[test]
fn all_primaries_of_a_redis_cluster_are_taken() {
    let Ok(redis) = RedisServer::cluster_with(3, &[]) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (source, node, mut here) = (redis[1].address(), cluster[0].address(), cluster[0].connect().unwrap());
    let load = |name: &str| {
        let code = format!("#!lua name={name}\nredis.register_function('{name}', function() return 1 end)");
        for one in &redis {
            assert_eq!(one.connect().unwrap().command(&[b"FUNCTION", b"LOAD", code.as_bytes()]).unwrap().text(), name);
        }
    };
    load("one");
    on_all(&redis, (0..90).map(|number| format!("SET key:{number} v EX 3600")));
    assert_ends(import(format!("redis://{source}"), node, &[]), 0, "keys imported: 90;");

    let following = ImportProcess::start(source, node, &["--replace"]);
    load("two");
    on_all(&redis, (0..30).map(|number| format!("INCR counter:{number}")));
    assert_ends(following.switch_over(), 0, "");
    assert_eq!((number(&mut here, "DBSIZE"), number(&mut here, "FCALL two 0")), (120, 1));

    // A flush of one primary takes only its own keys.
    here.words("FLUSHALL").unwrap();
    here.words(&format!("REPLICAOF {} {}", source.ip(), source.port())).unwrap();
    wait_for_number(&mut here, "DBSIZE", 120);
    let mut first = redis[0].connect().unwrap();
    let left = 120 - number(&mut first, "DBSIZE");
    first.words("FLUSHALL").unwrap();
    wait_for_number(&mut here, "DBSIZE", left);
    here.words("REPLICAOF NO ONE").unwrap();

    let other = redis[1].connect().unwrap().words("CLUSTER MYID").unwrap().text();
    assert_eq!(first.words(&format!("CLUSTER SETSLOT 0 MIGRATING {other}")).unwrap().text(), "OK");
    assert_ends(import(format!("redis://{source}"), node, &["--replace"]), 1, "is migrating slots");
}

#[test]
fn a_sentinel_is_asked_for_the_primary() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let (sentinel, cluster) = (RedisServer::sentinel().unwrap(), Cluster::start(1, &[]));
    let (node, port) = (cluster[0].address(), redis.address().port());
    let monitor = |name: &str| {
        let reply = sentinel.connect().unwrap().words(&format!("SENTINEL MONITOR {name} 127.0.0.1 {port} 1"));
        assert_eq!(reply.unwrap().text(), "OK");
    };
    let mut there = redis.connect().unwrap();
    there.words("SET key v").unwrap();
    monitor("shop");
    assert_ends(ImportProcess::start(sentinel.address(), node, &[]).switch_over(), 0, "");
    assert_eq!(number(&mut cluster[0].connect().unwrap(), "DEL key"), 1);
    // The Sentinel itself has no password.
    there.words("CONFIG SET requirepass secret").unwrap();
    monitor("blog");
    let url = format!("redis://:secret@{}", sentinel.address());
    assert_ends(import(&url, node, &[]), 1, "--master-name");
    assert_ends(import(&url, node, &["--master-name", "shop"]), 0, "keys imported: 1;");
}

#[test]
fn the_stream_of_a_replica_goes_on_in_its_database() {
    let cluster = Cluster::start(1, &[]);
    let source = source_with(b"\xfa\x0erepl-stream-db\xc0\x02\xfe\x05\0\x01a\x01v", &["SET b v"]);
    let mut here = cluster[0].connect().unwrap();
    here.words(&format!("REPLICAOF {} {}", source.ip(), source.port())).unwrap();
    here.words("SELECT 2").unwrap();
    wait_for_number(&mut here, "EXISTS b", 1);
    assert_eq!(number(&mut here, "DBSIZE"), 1);
}
