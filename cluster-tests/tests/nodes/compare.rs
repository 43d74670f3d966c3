//! `larder compare` against a redis-server.

use cluster_tests::process::{Client, Cluster, RedisServer, Value, leave_out, run_larder};
use serde_json::{Value as Json, json};

/// Runs commands that are separated by semicolons.
fn run(client: &mut Client, commands: &str) {
    for command in commands.split(';').map(str::trim).filter(|command| !command.is_empty()) {
        let reply = client.words(command).unwrap();
        assert!(!matches!(reply, Value::Error(_)), "{command}: {reply:?}");
    }
}

/// The exit code and the report.
fn compare(redis: &RedisServer, cluster: &Cluster, flags: &str) -> (i32, Json) {
    let line =
        format!("compare redis://{} --node {} --json --max-lag 0 {flags}", redis.address(), cluster[0].address());
    let output = run_larder(&line.split_whitespace().collect::<Vec<_>>()).unwrap();
    assert!(!format!("{output:?}").contains("secret"), "{output:?}");
    (output.status.code().unwrap(), serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}")))
}

const STREAM: &str = "XADD @ 1 f a; XADD @ 2 f b; XGROUP CREATE @ g 0; XREADGROUP GROUP g one COUNT 1 STREAMS @ >";

/// How the key `@` is created on both sides, how it is then changed in Larder, and the kind of the difference.
const PLANTED: [[&str; 3]; 20] = [
    ["SET @ secret", "DEL @", "missing"],
    ["", "SET @ secret", "extra"],
    ["SET @ secret", "APPEND @ s", "value"],
    ["SETRANGE @ 200000 a", "SETRANGE @ 200000 b", "value"],
    ["SET @ v", "EXPIRE @ 1000", "ttl"],
    ["SET @ v EXAT 9000000000", "PERSIST @", "ttl"],
    ["SET @ v EXAT 9000000000", "EXPIREAT @ 9000000001", "ttl"],
    ["RPUSH @ a b", "RPOPLPUSH @ @", "value"],
    ["RPUSH @ a", "DEL @; SADD @ a", "value"],
    ["SADD @ 1 2 3", "SREM @ 3; SADD @ 4", "value"],
    ["HSET @ a 1 b 2", "HSET @ a 2 b 1", "value"],
    ["HSET @ a 1", "HEXPIRE @ 1000 FIELDS 1 a", "value"],
    ["ZADD @ 0.1 a", "ZADD @ 0.10000000000000002 a", "value"],
    ["PFADD @ a b; PFCOUNT @", "PFADD @ c", "value"],
    [STREAM, "XDEL @ 2", "value"],
    [STREAM, "XSETID @ 9", "value"],
    [STREAM, "XACK @ g 1", "value"],
    [STREAM, "XCLAIM @ g two 0 1", "value"],
    [STREAM, "XGROUP CREATE @ h 0", "value"],
    [STREAM, "XGROUP SETID @ g 2", "value"],
];

#[test]
fn planted_differences_are_found_and_encodings_are_not() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (mut there, mut here) = (redis.connect().unwrap(), cluster[0].connect().unwrap());
    run(&mut there, "CONFIG SET hash-max-listpack-entries 0 set-max-intset-entries 0 zset-max-listpack-entries 0");
    run(&mut there, "CONFIG SET stream-node-max-entries 1 hll-sparse-max-bytes 0; MEMORY MALLOC-STATS");
    for (number, [create, ..]) in PLANTED.iter().enumerate() {
        [&mut there, &mut here].into_iter().for_each(|side| run(side, &create.replace('@', &format!("k{number}"))));
    }
    // As an import leaves a TTL while it follows.
    run(&mut there, "SET held v PXAT 9000000000000");
    run(&mut here, &format!("SET held v PXAT {}", 9_000_000_000_000u64 + (1 << 45)));
    assert_eq!(compare(&redis, &cluster, "").0, 1, "no import will release it");
    run(&mut here, "LARDER FOLLOWER WRITE; LARDER FOLLOWER BEGIN import");
    run(&mut here, "CACHE.SET tagged v EX 3600 TAGS 1 t");
    let (code, report) = compare(&redis, &cluster, "");
    assert_eq!(json!([code, report["equal"], report["keys"], report["omitted"]]), json!([0, true, 21, 1]), "{report}");
    assert_eq!(report["unsupported"]["administrative_commands"], json!({"memory|malloc-stats": 1}));

    for (number, [_, change, _]) in PLANTED.iter().enumerate() {
        run(&mut here, &change.replace('@', &format!("k{number}")));
    }
    run(&mut there, "SELECT 3; SET elsewhere v");
    for (flags, expected) in [("--database 0", 20), ("--prefix k1", 11), ("--database 3", 1)] {
        assert_eq!(compare(&redis, &cluster, flags).1["different"], expected, "{flags}");
    }
    run(&mut there, "SELECT 0; SET tagged v");
    there.command(&[b"FUNCTION", b"LOAD", b"#!lua name=lib\nredis.register_function('f', function() end)"]).unwrap();
    let (code, report) = compare(&redis, &cluster, "");
    assert_eq!(json!([code, report["different"]]), json!([1, 23]), "{report}");
    assert_eq!(report["functions"]["missing"]["names"], json!(["lib"]));
    assert_eq!(report["differences"]["tagged"]["names"], json!(["tagged"]));
    for (number, [_, change, kind]) in PLANTED.iter().enumerate() {
        let names = report["differences"][kind]["names"].as_array().unwrap();
        assert!(names.contains(&json!(format!("k{number}"))), "{change}: {report}");
    }
}

#[test]
fn reads_are_repeated_on_both_sides_and_writes_are_not() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let cluster = Cluster::start(1, &[]);
    let (mut there, mut here) = (redis.connect().unwrap(), cluster[0].connect().unwrap());
    run(&mut there, "SELECT 2; SET same v; SET other secret; HSET h a 1 b 2; ZADD z 0.1 a; SET counter 1");
    run(&mut here, "SELECT 2; SET same v; SET other v; HSET h b 2 a 1; ZADD z 0.1 a; SET counter 0");
    let (code, report) = std::thread::scope(|scope| {
        let comparing = scope.spawn(|| compare(&redis, &cluster, "--reads 2"));
        while !comparing.is_finished() {
            run(&mut there, "GET same; GET other; HGETALL h; HRANDFIELD h; ZSCORE z a; INCR counter");
        }
        comparing.join().unwrap()
    });
    let same = json!({"compared": 1, "differences": {}});
    let get = json!({"compared": 2, "differences": {"value": {"count": 1, "names": ["other in database 2"]}}});
    assert_eq!((code, &report["reads"]), (1, &json!({"GET": get, "HGETALL": same, "ZSCORE": same})));
    assert_eq!(report["differences"]["value"]["names"], json!(["counter in database 2", "other in database 2"]));
    assert_eq!(here.words("GET counter").unwrap().text(), "0");
}
