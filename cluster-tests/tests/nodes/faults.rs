//! Real faults under traffic whose history is checked: nodes in network namespaces are killed, stopped, cut off and
//! slowed, disks are full, and clocks jump. Each test prints how long writes failed.
//!
//! The namespaces need root and iptables, the clocks libfaketime. If they cannot be had, a test says so and passes;
//! with `LARDER_COMPAT=required`, as in `.ci/run`, it fails if only a package is missing.

use cluster_tests::process::{
    Client, Cluster, Load, NO_MERGES_BY_LOAD, Network, Node, NodeSite, SmallDisk, Value, WallClock, Windows, leave_out,
    run_larder, wait_until,
};
use rustix::process::Signal;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

const CLIENTS: u32 = 6;
/// Partitions of a cluster by default.
const PARTITIONS: u16 = 12;
/// Acknowledged operations in each phase of a test.
const PHASE: u64 = 500;
/// A partition counts as served after this many writes.
const SERVED: u64 = 40;
/// Promised upper bounds of the time without a successful write: after a crash, and after a partition of the network.
/// They are printed with the measurements.
const CRASH_PROMISE: Duration = Duration::from_millis(1500);
const PARTITION_PROMISE: Duration = Duration::from_secs(2);
/// The asserted upper bound. It only makes sure that writes resume, because other programs may take the CPUs for
/// seconds.
const WINDOW_LIMIT: Duration = Duration::from_secs(30);
/// The longest wait for anything else.
const LIMIT: Duration = Duration::from_secs(60);

/// Three nodes under traffic, with a measurement of how long writes fail.
struct Testbed {
    cluster: Cluster,
    load: Load,
    windows: Windows,
}

impl Testbed {
    fn new(places: Vec<NodeSite>) -> Self {
        Self::with(places, &[])
    }

    fn with(places: Vec<NodeSite>, args: &[&str]) -> Self {
        let cluster = Cluster::start_at(places, args);
        let load = Load::start(cluster.addresses(), CLIENTS);
        let windows = Windows::start(&cluster.addresses(), PARTITIONS);
        let field = Self { cluster, load, windows };
        field.goes_on();
        field
    }

    fn goes_on(&self) {
        self.windows.begin();
        self.windows.progress(SERVED, LIMIT);
        self.load.progress(PHASE);
    }

    /// Waits until `node` leads nothing any more, in the view of another node.
    fn until_succeeded(&self, node: usize) {
        let port = self.cluster[node].ports().cluster;
        wait_until("others lead what it led", LIMIT, || {
            let asked = (node + 1) % self.cluster.len();
            let ranges = self.cluster.leaders(asked).map_err(|error| error.to_string())?;
            let led = ranges.iter().filter(|range| range.ports.first() == Some(&port)).count();
            if led == 0 { Ok(()) } else { Err(format!("it leads {led} partitions")) }
        });
    }

    /// Prints how long writes failed since the measurement began, and checks the asserted bound.
    fn say(&self, what: &str, promise: Duration) {
        let longest = self.windows.longest();
        let worst = longest.iter().max().copied().unwrap_or_default();
        let within = longest.iter().filter(|window| **window <= promise).count();
        let all: Vec<String> = longest.iter().map(|window| window.as_millis().to_string()).collect();
        eprintln!(
            "{what}: no write for {} ms at most (promise: {} ms, kept by {within} of {} partitions; each: {})",
            worst.as_millis(),
            promise.as_millis(),
            longest.len(),
            all.join(" ")
        );
        assert!(worst <= WINDOW_LIMIT, "{what}: no write for {worst:?}");
    }

    fn end(self) {
        self.windows.stop();
        let report = self.load.stop();
        eprintln!("{report}");
        report.verify(self.cluster[0].address());
    }
}

