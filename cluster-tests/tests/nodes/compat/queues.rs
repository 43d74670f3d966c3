//! Celery, RQ, BullMQ, Sidekiq and Dramatiq in one database with a cache that overflows. See `queues/main.py`.

use super::{SCRIPT_LIMIT, TOOLS, conclude, run, run_script_within};
use cluster_tests::process::{Cluster, Permit, leave_out, wait_until};
use std::process::Command;
use std::time::Duration;

/// Above the script's own limit, at which it stops its workers and prints their logs.
const LIMIT: Duration = Duration::from_secs(300);
/// One for each library.
const WORKERS: usize = 5;

/// Runs a scenario of the script on a new cluster, and kills a node when it asks for that. Returns what failed.
fn run_scenario(scenario: &str, nodes: usize, flags: &[&str]) -> String {
    let (mut failed, mut missing) = (String::new(), String::new());
    let packages = match run(Command::new("sidekiq").arg("--version")).and_then(|()| TOOLS.node.clone()) {
        Ok(packages) => packages,
        Err(reason) => {
            leave_out(&reason);
            return failed;
        }
    };
    // Each worker takes a node's CPU time. A leader that gets none is deposed, and its clients may get UNCERTAIN.
    let mut permits = Permit::acquire(WORKERS + nodes);
    let mut cluster = Cluster::start(nodes, &[&["--maxmemory", "64mb"], flags].concat());
    permits.truncate(WORKERS);
    // Three nodes enter single-partition mode, as they would at the first job. The clients then use a follower.
    cluster[0].connect().and_then(|mut client| client.words("SINTER a b c")).expect("a node");
    let entry = (cluster.foremost_leader() + 1) % nodes;
    let directory = tempfile::tempdir().expect("a directory");
    let (port, count) = (cluster[entry].ports().client.to_string(), nodes.to_string());
    let args = [scenario, &port, &count, &directory.path().to_string_lossy(), &packages.to_string_lossy()];
    let request = directory.path().join("kill");
    std::thread::scope(|scope| {
        let script = scope.spawn(|| run_script_within(LIMIT, "queues/main.py", &args, None, &mut failed, &mut missing));
        wait_until("the script asks for a crash, or ends", LIMIT * 2, || {
            (request.exists() || script.is_finished()).then_some(()).ok_or("it runs")
        });
        if request.exists() {
            crash(&mut cluster, entry);
            std::fs::remove_file(&request).expect("the request is removed");
        }
    });
    conclude("", &missing);
    if failed.is_empty() {
        return failed;
    }
    format!("\n=== {nodes} nodes with {flags:?}{failed}\n--- the clients' node\n{}", cluster[entry].log())
}

/// Kills a node other than `entry`, if possible the one that leads the most. A single node is killed and restarted.
fn crash(cluster: &mut Cluster, entry: usize) {
    // The load splits partitions, and a leader that fails while replicas move may leave a write UNCERTAIN.
    cluster.wait_balanced();
    let leader = cluster.foremost_leader();
    let victim = if leader == entry { (entry + 1) % cluster.len() } else { leader };
    cluster[victim].kill();
    if victim == entry {
        cluster[victim].start_again();
        cluster[victim].wait_ready(SCRIPT_LIMIT);
    }
}

fn run_protected(nodes: usize, policy: &str) -> String {
    let log = if nodes == 1 { "yes" } else { "no" };
    let flags = ["--maxmemory-protect", "@queues", "--maxmemory-policy", policy, "--appendonly", log];
    run_scenario("protected", nodes, &flags)
}

#[test]
fn unprotected_jobs_are_lost_and_the_presets_name_their_keys() {
    conclude(&run_scenario("unprotected", 1, &["--maxmemory-policy", "allkeys-lru"]), "");
}

#[test]
fn all_jobs_run_on_five_nodes_with_nothing_but_a_limit() {
    conclude(&run_scenario("protected", 5, &[]), "");
}

#[test]
fn all_jobs_run_on_three_nodes_with_a_sampling_policy() {
    conclude(&run_protected(3, "allkeys-auto"), "");
}

fn run_every_policy(nodes: usize) {
    let policies = ["lru", "lrm", "lfu", "gdsf", "auto", "random"];
    conclude(&policies.map(|policy| run_protected(nodes, &format!("allkeys-{policy}"))).concat(), "");
}

#[test]
fn all_jobs_run_under_every_policy_on_one_node() {
    run_every_policy(1);
}

#[test]
fn all_jobs_run_under_every_policy_on_three_nodes() {
    run_every_policy(3);
}

#[test]
fn all_jobs_run_under_every_policy_on_five_nodes() {
    run_every_policy(5);
}
