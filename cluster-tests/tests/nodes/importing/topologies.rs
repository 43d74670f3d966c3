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

#[test]
fn an_import_ends_well_only_if_it_has_the_writes_of_the_present_primary() {
    let flags = ["--repl-diskless-sync-delay", "0"].map(String::from);
    let Ok(first) = RedisServer::start_with(false, &flags) else { return leave_out("redis-server") };
    let (second, sentinel) = (RedisServer::start_with(false, &flags).unwrap(), RedisServer::sentinel().unwrap());
    let cluster = Cluster::start(1, &[]);
    let (node, mut watcher) = (cluster[0].address(), sentinel.connect().unwrap());
    second.replicate(&first).unwrap();
    let following = ImportProcess::start(second.address(), node, &[]);
    first.connect().unwrap().words("SET early 1").unwrap();
    assert_ends(following.switch_over(), 0, "");
    assert_eq!(number(&mut cluster[0].connect().unwrap(), "EXISTS early"), 1);

    watcher.words(&format!("SENTINEL MONITOR shop 127.0.0.1 {} 1", first.address().port())).unwrap();
    let following = ImportProcess::start(sentinel.address(), node, &["--replace"]);
    wait_until("it fails over", TIMEOUT, || {
        let reply = watcher.words("SENTINEL FAILOVER shop").unwrap();
        let named = watcher.words("SENTINEL GET-MASTER-ADDR-BY-NAME shop").unwrap().elements()[1].text();
        (named == second.address().port().to_string()).then_some(()).ok_or(format!("{reply:?}"))
    });
    second.connect().unwrap().words("SET late 1").unwrap();
    let (code, said) = following.switch_over();
    let has_arrived = number(&mut cluster[0].connect().unwrap(), "EXISTS late") == 1;
    assert!(code != Some(0) || has_arrived && said.contains("down-after-milliseconds"), "{said}");
}

#[test]
fn a_replica_that_is_cut_off_is_not_current() {
    let flags = ["--repl-diskless-sync-delay", "0"].map(String::from);
    let Ok(primary) = RedisServer::start_with(false, &flags) else { return leave_out("redis-server") };
    let (replica, cluster) = (RedisServer::start_with(false, &flags).unwrap(), Cluster::start(1, &[]));
    let (node, url) = (cluster[0].address(), format!("redis://{}", replica.address()));
    replica.replicate(&primary).unwrap();
    let mut following = ImportProcess::start(replica.address(), node, &[]);
    drop(primary);
    following.wait_for("cut off");
    assert_ends(following.switch_over(), 1, "last writes may be missing");
    assert_ends(import(&url, node, &[]), 1, "cut off");
    assert_ends(larder(node, &["compare", &url]), 1, "cut off");
}

#[test]
fn a_cluster_that_hides_its_mode_is_taken_whole_or_not_at_all() {
    let Ok(redis) = RedisServer::cluster_with(3, &[]) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (node, url) = (cluster[0].address(), format!("redis://user:p@{}", redis[0].address()));
    on_all(&redis, (0..90).map(|number| format!("SET key:{number} v")));
    for (rules, code, said) in [
        ("-info", 0, "keys imported: 90;"),
        ("-cluster|nodes", 1, "only CLUSTER NODES shows"),
        ("-cluster", 1, "does not name the others"),
    ] {
        on_all(&redis, [format!("ACL SETUSER user on >p ~* +@all -info {rules}")].into_iter());
        assert_ends(import(&url, node, &["--replace"]), code, said);
    }
}

#[test]
fn what_a_server_does_not_show_is_not_assumed() {
    let hiding = |names: &str| {
        let renames = names.split(' ').flat_map(|name| ["--rename-command".into(), name.into(), format!("my{name}")]);
        RedisServer::start_with(false, &Vec::from_iter(renames))
    };
    let cluster = Cluster::start(1, &[]);
    for (hidden, path, code, said) in [
        ("INFO HELLO CLUSTER", "", 0, "keys imported: 1;"),
        ("INFO HELLO CLUSTER EXISTS", "", 1, "whether it is a shard"),
        ("INFO HELLO ROLE", "", 1, "whether it is a replica"),
        ("INFO SELECT", "", 1, "which databases have keys"),
        ("INFO SELECT", "/0", 0, "keys imported: 1;"),
    ] {
        let Ok(redis) = hiding(hidden) else { return leave_out("redis-server") };
        assert_eq!(redis.connect().unwrap().say("SET key v"), "OK");
        assert_ends(
            import(format!("redis://{}{path}", redis.address()), cluster[0].address(), &["--replace"]),
            code,
            said,
        );
    }
}
