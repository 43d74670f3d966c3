//! `larder backup`, `larder restore` and `redis-cli --cluster backup`.

use cluster_tests::process::{
    Client, Cluster, NO_COMPRESSION, Node, NodeOptions, RedisServer, Value, larder_binary, leave_out, run_larder,
    wait_until,
};
use larder_base::random::SplitMix;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const LIBRARY: &str = "#!lua name=shop\nredis.register_function('hello', function() return 'hi' end)";

pub fn fill(client: &mut Client, keys: usize, value_bytes: usize) {
    let value = vec![b'v'; value_bytes];
    for first in (0..keys).step_by(500) {
        let batch = first..keys.min(first + 500);
        batch.clone().for_each(|key| client.queue(&[b"SET", format!("key:{key}").as_bytes(), &value]));
        client.flush().unwrap();
        batch.for_each(|_| assert_eq!(client.read().unwrap().text(), "OK"));
    }
}

/// Runs `larder COMMAND FILE` at a node. Returns the exit code and all output.
pub fn larder(command: &str, file: &Path, node: &Node, flags: &[&str]) -> (i32, String) {
    let address = node.address().to_string();
    let output = run_larder(&[&[command, file.to_str().unwrap(), "--node", &address], flags].concat()).unwrap();
    (output.status.code().unwrap(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

#[track_caller]
fn expect((code, output): (i32, String), wanted: i32, text: &str) {
    assert!(code == wanted && output.contains(text), "exit code {code}: {output}");
}

/// A node that is a cluster of its own.
pub fn lone(name: &str, directory: &Path, flags: &[&str]) -> Node {
    let flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
    let mut node = Node::start(name, directory, NodeOptions { flags, ..NodeOptions::default() });
    node.wait_ready(LIMIT);
    node
}

/// The number of keys in database 0 of an RDB file. redis-server refuses a file that has a key twice.
fn keys_for_redis(file: &Path) -> i64 {
    let (directory, name) = (file.parent().unwrap().to_str().unwrap(), file.file_name().unwrap().to_str().unwrap());
    let redis = RedisServer::start_with(false, &["--dir", directory, "--dbfilename", name].map(String::from)).unwrap();
    let loaded = || match redis.connect().unwrap().words("DBSIZE").unwrap() {
        Value::Integer(keys) => Ok(keys),
        reply => Err(format!("{reply:?}")),
    };
    wait_until("redis-server loads the file", LIMIT, loaded).0
}

#[test]
fn a_backup_brings_everything_to_a_cluster_of_another_size() {
    let (cluster, directory) = (Cluster::start(3, &[]), tempfile::tempdir().unwrap());
    let mut client = cluster[0].connect().unwrap();
    fill(&mut client, 1000, 10);
    client.command(&[b"FUNCTION", b"LOAD", LIBRARY.as_bytes()]).unwrap();
    for command in [
        "SELECT 9",
        "HSET hash field value",
        "PEXPIREAT hash 4000000000000",
        "FT.CREATE hashes SCHEMA field TAG",
        "FT.ALIASADD current hashes",
        "CONFIG SET repair-after 77",
        "ACL SETUSER shop on >secret ~shop:* +get (~other:* +set)",
        "ACL SETUSER root on >secret ~* &* +@all",
        "ACL SETUSER default off",
    ] {
        assert!(!matches!(client.words(command).unwrap(), Value::Error(_)), "{command}");
    }
    let (file, root) = (directory.path().join("all.backup"), ["--user", "root", "--password", "secret"]);
    expect(larder("backup", &file, &cluster[1], &root), 0, "keys: 1001, function libraries: 1, users: 3, settings: 1");
    assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    assert_eq!(keys_for_redis(&file), 1000);
    assert!(String::from_utf8_lossy(&fs::read(&file).unwrap()).contains(r#""format":2"#));

    // The restore runs as the user that it switches off.
    let target = lone("target", directory.path(), &["--partitions", "5"]);
    target.ask("FT.CREATE other SCHEMA field TAG");
    expect(larder("restore", &file, &target, &[]), 1, "not empty (search index other)");
    target.ask("FT.DROPINDEX other");
    expect(larder("restore", &file, &target, &[]), 0, "rules of the backup: default");
    let mut restored = target.connect().unwrap();
    assert_eq!(restored.words("AUTH root secret").unwrap().text(), "OK");
    client.words("AUTH root secret").unwrap();
    for command in [
        "SELECT 0",
        "DBSIZE",
        "FCALL hello 0",
        "SELECT 9",
        "HGETALL hash",
        "PEXPIRETIME hash",
        "LARDER INDEXES",
        "FT.SEARCH current @field:{value}",
        "ACL LIST",
        "CONFIG GET repair-after",
    ] {
        assert_eq!(restored.words(command).unwrap(), client.words(command).unwrap(), "{command}");
    }
}

#[test]
fn a_restore_fails_unless_everything_arrives() {
    let (source, directory) = (Cluster::start(1, &[]), tempfile::tempdir().unwrap());
    let mut client = source[0].connect().unwrap();
    client.words("SELECT 5").unwrap();
    fill(&mut client, 400, 20_000);
    let (file, damaged) = (directory.path().join("backup"), directory.path().join("damaged"));
    expect(larder("backup", &file, &source[0], &[]), 0, "keys: 400");
    let cluster_port = format!("127.0.0.1:{}", source[0].ports().cluster);
    let refused = run_larder(&["backup", file.to_str().unwrap(), "--node", &cluster_port]).unwrap();
    assert!(String::from_utf8_lossy(&refused.stderr).contains("is a cluster port"), "{refused:?}");

    let mut target = lone("target", directory.path(), &["--databases", "2"]);
    expect(larder("restore", &file, &target, &[]), 1, "--databases 6");
    target.kill();
    target.set_flags(&[NO_COMPRESSION]);
    target.start_again();
    target.wait_ready(LIMIT);
    target.ask("SET mine 1");
    let whole = fs::read(&file).unwrap();
    let (mut flipped, mut zeroed) = (whole.clone(), whole.clone());
    flipped[whole.len() / 2] ^= 1;
    zeroed[whole.len() - 8..].fill(0);
    for bytes in [&flipped[..], &zeroed, &whole[..whole.len() - 1], &whole[..20], b""] {
        fs::write(&damaged, bytes).unwrap();
        expect(larder("restore", &damaged, &target, &["--flush"]), 1, "nothing was changed");
    }
    expect(larder("restore", &file, &target, &[]), 1, "not empty");
    target.ask("ACL SETUSER limited on >secret ~* +@all -restore");
    let limited = ["--flush", "--user", "limited", "--password", "secret"];
    expect(larder("restore", &file, &target, &limited), 1, "nothing was changed");
    expect(larder("restore", &file, &target, &["--merge"]), 0, "keys: 400");
    assert_eq!(target.ask("GET mine").text(), "1");
    expect(larder("restore", &file, &target, &["--flush"]), 0, "keys: 400");
    assert_eq!(target.ask("DBSIZE"), Value::Integer(0));
    for (policy, reason) in
        [("allkeys-lru", "changed: the keys need"), ("noeviction", "changed: under maxmemory-policy noeviction")]
    {
        target.ask(&format!("CONFIG SET maxmemory 4mb maxmemory-policy {policy}"));
        expect(larder("restore", &file, &target, &["--flush"]), 1, reason);
    }
}

/// Sends the commands in pipelines, and checks that none fails.
fn send_all(client: &mut Client, commands: impl IntoIterator<Item = String>) {
    for batch in Vec::from_iter(commands).chunks(200) {
        batch.iter().for_each(|command| client.queue(&Vec::from_iter(command.split(' ').map(str::as_bytes))));
        client.flush().unwrap();
        batch.iter().for_each(|command| assert!(!matches!(client.read().unwrap(), Value::Error(_)), "{command:.99}"));
    }
}

/// Text that LZF does not compress.
fn noise(rng: &mut SplitMix, bytes: usize) -> String {
    (0..bytes / 16).map(|_| format!("{:016x}", rng.next_u64())).collect()
}

#[test]
fn a_restore_into_less_memory_keeps_protected_keys_or_changes_nothing() {
    let (directory, rng) = (tempfile::tempdir().unwrap(), &mut SplitMix::new(1));
    let (source, file) = (lone("source", directory.path(), &[]), directory.path().join("backup"));
    let mut client = source.connect().unwrap();
    send_all(&mut client, ["CONFIG SET maxmemory-policy allkeys-lru maxmemory-protect job:*".into()]);
    send_all(
        &mut client,
        (0..3000).map(|at| format!("SET {}:{at} {}", ["job", "page", "page"][at % 3], noise(rng, 8000))),
    );
    send_all(&mut client, ["SET brief x PX 3000".into(), "HSETEX fields PX 3000 FIELDS 1 f v".into()]);
    expect(larder("backup", &file, &source, &[]), 0, "keys: 3002");
    wait_until("two keys expire", LIMIT, || (source.ask("EXISTS brief fields").integer() == 0).then_some(()).ok_or(""));

    let target = lone("target", directory.path(), &[NO_COMPRESSION, "--maxmemory", "6mb"]);
    target.ask("SET mine 1");
    expect(larder("restore", &file, &target, &["--flush", "--allow-eviction"]), 1, "keys that cannot be evicted need");
    target.ask("CONFIG SET maxmemory 16mb");
    expect(larder("restore", &file, &target, &["--flush"]), 1, "--allow-eviction");
    assert_eq!(target.ask("KEYS *").elements().len(), 1);
    assert_eq!(target.ask("CONFIG GET maxmemory-protect").elements()[1].text(), "");

    target.ask("CONFIG SET maxmemory-policy allkeys-lru maxmemory-protect mine");
    expect(larder("restore", &file, &target, &["--merge", "--allow-eviction"]), 0, "left out: 2, evicted: ");
    assert_eq!(["KEYS job:*", "KEYS mine"].map(|keys| target.ask(keys).elements().len()), [1000, 1]);

    // With compression, keys fit that take more memory without it.
    send_all(&mut client, ["FLUSHALL".into()]);
    fill(&mut client, 3000, 8000);
    expect(larder("backup", &file, &source, &[]), 0, "keys: 3000");
    target.ask("CONFIG SET compression always");
    let (_, said) = larder("restore", &file, &target, &["--flush"]);
    assert!(!said.contains("nothing was changed"), "{said}");
}

/// Collections of over a megabyte. The stream `busy` has more pending entries than one part holds.
fn large_collections() -> Vec<String> {
    let (rng, mut all) = (&mut SplitMix::new(2), Vec::new());
    for at in 1..=150 {
        let text = noise(rng, 10_000);
        all.extend([format!("RPUSH list {text}"), format!("SADD set {text}"), format!("ZADD zset 0.{at} {text}")]);
        all.extend([format!("HSET hash {at} {text}"), format!("XADD stream {at} a {at} b {text}")]);
    }
    all.extend((1..=30_000).map(|at| format!("XADD busy {at} f {at}")));
    let changes = "PEXPIREAT list 9000000000000; HPEXPIREAT hash 9000000000000 FIELDS 1 7; XGROUP CREATE stream idle $; \
        XGROUP CREATE stream g 0; XREADGROUP GROUP g ann COUNT 9 STREAMS stream >; XGROUP CREATECONSUMER stream g bob; \
        XTRIM stream MINID 3; XDEL stream 5 150; XNACK stream g FAIL IDS 1 7; XGROUP CREATE busy g 0; \
        XREADGROUP GROUP g ann COUNT 29000 STREAMS busy >; XCLAIM busy g bob 0 8 9; XDEL busy 9 20; \
        XNACK busy g FAIL IDS 1 30";
    all.into_iter().chain(changes.split("; ").map(String::from)).collect()
}

#[test]
fn collections_above_the_limit_of_an_argument_are_restored_and_imported() {
    let Ok(redis) = RedisServer::start(false) else { return leave_out("redis-server") };
    let directory = tempfile::tempdir().unwrap();
    let source = lone("source", directory.path(), &[]);
    let target = Cluster::start(3, &["--proto-max-bulk-len", "1mb"]);
    let (backup, export) = (directory.path().join("backup"), directory.path().join("export"));
    let url = std::path::PathBuf::from(format!("redis://{}", redis.address()));
    for mut client in [source.connect().unwrap(), redis.connect().unwrap()] {
        send_all(&mut client, large_collections());
    }
    source.ask("BLESS SET set NO-EVICT");
    expect(larder("backup", &backup, &source, &[]), 0, "keys: 6");
    expect(larder("export", &export, &source, &[]), 0, ": 6");
    let source_url = std::path::PathBuf::from(format!("redis://{}", source.address()));
    for (command, from, equal) in
        [("restore", &backup, &source_url), ("import", &export, &source_url), ("import", &url, &url)]
    {
        target[0].ask("FLUSHALL");
        expect(larder(command, from, &target[0], &[]), 0, ": 6");
        expect(larder("compare", equal, &target[1], &[]), 0, "");
        assert_eq!(target[2].ask("DBSIZE").integer(), 6);
        assert_eq!(target[2].ask("XPENDING busy g").elements()[0].integer(), 29_000);
    }
    target[0].ask("LPOP list");
    expect(larder("import", &export, &target[0], &[]), 1, "exist already, and stay as they are: 6");
    assert_eq!(target[0].ask("LLEN list").integer(), 149);

    // No command divides an element.
    send_all(&mut source.connect().unwrap(), [format!("RPUSH list {}", noise(&mut SplitMix::new(3), 2 << 20))]);
    expect(larder("backup", &backup, &source, &[]), 0, "keys: 6");
    expect(larder("restore", &backup, &target[0], &["--flush"]), 1, "nothing was changed: key list cannot be stored");
    expect(larder("import", &backup, &target[0], &["--replace"]), 1, "raise proto-max-bulk-len");
    assert_eq!(["LLEN list", "DBSIZE"].map(|words| target[0].ask(words).integer()), [149, 6]);
}

#[test]
fn a_backup_has_each_key_once_while_keys_are_joined_and_its_node_dies() {
    const KEYS: usize = 20_000;
    let (mut cluster, directory) = (Cluster::start(3, &[]), tempfile::tempdir().unwrap());
    fill(&mut cluster[0].connect().unwrap(), KEYS, 10);
    let file = directory.path().join("backup.rdb");
    let mut backup = Command::new(larder_binary());
    backup.arg("backup").arg(&file).args(["--node", &cluster[0].address().to_string()]);
    let mut backup = backup.stdout(Stdio::null()).spawn().unwrap();
    wait_until("keys are being read", LIMIT, || {
        cluster[0]
            .ask("INFO commandstats")
            .text()
            .contains("cmdstat_larder|snapshot")
            .then_some(())
            .ok_or("no snapshot yet")
    });
    for place in ["TOGETHER", "SPREAD"] {
        assert_eq!(cluster[1].ask(&format!("LARDER KEYS {place}")).text(), "OK");
    }
    cluster[0].kill();
    assert!(backup.wait().unwrap().success());
    assert_eq!(keys_for_redis(&file), KEYS as i64);
}

#[test]
fn checkpoints_are_restored_and_say_if_they_are_partial() {
    let (cluster, directory) = (Cluster::start(2, &["--replicas", "1"]), tempfile::tempdir().unwrap());
    fill(&mut cluster[0].connect().unwrap(), 500, 10);
    let target = lone("target", directory.path(), &[]);
    wait_until("each node has dropped the partitions of the other", LIMIT, || {
        assert_eq!(cluster[0].ask("SAVE").text(), "OK");
        [(0, "--flush"), (1, "--merge")].into_iter().try_for_each(|(node, flag)| {
            let (code, output) = larder("restore", &cluster[node].data_dir().join("items.saved"), &target, &[flag]);
            assert_eq!(code, 0, "{output}");
            if output.contains("only some partitions") { Ok(()) } else { Err(output) }
        })
    });
    assert_eq!(target.ask("DBSIZE"), Value::Integer(500));

    // As a backup script for Redis finds the file.
    assert_eq!(target.ask("SAVE").text(), "OK");
    let setting = |name| target.ask(&format!("CONFIG GET {name}")).elements()[1].text();
    let copy = directory.path().join("dump.rdb");
    fs::copy(Path::new(&setting("dir")).join(setting("dbfilename")), &copy).unwrap();
    let (code, output) = larder("restore", &copy, &target, &["--flush"]);
    assert!(code == 0 && output.contains("keys: 500") && !output.contains("only some"), "{output}");
}

#[test]
fn a_backup_is_written_through_a_link_and_never_over_a_checkpoint() {
    let directory = tempfile::tempdir().unwrap();
    let node = lone("node", directory.path(), &[]);
    ["SET key value", "SAVE"]
        .iter()
        .for_each(|line| assert_eq!(node.connect().unwrap().words(line).unwrap().text(), "OK"));
    let [link, target] = ["link", "target"].map(|name| directory.path().join(name));
    std::os::unix::fs::symlink("target", &link).unwrap();
    expect(larder("backup", &link, &node, &[]), 0, "keys: 1");
    assert!(link.is_symlink() && target.is_file());
    expect(larder("import", &target, &node, &["--replace"]), 0, "`larder restore` loads its users");
    for command in ["backup", "import"] {
        expect(larder(command, &node.data_dir().join("items.saved"), &node, &[]), 1, "checkpoint");
    }
}

#[test]
fn a_restore_or_import_that_is_interrupted_says_so() {
    let directory = tempfile::tempdir().unwrap();
    let node = lone("node", directory.path(), &[]);
    let file = directory.path().join("backup");
    fill(&mut node.connect().unwrap(), 10, 1);
    expect(larder("backup", &file, &node, &[]), 0, "keys: 10");
    assert_eq!(node.ask("CLIENT PAUSE 600000 WRITE").text(), "OK");
    for (command, flag) in [("restore", "--merge"), ("import", "--replace")] {
        let child = Command::new(larder_binary())
            .args([command, file.to_str().unwrap(), flag, "--node", &node.address().to_string()])
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        wait_until("it catches SIGTERM", LIMIT, || {
            let status = fs::read_to_string(format!("/proc/{}/status", child.id())).unwrap();
            let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
            let caught = u64::from_str_radix(caught.trim(), 16).unwrap();
            (caught & 1 << (Signal::TERM.as_raw() - 1) != 0).then_some(()).ok_or("not yet")
        });
        kill_process(Pid::from_child(&child), Signal::TERM).unwrap();
        let output = child.wait_with_output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        expect((output.status.code().unwrap(), text), 1, &format!("the {command} is incomplete"));
    }
}

#[test]
fn redis_cli_gets_each_key_in_the_file_of_one_node() {
    let (cluster, directory) = (Cluster::start(3, &[]), tempfile::tempdir().unwrap());
    fill(&mut cluster[0].connect().unwrap(), 300, 10);
    let address = format!("127.0.0.1:{}", cluster[0].ports().cluster);
    let output =
        Command::new("redis-cli").args(["--cluster", "backup", &address]).arg(directory.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let files = fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().path());
    let keys: Vec<i64> = files.filter(|path| !path.ends_with("nodes.json")).map(|path| keys_for_redis(&path)).collect();
    assert_eq!((keys.len(), keys.iter().sum::<i64>()), (3, 300), "{keys:?}");

    let (file, port) = (directory.path().join("all.rdb"), cluster[1].ports().client.to_string());
    assert!(Command::new("redis-cli").args(["-p", &port, "--rdb"]).arg(&file).output().unwrap().status.success());
    assert_eq!(keys_for_redis(&file), 300);
}

#[test]
fn a_backup_goes_through_pipes_and_is_verified_without_a_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let [from, to] = ["from", "to"].map(|name| lone(name, directory.path(), &[]));
    fill(&mut from.connect().unwrap(), 3000, 100);
    let piped = run_larder(&["backup", "-", "--node", &from.address().to_string()]).unwrap();
    assert!(piped.status.success() && piped.stdout.starts_with(b"REDIS"), "{:?}", piped.stderr);
    let feed = |words: &[&str], bytes: &[u8]| {
        let mut command = Command::new(larder_binary());
        let mut child = command.args(words).stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        std::io::Write::write_all(&mut child.stdin.take().unwrap(), bytes).unwrap();
        child.wait().unwrap().success()
    };
    let (restore, cut) = (["restore", "-", "--node", &to.address().to_string()], piped.stdout.len() - 100);
    assert!(!feed(&restore, &piped.stdout[..cut]), "it is truncated");
    assert_eq!(to.ask("DBSIZE").integer(), 0);
    assert!(feed(&restore, &piped.stdout));
    assert_eq!(to.ask("DBSIZE").integer(), 3000);

    let (file, mut bytes) = (directory.path().join("backup"), piped.stdout);
    let verify = |bytes: &[u8]| {
        fs::write(&file, bytes).unwrap();
        let output = run_larder(&["backup", "--verify", file.to_str().unwrap()]).unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stdout).contains("intact (keys: 3000"))
    };
    assert_eq!(verify(&bytes), (true, true));
    assert_eq!(verify(&bytes[..cut]), (false, false));
    assert_eq!(verify(&bytes.repeat(2)), (false, false));
    bytes[cut / 2] ^= 1;
    assert_eq!(verify(&bytes), (false, false));
}
