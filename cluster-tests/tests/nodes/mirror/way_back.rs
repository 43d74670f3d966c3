//! What keeps the old server usable: its own writes, room for protected keys, and true TTLs.

use super::*;

#[test]
fn writes_at_the_target_outlast_the_return_of_the_source() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let directory = tempfile::tempdir().unwrap();
    let mut node = lone_node(directory.path());
    let (source, target) = (node.address(), redis.address());
    let url = format!("valkey://{target}/0?protocol=3");
    write_keys(source, "key");
    let mirror = Mirror::start(source, target, &[]);
    node.stop(TIMEOUT);
    run(target, "SET order 1; SET key:1 later");
    assert_ends(mirror.wait_exit(), 1, "larder promote");
    node.start_again();
    node.wait_ready(TIMEOUT);
    assert_ends(Mirror::begin(source, target, &[]).wait_exit(), 1, "larder promote");
    let dry_run = Mirror::spawn(source, &["export", &url, "--replace", "--dry-run"]);
    assert_ends(dry_run.wait_exit(), 0, "would delete 1 of the 41 keys");
    run(source, "ACL SETUSER default -exists");
    assert_ends(Mirror::spawn(source, &["export", &url, "--replace", "--dry-run"]).wait_exit(), 1, "NOPERM");
    node.kill();
    assert_ends(Mirror::spawn(source, &["promote", &url]).wait_exit(), 0, "is the primary now");
    assert_eq!([run(target, "GET order").text(), run(target, "GET key:1").text()], ["1", "later"]);
}

#[test]
fn writes_at_the_target_stop_the_mirror_while_the_source_answers() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (source, target) = (cluster[0].address(), redis.address());
    let mirror = Mirror::start(source, target, &[]);
    run(target, "SET order 1");
    // A flush makes the mirror scan, which would delete the key.
    run(source, "FLUSHALL");
    assert_ends(mirror.wait_exit(), 1, "clients have written there");
    run(target, &format!("DEL {LEASE}; CONFIG RESETSTAT"));
    assert_ends(Mirror::begin(source, target, &[]).wait_exit(), 1, "larder promote");
    assert_eq!(run(target, "GET order").text(), "1");

    let url = format!("redis://:secret@{target}?password=secret");
    let (code, said) = Mirror::spawn(source, &["promote", &url, &url]).wait_exit();
    assert!(code == Some(2) && !said.contains("secret"), "{said}");
}

#[test]
fn a_flushed_target_is_filled_again_and_a_write_at_any_of_its_nodes_stops_the_mirror() {
    let (source, target) = (Cluster::start(1, &[]), Cluster::start(3, &[]));
    write_keys(source[0].address(), "key");
    let mirror = Mirror::start(source[0].address(), target[0].address(), &[]);
    run(target[1].address(), "FLUSHALL");
    wait_equal("the keys return", source[0].address(), target[0].address());
    run(target[2].address(), "SET order 1");
    run(source[0].address(), "FLUSHALL");
    assert_ends(mirror.wait_exit(), 1, "clients have written there");
    assert_eq!(run(target[0].address(), "GET order").text(), "1");
}

#[test]
fn a_restart_of_the_target_hides_no_write_from_the_next_mirror() {
    let (cluster, directory) = (Cluster::start(1, &[]), tempfile::tempdir().unwrap());
    let mut standby = lone_node(directory.path());
    let (source, target) = (cluster[0].address(), standby.address());
    let mirror = Mirror::start(source, target, &[]);
    mirror.signal(Signal::TERM);
    mirror.wait_exit();
    run(target, "SET mine 1");
    standby.stop(TIMEOUT);
    standby.start_again();
    standby.wait_ready(TIMEOUT);
    assert_ends(Mirror::begin(source, target, &[]).wait_exit(), 1, "may have written there");
    assert_eq!(run(target, "GET mine").text(), "1");
}