#[test]
fn crashes_and_stops_hold_writes_up_for_a_moment() {
    let mut field = Testbed::with(vec![NodeSite::default(); 3], &[NO_MERGES_BY_LOAD]);
    for stopped in [false, true, false] {
        field.cluster.wait_balanced();
        let victim = field.cluster.foremost_leader();
        let name = field.cluster[victim].name().to_owned();
        field.windows.begin();
        if stopped {
            field.cluster[victim].signal(Signal::STOP);
        } else {
            field.cluster[victim].kill();
        }
        field.until_succeeded(victim);
        field.windows.progress(SERVED, LIMIT);
        field.say(&format!("{} of {name}", if stopped { "SIGSTOP" } else { "kill -9" }), CRASH_PROMISE);
        field.load.progress(PHASE);
        if stopped {
            field.cluster[victim].signal(Signal::CONT);
        } else {
            field.cluster[victim].start_again();
        }
        field.cluster.wait_ready();
        field.goes_on();
    }
    field.end();
}

/// Pairs of nodes: nothing that the first sends reaches the second.
type Cuts = Vec<(usize, usize)>;

#[test]
fn a_network_that_is_cut_holds_writes_up_for_a_moment() {
    let Some(network) = Network::or_leave_out(3) else { return };
    let mut field = Testbed::with(network.places(), &[NO_MERGES_BY_LOAD]);
    let to = |node: usize| (0..3).filter(move |other| *other != node).map(move |other| (other, node));
    let from = |node: usize| to(node).map(|(other, node)| (node, other));
    for round in 0..5 {
        field.cluster.wait_balanced();
        let leader = field.cluster.foremost_leader();
        let other = (leader + 1) % 3;
        // `succeeded` has the nodes that end up leading nothing. Of two nodes that cannot reach each other it is both,
        // because the third node reaches all.
        let (what, succeeded, cuts): (_, &[usize], Cuts) = match round {
            0 => ("is cut off", &[leader], to(leader).chain(from(leader)).collect()),
            1 => ("receives nothing", &[leader], to(leader).collect()),
            2 => ("cannot send", &[leader], from(leader).collect()),
            3 => ("and another cannot reach each other", &[leader, other], vec![(leader, other), (other, leader)]),
            _ => ("cannot send to another", &[leader, other], vec![(leader, other)]),
        };
        let what = format!("{} {what}", field.cluster[leader].name());
        field.windows.begin();
        cuts.iter().for_each(|(from, to)| network.cut(*from, *to));
        let begun = Instant::now();
        succeeded.iter().for_each(|node| field.until_succeeded(*node));
        eprintln!("{what}: others led all after {:?}", begun.elapsed());
        field.windows.progress(SERVED, LIMIT);
        field.load.progress(PHASE);
        field.say(&what, PARTITION_PROMISE);
        field.windows.begin();
        network.mend();
        field.cluster.wait_ready();
        field.windows.progress(SERVED, LIMIT);
        field.load.progress(PHASE);
        field.say("and when it is mended", PARTITION_PROMISE);
    }
    field.end();
}

/// The full disk is that of the first node, which is usually the metadata leader.
#[test]
fn a_full_disk_stops_one_node_at_most() {
    let disk = match SmallDisk::mount(16 * 1024 * 1024) {
        Ok(disk) => disk,
        Err(reason) => return leave_out(&format!("no disk can be mounted: {reason}")),
    };
    let mut places = vec![NodeSite::default(); 3];
    places[0].data = Some(disk.path().join("data"));
    // The metadata group records this at each start, so its file grows.
    let zone = "z".repeat(16 * 1024);
    let mut field = Testbed::with(places, &["--zone", &zone]);
    field.windows.begin();
    eprintln!("the disk had {} bytes left", disk.fill());
    // Restarts make the metadata group write: registrations of the other nodes, and changes of voters.
    for restarts in 0.. {
        let node = 2 - restarts % 2;
        field.cluster[node].kill();
        field.until_succeeded(node);
        field.cluster[node].start_again();
        let took = field.cluster[node].wait_ready(LIMIT);
        let waits =
            matches!(field.cluster[0].http("/readyz"), Ok((503, reason)) if reason.contains("until there is room"));
        eprintln!(
            "{} was a full member after {took:?}; the metadata group waits for disk space: {waits}",
            field.cluster[node].name()
        );
        if waits && restarts > 0 {
            break;
        }
        assert!(restarts < 40, "the metadata file does not grow");
    }
    field.windows.progress(SERVED, LIMIT);
    field.load.progress(PHASE);
    field.say("a full disk, and crashes of the two others", CRASH_PROMISE);
    disk.free();
    // The node goes on by itself once there is room.
    field.cluster.wait_ready();
    field.goes_on();
    field.end();
}

