//! Clients that are configured with a list of Sentinels, through a rolling restart and a crash.

use super::{SCRIPT_LIMIT, TOOLS, conclude, run_script_within};
use cluster_tests::process::{Cluster, NodeSite, Value, free_ports, wait_until};

const PASSWORD: &str = "only-for-the-data";
/// Each library, which counts in the key of its name, and the start of its command line.
const LIBRARIES: [(&str, &[&str]); 3] = [
    ("redis-py", &["sentinel_redis_py.py"]),
    ("ioredis", &["sentinel_node.mjs", "ioredis"]),
    ("node-redis", &["sentinel_node.mjs", "node-redis"]),
];
/// Three restarts and a crash.
const OUTAGES: i64 = 4;
/// The scripts pause for 100 ms after a failure, so this many amount to two seconds without service.
const FAILURES_MAX: i64 = 20;

/// Sends a command that may be repeated, on a connection of its own: a node closes them when its role changes.
fn ask(cluster: &Cluster, node: usize, command: &str) -> Value {
    let attempt = || {
        let mut client = cluster[node].connect()?;
        client.words(&format!("AUTH {PASSWORD}"))?;
        client.words(command)
    };
    wait_until(command, SCRIPT_LIMIT, attempt).0
}

/// Waits until each library has had more commands executed, as the node `observer` sees it.
fn await_progress(cluster: &Cluster, observer: usize, has_ended: &dyn Fn(usize) -> bool) {
    for (index, (library, _)) in LIBRARIES.into_iter().enumerate() {
        let count = |wanted: i64| match ask(cluster, observer, &format!("INCRBY {library} 0")).integer() {
            // A script that has ended has failed, or could not be tried.
            count if count >= wanted || has_ended(index) => Ok(count),
            count => Err(format!("{library}: {count}")),
        };
        let (before, _) = wait_until("the client works", SCRIPT_LIMIT, || count(1));
        wait_until("the client goes on", SCRIPT_LIMIT, || count(before + 3));
    }
}

fn named(cluster: &Cluster) -> usize {
    let find = || {
        let reply = ask(cluster, 0, "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster");
        let host = reply.elements().first().map(|host| host.text());
        let node = (0..cluster.len()).find(|node| Some(cluster[*node].address().ip().to_string()) == host);
        node.ok_or_else(|| format!("{reply:?}"))
    };
    wait_until("a node is named", SCRIPT_LIMIT, find).0
}

/// The Sentinels have no password, while the data has one.
#[test]
fn sentinel_clients_work_through_a_rolling_restart_and_a_crash() {
    // Installing the libraries does not count towards any time limit.
    std::sync::LazyLock::force(&TOOLS);
    let port = free_ports(1)[0].to_string();
    let places = (1..=3).map(|last| NodeSite { host: [127, 0, 0, last].into(), ..NodeSite::default() });
    let flags = ["--sentinel-port", &port, "--requirepass", PASSWORD, "--partitions", "3"];
    let mut cluster = Cluster::start_at(places.collect(), &flags);
    let sentinels: Vec<String> = (1..=3).map(|last| format!("127.0.0.{last}:{port}")).collect();
    let run = |words: &[&str]| {
        let all = words[1..].iter().copied().chain([PASSWORD]).chain(sentinels.iter().map(String::as_str));
        let (mut failed, mut missing) = (String::new(), String::new());
        run_script_within(5 * SCRIPT_LIMIT, words[0], &all.collect::<Vec<_>>(), None, &mut failed, &mut missing);
        (failed, missing)
    };
    let (survivor, outcomes) = std::thread::scope(|scope| {
        let scripts = LIBRARIES.map(|(_, words)| scope.spawn(move || run(words)));
        let has_ended = |index: usize| scripts[index].is_finished();
        for node in 0..3 {
            await_progress(&cluster, node, &has_ended);
            cluster[node].stop(SCRIPT_LIMIT);
            await_progress(&cluster, (node + 1) % 3, &has_ended);
            cluster[node].start_again();
            cluster.wait_ready();
        }
        let victim = named(&cluster);
        cluster[victim].kill();
        let survivor = (victim + 1) % 3;
        await_progress(&cluster, survivor, &has_ended);
        ask(&cluster, survivor, "SET done 1");
        (survivor, scripts.map(|script| script.join().expect("a script")))
    });
    for ((library, _), (failed, missing)) in LIBRARIES.into_iter().zip(outcomes) {
        conclude(&failed, &missing);
        if !missing.is_empty() {
            continue;
        }
        let counts = ask(&cluster, survivor, &format!("LRANGE counts:{library} 0 1"));
        let [answered, failed] = [0, 1].map(|at| counts.elements()[at].text().parse::<i64>().expect("a number"));
        let executed = ask(&cluster, survivor, &format!("INCRBY {library} 0")).integer();
        eprintln!("{library}: {answered} commands answered, {failed} failed, {executed} executed");
        assert!(failed <= FAILURES_MAX, "{library}: {failed} commands failed");
        // At each outage, the library may repeat the one command whose reply it has not seen.
        assert!((answered..=answered + failed + OUTAGES).contains(&executed), "{library}: {executed} of {answered}");
    }
}
