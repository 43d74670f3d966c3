//! Transfers between accounts in different partitions: no backup, checkpoint, shutdown or crash has one by half.

use crate::backups::{fill, larder, lone};
use cluster_tests::process::{Client, Cluster, Node, SHARDED, Value, wait_until};
use rustix::process::Signal;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{fs, io};

const LIMIT: Duration = Duration::from_secs(60);
const ACCOUNTS: u64 = 40;
const CLIENTS: u64 = 6;
/// The keys of each client's MSET, which all get the same value.
const COPIES: u64 = 6;
const SCRIPT: &[u8] = b"redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])";

/// Clients that run transactions until they are dropped or lose their connections. All balances begin at zero.
struct Transfers {
    is_over: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    threads: Vec<JoinHandle<()>>,
}

impl Transfers {
    fn start(addresses: &[SocketAddr]) -> Self {
        let (is_over, done) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let start = |(number, address): (u64, &SocketAddr)| {
            let (is_over, done) = (Arc::clone(&is_over), Arc::clone(&done));
            let mut client = Client::connect(*address, LIMIT).unwrap();
            thread::spawn(move || {
                for step in (0..).take_while(|_| !is_over.load(Relaxed)) {
                    let Ok(reply) = transact(&mut client, number, step) else { return };
                    done.fetch_add(u64::from(!matches!(reply, Value::Error(_))), Relaxed);
                }
            })
        };
        let threads = (0..CLIENTS).zip(addresses.iter().cycle()).map(start).collect();
        let transfers = Self { is_over, done, threads };
        transfers.progress();
        transfers
    }

    fn progress(&self) {
        let wanted = self.done.load(Relaxed) + 100;
        wait_until("transfers succeed", LIMIT, || (self.done.load(Relaxed) >= wanted).then_some(()).ok_or("too few"));
    }
}