/// Times to live: of keys that must survive a jump of the clock, and of keys that must expire.
const LONG_MS: u64 = 300_000;
const SHORT_MS: u64 = 1_500;
/// Allowed error of the remaining time to live, in addition to the time that the test's own commands take.
const CLOCKS_MS: u64 = 2_000;

#[test]
fn clock_jumps_do_not_change_expiry() {
    let directory = tempfile::tempdir().unwrap();
    let mut places: Vec<NodeSite> = (1..4).map(|_| NodeSite::default()).collect();
    let mut clocks = Vec::new();
    for (number, place) in places.iter_mut().enumerate() {
        match WallClock::attach(place, directory.path(), number) {
            Ok(clock) => clocks.push(clock),
            Err(reason) => return leave_out(&reason),
        }
    }
    let mut field = Testbed::new(places);
    for (ahead_seconds, jumping) in [(60, 0), (-3600, 1), (3600, 2)] {
        let keys = ExpiringKeys::begin(&field.cluster);
        let asked = &field.cluster[(jumping + 1) % 3];
        clocks[jumping].set(ahead_seconds);
        field.goes_on();
        keys.check(asked, &format!("{ahead_seconds} s ahead"));
        if ahead_seconds > 0 {
            // The node does not follow this clock, and hands its leaderships over.
            field.until_succeeded(jumping);
        }
        keys.check(&field.cluster[jumping], &format!("{ahead_seconds} s ahead, asked there"));
        keys.until_short_ones_are_gone(asked);
        clocks[jumping].set(0);
        field.goes_on();
        keys.check(asked, "back");
        field.cluster.wait_ready();
    }
    field.end();
}

/// Keys with deadlines in every partition.
struct ExpiringKeys {
    /// The times before the first and after the last key was written.
    written: (Instant, Instant),
}

impl ExpiringKeys {
    const KEYS: usize = 60;

    fn begin(cluster: &Cluster) -> Self {
        let begun = Instant::now();
        let mut client = cluster[0].connect().unwrap();
        for (kind, ttl_ms) in [("long", LONG_MS), ("short", SHORT_MS)] {
            for key in 0..Self::KEYS {
                answered(&mut client, &format!("SET {kind}:{key} here PX {ttl_ms}"));
            }
        }
        Self { written: (begun, Instant::now()) }
    }

    /// Checks that the long-lived keys exist with the right remaining time to live.
    fn check(&self, node: &Node, when: &str) {
        let mut client = node.connect().unwrap();
        for key in 0..Self::KEYS {
            let least = self.written.1.elapsed();
            let left = answered(&mut client, &format!("PTTL long:{key}")).integer();
            let most = self.written.0.elapsed();
            let expected = LONG_MS.saturating_sub(most.as_millis() as u64 + CLOCKS_MS)
                ..=(LONG_MS + CLOCKS_MS).saturating_sub(least.as_millis() as u64);
            let is_right = u64::try_from(left).is_ok_and(|left| expected.contains(&left));
            assert!(is_right, "{when}: long:{key} lives for {left} ms, not {expected:?}");
        }
    }

    fn until_short_ones_are_gone(&self, node: &Node) {
        let mut client = node.connect().unwrap();
        wait_until("short lives end", LIMIT, || {
            let there = |key: &usize| answered(&mut client, &format!("EXISTS short:{key}")).integer() == 1;
            let left = (0..Self::KEYS).filter(there).count();
            if left == 0 { Ok(()) } else { Err(format!("{left} are there")) }
        });
    }
}

