//! Wall clocks that were wrong and are corrected. The tests need libfaketime.

use cluster_tests::process::{Client, Cluster, NodeSite, Value, WallClock, leave_out, run_larder, wait_until};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tempfile::TempDir;

const LIMIT: Duration = Duration::from_secs(60);
const HOUR: i64 = 3600;
/// Enough keys to reach every partition.
const KEYS: usize = 100;

/// Nodes with a write-ahead log, and their clocks.
struct Machines {
    cluster: Cluster,
    clocks: Vec<WallClock>,
    directory: TempDir,
}

impl Machines {
    fn start(count: usize) -> Result<Self, String> {
        let directory = tempfile::tempdir().unwrap();
        let mut places: Vec<NodeSite> = (0..count).map(|_| NodeSite::default()).collect();
        let attach = |(number, place)| WallClock::attach(place, directory.path(), number);
        let clocks = places.iter_mut().enumerate().map(attach).collect::<Result<_, _>>()?;
        Ok(Self { cluster: Cluster::start_at(places, &["--appendonly", "yes"]), clocks, directory })
    }

    fn set_clocks(&self, ahead_seconds: i64) {
        self.clocks.iter().for_each(|clock| clock.set(ahead_seconds));
    }

    /// Kills all nodes, and starts them with their clocks this far ahead.
    fn reboot(&mut self, ahead_seconds: i64) {
        (0..self.cluster.len()).for_each(|node| self.cluster[node].kill());
        self.set_clocks(ahead_seconds);
        (0..self.cluster.len()).for_each(|node| self.cluster[node].start_again());
        self.cluster.wait_ready();
    }

    fn client(&self) -> Client {
        self.cluster[0].connect().unwrap()
    }

    /// Waits until all partitions give new keys expiry times that are this far ahead.
    fn until_time_is(&self, ahead_seconds: i64) {
        let mut client = self.client();
        wait_until("the partitions follow the clocks", LIMIT, || {
            (0..KEYS).try_for_each(|key| {
                client.say(&format!("SET probe:{key} v EX 100000"));
                let expected = unix_seconds() + 100_000 + ahead_seconds;
                match client.words(&format!("EXPIRETIME probe:{key}")).unwrap() {
                    Value::Integer(at) if at.abs_diff(expected) < 60 => Ok(()),
                    other => Err(format!("{other:?} instead of {expected}")),
                }
            })
        });
    }

    fn write(&self, prefix: &str, expiry: &str) {
        let mut client = self.client();
        for key in 0..KEYS {
            wait_until("a key is written", LIMIT, || match client.say(&format!("SET {prefix}:{key} v {expiry}")) {
                reply if reply == "OK" => Ok(()),
                reply => Err(reply),
            });
        }
    }

    fn count(&self, prefix: &str) -> i64 {
        let keys: Vec<String> = (0..KEYS).map(|key| format!("{prefix}:{key}")).collect();
        self.client().words(&format!("EXISTS {}", keys.join(" "))).unwrap().integer()
    }

    /// Checks that only the keys are left which no clock has expired, before and after a crash.
    fn check_after_correction(&mut self) {
        self.until_time_is(0);
        self.write("session", &format!("EXAT {}", unix_seconds() + 600));
        let expected = [0, KEYS as i64, KEYS as i64];
        assert_eq!(["due", "lasting", "session"].map(|prefix| self.count(prefix)), expected);
        self.reboot(0);
        assert_eq!(["due", "lasting", "session"].map(|prefix| self.count(prefix)), expected, "after a crash");
    }
}

fn unix_seconds() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() as i64
}

#[test]
fn a_single_node_returns_to_a_corrected_clock_and_replays_that() {
    let mut machines = match Machines::start(1) {
        Ok(machines) => machines,
        Err(reason) => return leave_out(&reason),
    };
    machines.write("due", "EX 1000");
    machines.write("lasting", "EX 10000");
    machines.set_clocks(HOUR);
    machines.until_time_is(HOUR);
    machines.write("used", "");
    machines.set_clocks(0);
    let mut client = machines.client();
    wait_until("a key that was used meanwhile grows idle", LIMIT, || match client.say("OBJECT IDLETIME used:0") {
        idle if idle == "0" => Err(idle),
        _ => Ok(()),
    });
    machines.check_after_correction();
}

#[test]
fn three_nodes_that_have_booted_ahead_return_and_take_a_backup() {
    let mut machines = match Machines::start(3) {
        Ok(machines) => machines,
        Err(reason) => return leave_out(&reason),
    };
    machines.write("due", "EX 1000");
    machines.write("lasting", "EX 10000");
    let (file, node) = (machines.directory.path().join("backup"), machines.cluster[0].address().to_string());
    let run = |verb| run_larder(&[verb, file.to_str().unwrap(), "--node", &node]).unwrap();
    assert!(run("backup").status.success());
    machines.reboot(HOUR);
    machines.until_time_is(HOUR);
    machines.reboot(0);
    machines.check_after_correction();

    assert_eq!(machines.client().say("FLUSHALL"), "OK");
    let restored = run("restore");
    assert!(restored.status.success(), "{restored:?}");
    assert_eq!(machines.count("due"), KEYS as i64);
}

#[test]
fn three_nodes_follow_clocks_that_are_all_set_back_and_forward_again() {
    let machines = match Machines::start(3) {
        Ok(machines) => machines,
        Err(reason) => return leave_out(&reason),
    };
    machines.write("lasting", "EX 1000");
    for ahead_seconds in [-HOUR, 0] {
        machines.set_clocks(ahead_seconds);
        machines.until_time_is(ahead_seconds);
    }
    assert_eq!(machines.count("lasting"), KEYS as i64);
}