impl Drop for Transfers {
    fn drop(&mut self) {
        self.is_over.store(true, Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// Runs a transfer in a script or with MULTI, or an MSET.
fn transact(client: &mut Client, number: u64, step: u64) -> io::Result<Value> {
    let [from, to] = [7, 11].map(|stride| format!("account:{}", (number * 13 + step * stride + stride) % ACCOUNTS));
    let amount = (1 + step * CLIENTS + number).to_string();
    match step % 3 {
        0 => client.command(&[b"EVAL", SCRIPT, b"2", from.as_bytes(), to.as_bytes(), amount.as_bytes()]),
        1 => {
            client.queue(&[b"MULTI"]);
            client.queue(&[b"DECRBY", from.as_bytes(), amount.as_bytes()]);
            client.queue(&[b"INCRBY", to.as_bytes(), amount.as_bytes()]);
            client.queue(&[b"EXEC"]);
            client.flush()?;
            (0..3).try_for_each(|_| client.read().map(drop))?;
            client.read()
        }
        _ => {
            let pairs: Vec<String> = (0..COPIES).map(|copy| format!("copy:{number}:{copy} {step}")).collect();
            client.words(&format!("MSET {}", pairs.join(" ")))
        }
    }
}

/// Checks that no transaction is there by half. It reads by writing, which succeeds only once a key is unlocked.
#[track_caller]
fn assert_whole(node: &Node, what: &str) {
    let mut client = node.connect().unwrap();
    let mut read = |key: String| {
        let unlocked = || match client.words(&format!("INCRBY {key} 0")).unwrap() {
            Value::Integer(value) => Ok(value),
            reply => Err(format!("{what}: {key}: {reply:?}")),
        };
        wait_until("a key is writable", LIMIT, unlocked).0
    };
    let balances: Vec<i64> = (0..ACCOUNTS).map(|account| read(format!("account:{account}"))).collect();
    assert!(balances.iter().any(|balance| *balance != 0), "{what}: no transfer is there");
    assert_eq!(balances.iter().sum::<i64>(), 0, "{what}: {balances:?}");
    for number in 0..CLIENTS {
        let copies: Vec<i64> = (0..COPIES).map(|copy| read(format!("copy:{number}:{copy}"))).collect();
        assert!(copies.iter().all(|copy| *copy == copies[0]), "{what}: {copies:?}");
    }
}

#[track_caller]
fn succeed(command: &str, file: &Path, node: &Node, flags: &[&str]) -> String {
    let (code, output) = larder(command, file, node, flags);
    assert_eq!(code, 0, "{output}");
    output
}

fn spread(nodes: usize, flags: &[&str]) -> Cluster {
    let cluster = Cluster::start(nodes, flags);
    assert_eq!(cluster[0].ask("LARDER KEYS SPREAD").text(), "OK");
    cluster
}

fn restart(cluster: &mut Cluster, what: &str) {
    (0..cluster.len()).for_each(|node| cluster[node].start_again());
    cluster.wait_ready();
    assert_whole(&cluster[0], what);
}

#[test]
fn backups_and_exports_have_whole_transactions() {
    let (cluster, directory) = (spread(3, &["--replicas", "2"]), tempfile::tempdir().unwrap());
    // Several parts for each partition.
    fill(&mut cluster[0].connect().unwrap(), 400, 10_000);
    let (target, file) = (lone("target", directory.path(), &[]), directory.path().join("file"));
    let transfers = Transfers::start(&cluster.addresses());
    let port = cluster[1].ports().client.to_string();
    for uses_sync in [false, true] {
        succeed("backup", &file, &cluster[0], &[]);
        succeed("restore", &file, &target, &["--flush"]);
        assert_whole(&target, "backup");
        assert_eq!(target.ask("DBSIZE").integer().unsigned_abs(), 400 + ACCOUNTS + CLIENTS * COPIES);
        // redis-cli does not truncate a file that exists.
        fs::remove_file(&file).unwrap();
        if uses_sync {
            let output = Command::new("redis-cli").args(["-p", &port, "--rdb"]).arg(&file).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        } else {
            succeed("export", &file, &cluster[2], &[]);
        }
        assert_eq!(target.ask("FLUSHALL").text(), "OK");
        succeed("import", &file, &target, &[]);
        assert_whole(&target, "export");
        transfers.progress();
    }
}

#[test]
fn a_backup_of_merged_keys_has_whole_transactions() {
    let (cluster, directory) = (Cluster::start(3, &[]), tempfile::tempdir().unwrap());
    assert_eq!(cluster[0].ask("LARDER KEYS TOGETHER").text(), "OK");
    fill(&mut cluster[0].connect().unwrap(), 100, 10_000);
    let (target, file) = (lone("target", directory.path(), &[]), directory.path().join("file"));
    let _transfers = Transfers::start(&cluster.addresses());
    succeed("backup", &file, &cluster[1], &[]);
    succeed("restore", &file, &target, &[]);
    assert_whole(&target, "backup");
}

#[test]
fn a_snapshot_holds_no_client_and_gives_way_to_save() {
    let (cluster, directory) = (spread(1, &[]), tempfile::tempdir().unwrap());
    let mut client = cluster[0].connect().unwrap();
    let (opened, _) = wait_until("the checkpoint after the split has ended", LIMIT, || {
        let reply = client.call("LARDER SNAPSHOT OPEN");
        if reply.elements().is_empty() { Err(format!("{reply:?}")) } else { Ok(reply) }
    });
    let Value::Bulk(Some(handle)) = &opened.elements()[1] else { panic!("{opened:?}") };
    drop(Transfers::start(&cluster.addresses()));
    assert_eq!(client.words("SAVE").unwrap().text(), "OK");
    let read = client.command(&[b"LARDER", b"SNAPSHOT", b"READ", handle, b"0"]).unwrap();
    assert_eq!(read, Value::Error("ERR the snapshot is closed".into()));
    assert_eq!(client.words("LARDER SNAPSHOT READ nonsense 0").unwrap(), Value::Error("ERR syntax error".into()));

    client.words("ACL SETUSER some on >secret ~account:* +@all").unwrap();
    client.words("ACL SETUSER scanner on >secret ~* +@all -larder|snapshot").unwrap();
    client.words("AUTH some secret").unwrap();
    assert!(matches!(client.words("LARDER SNAPSHOT OPEN").unwrap(), Value::Error(text) if text.starts_with("NOPERM")));
    let output =
        succeed("backup", &directory.path().join("file"), &cluster[0], &["--user", "scanner", "--password", "secret"]);
    assert!(output.contains("one by one"), "{output}");
}

#[test]
fn a_checkpoint_of_a_single_node_has_whole_transactions() {
    let (mut cluster, directory) = (spread(1, &[]), tempfile::tempdir().unwrap());
    fill(&mut cluster[0].connect().unwrap(), 400, 10_000);
    let (target, file) = (lone("target", directory.path(), &[]), cluster[0].data_dir().join("items.saved"));
    let transfers = Transfers::start(&cluster.addresses());
    for _ in 0..3 {
        assert_eq!(cluster[0].ask("SAVE").text(), "OK");
        succeed("restore", &file, &target, &["--flush"]);
        assert_whole(&target, "restored");
    }
    cluster[0].kill();
    drop(transfers);

    let mut founder = target;
    founder.kill();
    founder.lose_data();
    fs::create_dir_all(founder.data_dir()).unwrap();
    fs::copy(&file, founder.data_dir().join("items.saved")).unwrap();
    founder.set_flags(&["--partitions", "5"]);
    founder.start_again();
    founder.wait_ready(LIMIT);
    assert_whole(&founder, "a new cluster");
    restart(&mut cluster, "restarted");
}

#[test]
fn a_clean_shutdown_of_all_nodes_tears_no_transaction() {
    for (nodes, replicas) in [(3, "3"), (2, "1")] {
        let mut cluster = spread(nodes, &["--replicas", replicas, "--save", "3600 1"]);
        let transfers = Transfers::start(&cluster.addresses());
        (0..nodes).for_each(|node| cluster[node].signal(Signal::TERM));
        (0..nodes).for_each(|node| _ = cluster[node].wait_exit(LIMIT));
        drop(transfers);
        restart(&mut cluster, &format!("{nodes} nodes"));
    }
}

#[test]
fn a_crash_of_all_nodes_with_a_write_ahead_log_tears_no_transaction() {
    for (nodes, replicas) in [(3, "3"), (2, "1"), (1, "1")] {
        let mut cluster = spread(nodes, &["--replicas", replicas, "--appendonly", "yes"]);
        for round in 0..2 {
            let transfers = Transfers::start(&cluster.addresses());
            // The log continues from a checkpoint with locks. At first it also saves the replicas that have moved.
            wait_until("SAVE succeeds", LIMIT, || (cluster[0].ask("SAVE").text() == "OK").then_some(()).ok_or("no"));
            transfers.progress();
            kill_all(&mut cluster);
            drop(transfers);
            restart(&mut cluster, &format!("{nodes} nodes, round {round}"));
        }
    }
}

/// How many checkpoints of each node were coordinated; `None` if its latest one was not.
fn coordinated(cluster: &Cluster) -> Vec<Option<usize>> {
    let count = |node: usize| {
        let log = cluster[node].log();
        let latest = log.lines().rfind(|line| line.contains("checkpoint written"))?;
        latest.contains("coordinated=true").then(|| log.matches("coordinated=true").count())
    };
    (0..cluster.len()).map(count).collect()
}

/// Waits until each of the first `nodes` has written a coordinated checkpoint after `change`, and none is writing.
fn until_coordinated(cluster: &mut Cluster, nodes: usize, change: impl FnOnce(&mut Cluster)) {
    let count = |cluster: &Cluster, node: usize| cluster[node].log().matches("coordinated=true").count();
    let is_idle = |cluster: &Cluster| {
        let mut running = (0..nodes).filter(|node| cluster[*node].pid().is_some());
        running.all(|node| cluster[node].say("INFO persistence").contains("rdb_bgsave_in_progress:0"))
    };
    wait_until("earlier checkpoints end", LIMIT, || is_idle(cluster).then_some(()).ok_or("they do not"));
    let before = Vec::from_iter((0..nodes).map(|node| count(cluster, node)));
    change(cluster);
    wait_until("a coordinated checkpoint follows", LIMIT * 2, || {
        let counts = coordinated(cluster);
        let has_followed = (0..nodes).all(|node| counts[node] > Some(before[node]));
        (has_followed && is_idle(cluster)).then_some(()).ok_or(format!("{counts:?} after {before:?}"))
    });
}

fn kill_all(cluster: &mut Cluster) {
    (0..cluster.len()).for_each(|node| cluster[node].signal(Signal::KILL));
    (0..cluster.len()).for_each(|node| cluster[node].kill());
}

#[test]
fn a_crash_of_all_nodes_returns_to_a_checkpoint_with_whole_transactions() {
    for (nodes, replicas, is_periodic) in [(4, "3", false), (2, "1", true)] {
        let mut cluster = spread(nodes, &["--replicas", replicas, "--save", "3600 1"]);
        fill(&mut cluster[0].connect().unwrap(), 200, 10_000);
        let transfers = Transfers::start(&cluster.addresses());
        let command: &[&[u8]] = if is_periodic { &[b"CONFIG", b"SET", b"save", b"5 1"] } else { &[b"SAVE"] };
        until_coordinated(&mut cluster, nodes, |cluster| {
            assert_eq!(cluster[1].connect().unwrap().command(command).unwrap().text(), "OK");
        });
        kill_all(&mut cluster);
        drop(transfers);
        restart(&mut cluster, &format!("{nodes} nodes"));
    }
}

/// The node that restarts has coordinated all transactions.
#[test]
fn a_crash_of_all_nodes_after_the_restart_of_one_tears_no_transaction() {
    let mut cluster = Cluster::start(4, &[&SHARDED[..], &["--save", "3600 1"]].concat());
    let transfers = Transfers::start(&[cluster[3].address()]);
    assert_eq!(cluster[3].ask("SAVE").text(), "OK");
    transfers.progress();
    drop(transfers);
    until_coordinated(&mut cluster, 3, |cluster| _ = cluster[3].stop(LIMIT));
    let transfers = Transfers::start(&cluster.addresses());
    until_coordinated(&mut cluster, 4, |cluster| {
        cluster[3].start_again();
        cluster.wait_ready();
    });
    transfers.progress();
    kill_all(&mut cluster);
    drop(transfers);
    restart(&mut cluster, "after a restart");
}

/// Without save points, no coordinated checkpoint follows that of one node.
#[test]
fn status_reports_a_crash_after_an_uncoordinated_checkpoint() {
    let mut cluster = Cluster::start(3, &[&SHARDED[..], &["--save", ""]].concat());
    let _transfers = Transfers::start(&cluster.addresses());
    assert_eq!(cluster[0].ask("SAVE").text(), "OK");
    assert_eq!(cluster[1].connect_to_cluster_port().unwrap().say("SAVE"), "OK");
    kill_all(&mut cluster);
    (0..3).for_each(|node| cluster[node].start_again());
    cluster.wait_ready();
    let warns = || cluster[2].say("LARDER STATUS").contains("may have survived in part");
    assert!(warns() && cluster[2].status()["may_have_partial_transactions"] == true);
    assert_eq!(cluster[2].say("LARDER ACKNOWLEDGE"), "OK");
    assert!(!warns() && cluster[2].status()["may_have_partial_transactions"].is_null());
}

#[test]
fn overlapping_requests_for_checkpoints_stay_coordinated() {
    let cluster = spread(2, &[&SHARDED[..], &["--save", "3600 1"]].concat());
    let mut client = cluster[0].connect().unwrap();
    fill(&mut client, 1000, 10_000);
    assert_eq!(client.words("MSET a 1 b 2").unwrap().text(), "OK");
    let replies = ["BGSAVE", "BGSAVE", "BGSAVE SCHEDULE"].map(|command| client.words(command).unwrap());
    let accepted = replies.iter().filter(|reply| !matches!(reply, Value::Error(_))).count();
    assert!(accepted >= 2, "{replies:?}");
    wait_until("both nodes have written two", LIMIT, || {
        let counts = coordinated(&cluster);
        counts.iter().all(|count| *count >= Some(2)).then_some(()).ok_or(format!("{counts:?}"))
    });
    assert!((0..2).all(|node| !cluster[node].log().contains("coordinated=false")));
}