#[test]
fn a_source_that_has_returned_to_older_files_does_not_overwrite_its_target() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let directory = tempfile::tempdir().unwrap();
    let mut node = lone_node(directory.path());
    let (source, target, copy) = (node.address(), redis.address(), directory.path().join("copy"));
    let restart = |node: &mut Node, from: &Path, to: &Path| {
        node.stop(TIMEOUT);
        let _ = std::fs::remove_dir_all(to);
        assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
        node.start_again();
        node.wait_ready(TIMEOUT);
    };
    let (mirror, data) = (Mirror::start(source, target, &[]), node.data_dir().to_owned());
    assert_each_arrives(&["SET order old"], source, target);
    restart(&mut node, &data, &copy);
    assert_each_arrives(&["MSET order new later 1"], source, target);
    let newest = content(target);
    restart(&mut node, &copy, &data);
    write_keys(source, "since");
    assert_ends(mirror.wait_exit(), 1, "gone back");
    for flags in [&[][..], &["--replace"]] {
        assert_ends(Mirror::begin(source, target, flags).wait_exit(), 1, "gone back");
    }
    assert_eq!(content(target), newest);
    assert_ends(Mirror::start(source, target, &["--accept-loss"]).finish(), 0, "caught_up");
    assert_eq!(run(target, "GET order").text(), "old");
}

#[test]
fn a_promotion_is_on_disk_when_it_returns() {
    let directory = tempfile::tempdir().unwrap();
    let mut standby = lone_node(directory.path());
    let at = standby.address();
    run(at, &format!("SET {MARKER} {{}}; SET key 1; SAVE"));
    assert_ends(Mirror::spawn(at, &["promote"]).wait_exit(), 0, "is the primary now");
    standby.kill();
    standby.start_again();
    standby.wait_ready(TIMEOUT);
    assert_eq!(run(at, "KEYS *").elements().iter().map(Value::text).collect::<String>(), "key");

    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let promote = |commands: &str| {
        run(redis.address(), &format!("SET {MARKER} {{}}; {commands}"));
        let ended = Mirror::spawn(at, &["promote", &format!("redis://{}", redis.address())]).wait_exit();
        (ended, run(redis.address(), "INFO persistence").text())
    };
    for (commands, state) in [
        ("CONFIG SET appendonly no", "rdb_saves:0"),
        ("SAVE", "rdb_changes_since_last_save:0"),
        ("CONFIG SET appendonly yes", "aof_rewrites:2"),
    ] {
        let (ended, info) = promote(commands);
        assert_ends(ended, 0, "is the primary now");
        assert!(info.contains(state) && !info.contains("in_progress:1"), "{commands}: {info}");
    }
    assert_ends(promote("ACL SETUSER default -bgrewriteaof").0, 1, "a crash would undo that");
}

#[test]
fn protected_keys_displace_others_at_a_full_target() {
    let flags = ["--maxmemory", "6mb"].map(String::from);
    let Ok(redis) = RedisServer::start_with(false, &flags) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &["--maxmemory", "64mb", "--maxmemory-protect", "job:*"]);
    let (source, target) = (cluster[0].address(), redis.address());
    let write = |prefix: &str, count| {
        run(source, &Vec::from_iter((0..count).map(|at| format!("SETRANGE {prefix}:{at} 10000 x"))).join("; "));
    };
    let count = |prefix: &str| run(target, &format!("KEYS {prefix}:*")).elements().len();
    let mut mirror = Mirror::start(source, target, &[]);
    assert!(mirror.log().contains("may not suffice"), "{}", mirror.log());
    write("page", 1500);
    mirror.wait_for("only protected keys");
    write("job", 200);
    wait_until("the jobs arrive", TIMEOUT, || (count("job") == 200).then_some(()).ok_or(count("job")));
    let says_so = || run(target, &format!("GET {MARKER}")).text().contains(r#""is_incomplete":true"#);
    wait_until("a promotion would say what is missing", TIMEOUT, || says_so().then_some(()).ok_or("it would not"));
    run(target, "CONFIG SET maxmemory 0");
    wait_until("the pages arrive", TIMEOUT, || (count("page") == 1500).then_some(()).ok_or(count("page")));
    assert_ends(mirror.finish(), 0, "caught_up");

    let alone = Mirror::start(source, target, &["--protected-only", "--replace"]);
    assert_ends(alone.finish(), 0, "deletes 1500 of the 1700 keys");
    assert_eq!([count("job"), count("page")], [200, 0]);
}