/// The reply to a command. Errors are retried, because leaders change meanwhile.
fn answered(client: &mut Client, command: &str) -> Value {
    wait_until(command, LIMIT, || match client.words(command) {
        Ok(Value::Error(error)) => Err(error),
        Ok(reply) => Ok(reply),
        Err(error) => Err(error.to_string()),
    })
    .0
}

#[test]
fn slow_links_lose_nothing() {
    let Some(network) = Network::or_leave_out(3) else { return };
    let field = Testbed::new(network.places());
    for (what, slow) in [("one slow link", 1), ("all links slow", 3)] {
        field.windows.begin();
        (0..slow).for_each(|node| network.slow(node, 2_000));
        field.windows.progress(SERVED, LIMIT);
        field.load.progress(PHASE);
        field.say(what, PARTITION_PROMISE);
        (0..slow).for_each(|node| network.unthrottle(node));
        field.goes_on();
    }
    field.end();
}

#[test]
fn an_unreachable_node_that_serves_clients_is_not_removed() {
    let Some(network) = Network::or_leave_out(3) else { return };
    let cluster = Cluster::start_at(network.places(), &[]);
    (0..3).for_each(|node| network.close_port(cluster[node].ports().peer));
    let (asked, named) = (cluster[0].address().to_string(), cluster[2].address().to_string());
    let remove = |force: &[&str]| {
        let output = run_larder(&[&["remove", &named, "--node", &asked], force].concat()).unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    wait_until("the links are known to be lost", LIMIT, || {
        let (removed, text) = remove(&["--force-quorum"]);
        assert!(!removed, "{text}");
        if text.contains("answers its clients") { Ok(()) } else { Err(text) }
    });
    network.mend();
    wait_until("all is well", LIMIT, || {
        let output = run_larder(&["status", "--node", &asked]).unwrap();
        if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stdout).into_owned()) }
    });
}

/// A client that counts its keys up, and gets the next number each time.
fn count_up(address: SocketAddr, name: usize, stop: &AtomicBool, counted: &AtomicU64) {
    let mut client = Client::connect(address, LIMIT).expect("the node lives");
    for turn in 1.. {
        for key in 0..24 {
            let answer = client.words(&format!("INCR {name}:{key}"));
            assert!(matches!(answer, Ok(Value::Integer(number)) if number == turn), "{answer:?} instead of {turn}");
            counted.fetch_add(1, Ordering::Relaxed);
        }
        if stop.load(Ordering::Relaxed) {
            return;
        }
    }
}

/// Writes in flight when the link between two nodes fails are answered, also if the leader stays the same.
#[test]
fn a_brief_link_failure_loses_no_reply() {
    let Some(network) = Network::or_leave_out(3) else { return };
    let cluster = Cluster::start_at(network.places(), &[]);
    let (stop, counted) = (AtomicBool::new(false), AtomicU64::new(0));
    let progress = |count: u64| {
        let until = counted.load(Ordering::Relaxed) + count;
        wait_until("keys are counted up", LIMIT, || match counted.load(Ordering::Relaxed) {
            now if now >= until => Ok(()),
            now => Err(format!("{now} of {until}")),
        });
    };
    thread::scope(|scope| {
        for client in 0..12 {
            let (address, stop, counted) = (cluster[client % 3].address(), &stop, &counted);
            scope.spawn(move || count_up(address, client, stop, counted));
        }
        for (one, other, lasts_ms) in [(0, 1, 600), (1, 2, 1000), (2, 0, 2000)] {
            progress(PHASE);
            network.cut(one, other);
            network.cut(other, one);
            // This is the fault itself: nothing is waited for.
            thread::sleep(Duration::from_millis(lasts_ms));
            network.mend();
            progress(PHASE);
        }
        stop.store(true, Ordering::Relaxed);
    });
}