#[test]
fn neither_a_hold_on_ttls_nor_a_marker_leaves_the_cluster() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let (cluster, directory) = (Cluster::start(1, &[]), tempfile::tempdir().unwrap());
    let (source, target, at_ms) = (cluster[0].address(), redis.address(), 9_000_000_000_000i64);
    let held_ms = at_ms + (1 << 45);
    run(source, &format!("SET key v PXAT {held_ms}; HSET hash f v; HPEXPIREAT hash {held_ms} FIELDS 1 f"));
    let times =
        |address| [run(address, "PEXPIRETIME key"), run(address, "HPEXPIRETIME hash FIELDS 1 f").elements()[0].clone()];
    assert_ends(Mirror::start(source, target, &[]).finish(), 0, "caught_up");
    assert_eq!(times(target).map(|time| time.integer()), [at_ms; 2]);

    run(source, &format!("SET {MARKER} {{}}"));
    let (other, file) = (lone_node(directory.path()), directory.path().join("file"));
    for (write, read) in [("export", "import"), ("backup", "restore")] {
        let piped = Command::new(larder_binary()).args([write, "-", "--node", &source.to_string()]).output().unwrap();
        assert!(piped.status.success(), "{piped:?}");
        std::fs::write(&file, piped.stdout).unwrap();
        run(other.address(), "FLUSHALL");
        assert_ends(Mirror::spawn(other.address(), &[read, file.to_str().unwrap()]).wait_exit(), 0, "");
        assert_eq!(times(other.address()).map(|time| time.integer()), [at_ms; 2]);
        assert_eq!(run(other.address(), "DBSIZE").integer(), 2);
    }
}

/// A proxy that replaces a text in requests and replies by one of the same length.
fn proxy(server: SocketAddr, text: &'static [u8], replacement: &'static [u8]) -> SocketAddr {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let forward = move |mut from: std::net::TcpStream, mut to: std::net::TcpStream| {
        std::thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(count @ 1..) = std::io::Read::read(&mut from, &mut buffer) {
                while let Some(at) = buffer[..count].windows(text.len()).position(|found| found == text) {
                    buffer[at..at + text.len()].copy_from_slice(replacement);
                }
                let _ = std::io::Write::write_all(&mut to, &buffer[..count]);
            }
            to.shutdown(std::net::Shutdown::Both)
        });
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = std::net::TcpStream::connect(server) else { return };
            forward(client.try_clone().unwrap(), server.try_clone().unwrap());
            forward(server, client);
        }
    });
    address
}

#[test]
fn a_server_whose_info_lists_no_keys_is_not_taken_for_empty() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (node, url) = (cluster[0].address(), format!("redis://{}", proxy(redis.address(), b"keyspace", b"nothing!")));
    run(redis.address(), "SET a 1; SELECT 2; SET b 2");
    assert_ends(Mirror::spawn(node, &["compare", &url, "--max-lag", "0"]).wait_exit(), 1, "differences: 2");
    assert_ends(Mirror::spawn(node, &["export", &url]).wait_exit(), 1, "--replace");
    assert_ends(Mirror::spawn(node, &["import", &url]).wait_exit(), 0, "keys imported: 2;");
}

#[test]
fn an_endpoint_that_shards_behind_one_address_is_a_target_if_it_can_be_fenced() {
    let Ok(redis) = RedisServer::start(true) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (source, target) = (cluster[0].address(), proxy(redis.address(), b"_mode:cluster", b"_mode:unknown"));
    write_keys(source, "key");
    let mirror = Mirror::start(source, target, &[]);
    run(source, "DEL key:1 key:2; SET new 1");
    assert_ends(mirror.finish(), 0, "caught_up");
    run(target, "ACL SETUSER default -client|kill");
    let url = format!("redis://{target}");
    assert_ends(Mirror::spawn(source, &["compare", &url]).wait_exit(), 0, "fence a delayed write");
    assert_ends(Mirror::begin(source, target, &["--replace"]).wait_exit(), 1, "fence a delayed write");
}

#[test]
fn redis_6_is_a_target() {
    let Some(program) = std::env::var_os("LARDER_REDIS_6") else { return leave_out("LARDER_REDIS_6 is not set") };
    let redis = RedisServer::start_program(program.as_ref(), &[]).unwrap();
    let cluster = Cluster::start(1, &[]);
    let (source, target) = (cluster[0].address(), redis.address());
    assert_ends(Mirror::spawn(source, &["compare", &format!("redis://{target}")]).wait_exit(), 0, "functions");
    let mirror = Mirror::start(source, target, &[]);
    run(source, &KEY_CHANGES[..KEY_CHANGES.len() - 6].join("; "));
    run(source, "SET brief v EX 5000; SET last 1");
    wait_reply(target, "EXISTS last", &Value::Integer(1));
    run(target, "CONFIG SET maxmemory 1");
    run(source, "DEL last");
    wait_reply(target, "EXISTS last", &Value::Integer(0));
    run(target, "CONFIG SET maxmemory 0");
    assert_ends(mirror.finish(), 0, "caught_up");
    assert_eq!(run(target, "XPENDING stream g"), run(source, "XPENDING stream g"));
}
