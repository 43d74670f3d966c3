//! Blocking commands on real nodes: each element goes to exactly one waiting client, whichever node the client waits
//! at.

use cluster_tests::process::{Client, Cluster, NO_MERGES_BY_LOAD, Value, every_slot_writable, wait_until};
use rustix::process::Signal;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Waiting clients are refused after the search for a leader has failed for this long; the real limit is about a second
/// longer.
const LEADERLESS_MAX: Duration = Duration::from_secs(4);

/// Waits until `count` clients are blocked on all nodes together.
fn until_blocked(cluster: &Cluster, nodes: usize, count: usize) {
    wait_until("all wait", TIMEOUT, || {
        let mut blocked = 0;
        for node in 0..nodes {
            let info = cluster[node].connect().and_then(|mut client| client.words("INFO clients"));
            let info = info.map_err(|error| error.to_string())?.text();
            let field = info.lines().find_map(|line| line.strip_prefix("blocked_clients:"));
            blocked += field.and_then(|count| count.parse::<usize>().ok()).unwrap_or(0);
        }
        if blocked == count { Ok(()) } else { Err(format!("{blocked} of {count}")) }
    });
}

fn connect(address: SocketAddr) -> Client {
    Client::connect(address, TIMEOUT).unwrap()
}

/// A node that is cut off cannot pop from a list, and reports an error when the timeout expires.
#[test]
fn without_a_majority_waits_end_with_an_error() {
    let mut cluster = Cluster::start(3, &[]);
    [1, 2].into_iter().for_each(|node| cluster[node].kill());
    let survivor = cluster[0].address();
    let is_down = |reply: &Value| matches!(reply, Value::Error(text) if text.starts_with("CLUSTERDOWN"));
    wait_until("the majority is missed", TIMEOUT, || match connect(survivor).words("GET queue") {
        Ok(reply) if is_down(&reply) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    // Keys of all partitions: the node has led some of them.
    let wait = |key| {
        let mut client = connect(survivor);
        client.queue(&[b"BLPOP", format!("queue:{key}").as_bytes(), b"0.1"]);
        client.flush().unwrap();
        client
    };
    let mut waiting: Vec<Client> = (0..30).map(wait).collect();
    for client in &mut waiting {
        let reply = client.read().unwrap();
        assert!(is_down(&reply), "{reply:?}");
    }
}

#[test]
fn each_element_goes_to_one_and_in_order_of_arrival() {
    let cluster = Cluster::start(3, &[]);
    let keys: Vec<String> = (0..6).map(|key| format!("queue:{key}")).collect();
    for key in &keys {
        let mut waiting: Vec<Client> = Vec::new();
        for number in 0..9 {
            // The clients use the nodes in turn, and each waits before the next one comes.
            let mut client = connect(cluster[number % 3].address());
            client.queue(&[b"BLPOP", key.as_bytes(), b"0"]);
            client.flush().unwrap();
            waiting.push(client);
            until_blocked(&cluster, 3, number + 1);
            // The command may still be on its way to the leader. A write takes the same way, and arrives after it.
            let there = connect(cluster[number % 3].address()).words(&format!("DEL {key}")).unwrap();
            assert_eq!(there, Value::Integer(0));
        }
        let mut pusher = connect(cluster[0].address());
        for number in 0..3 {
            let elements: Vec<String> = (0..3).map(|at| format!("{}", number * 3 + at)).collect();
            pusher.words(&format!("RPUSH {key} {}", elements.join(" "))).unwrap();
        }
        for (number, client) in waiting.iter_mut().enumerate() {
            let reply = client.read().unwrap();
            let texts: Vec<String> = reply.elements().iter().map(Value::text).collect();
            assert_eq!(texts, [key.clone(), number.to_string()]);
        }
        assert_eq!(pusher.words(&format!("EXISTS {key}")).unwrap(), Value::Integer(0));
    }
    // Timeouts work at every node, and none is early.
    for node in 0..3 {
        for key in &keys {
            let begun = Instant::now();
            assert_eq!(
                connect(cluster[node].address()).words(&format!("BLPOP {key} 0.05")).unwrap(),
                Value::Array(None)
            );
            assert!(begun.elapsed() >= Duration::from_millis(50));
        }
    }
    // A client that has disconnected gets nothing, whichever node it waited at.
    for node in 0..3 {
        for key in &keys {
            let mut client = connect(cluster[node].address());
            client.queue(&[b"BLPOP", key.as_bytes(), b"0"]);
            client.flush().unwrap();
        }
    }
    until_blocked(&cluster, 3, 0);
    for key in &keys {
        let mut client = connect(cluster[0].address());
        // The end of a wait at another node was sent before this push, but may arrive after it.
        wait_until("the element stays", TIMEOUT, || {
            client.words(&format!("RPUSH {key} x")).map_err(|error| error.to_string())?;
            match client.words(&format!("LLEN {key}")).map_err(|error| error.to_string())? {
                Value::Integer(0) => Err("taken by one who has gone".to_string()),
                _ => Ok(()),
            }
        });
    }
    // WAIT: what the connection wrote is on both followers.
    for node in 0..3 {
        let mut client = connect(cluster[node].address());
        client.words("SET written 1").unwrap();
        assert_eq!(client.words("WAIT 2 20000").unwrap(), Value::Integer(2));
        let begun = Instant::now();
        assert_eq!(client.words("WAIT 3 50").unwrap(), Value::Integer(2));
        assert!(begun.elapsed() >= Duration::from_millis(50));
    }
}

/// The node that leads the slot of `key`.
fn leader_of(cluster: &Cluster, key: &str) -> usize {
    let slot = connect(cluster[0].address()).words(&format!("CLUSTER KEYSLOT {key}")).unwrap().integer() as u16;
    let ranges = cluster.leaders(0).unwrap();
    let leader = ranges.iter().find(|range| (range.start..=range.end).contains(&slot)).unwrap().ports[0];
    (0..3).find(|node| cluster[*node].ports().cluster == leader).unwrap()
}

/// More than the outcome recovery renews at a time.
#[test]
fn thousands_of_workers_wait_through_a_failover() {
    const WORKERS: usize = 2500;
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile);
    let raised = rustix::process::Rlimit { current: limit.maximum, ..limit };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, raised).unwrap();
    let mut cluster = Cluster::start(3, &[]);
    let leader = leader_of(&cluster, "jobs");
    let address = cluster[(leader + 1) % 3].address();
    let mut workers: Vec<Client> = (0..WORKERS).map(|_| connect(address)).collect();
    for worker in &mut workers {
        worker.queue(&[b"BLPOP", b"jobs", b"0"]);
        worker.flush().unwrap();
    }
    until_blocked(&cluster, 3, WORKERS);
    cluster[leader].kill();
    let push = (0..WORKERS).fold("RPUSH jobs".to_owned(), |words, job| format!("{words} {job}"));
    assert_eq!(connect(address).words(&push).unwrap(), Value::Integer(WORKERS as i64));
    let job = |worker: &mut Client| match worker.read().unwrap() {
        Value::Array(Some(reply)) => reply[1].text(),
        reply => panic!("{reply:?}"),
    };
    assert_eq!(workers.iter_mut().map(job).collect::<std::collections::BTreeSet<_>>().len(), WORKERS);
}

/// A worker waits at a node that hangs, and then dies. Elements pushed meanwhile go to other workers.
#[test]
fn no_element_is_taken_for_clients_of_a_dead_node() {
    let mut cluster = Cluster::start(3, &[]);
    let leader = leader_of(&cluster, "jobs");
    let (hung, healthy) = ((leader + 1) % 3, (leader + 2) % 3);
    let waits = |node: usize| {
        let mut client = connect(cluster[node].address());
        client.queue(&[b"BLPOP", b"jobs", b"0"]);
        client.flush().unwrap();
        client
    };
    let mut pusher = connect(cluster[leader].address());
    let _lost = waits(hung);
    until_blocked(&cluster, 3, 1);
    // The command has arrived at the leader, too.
    connect(cluster[hung].address()).words("EXISTS jobs").unwrap();
    let mut worker = waits(healthy);
    until_blocked(&cluster, 3, 2);
    cluster[hung].signal(Signal::STOP);
    assert_eq!(pusher.words("RPUSH jobs one").unwrap(), Value::Integer(1));
    assert_eq!(worker.read().unwrap().elements()[1].text(), "one", "the next in line gets it");
    assert_eq!(pusher.words("RPUSH jobs two").unwrap(), Value::Integer(1));
    cluster[hung].kill();
    assert_eq!(connect(cluster[healthy].address()).words("BLPOP jobs 20").unwrap().elements()[1].text(), "two");
}

/// Pops from a queue until `stop` is set. Returns how often it got each element; counts the pops of unknown outcome.
fn consume(address: SocketAddr, stop: Arc<AtomicBool>, uncertain: Arc<AtomicU64>) -> JoinHandle<BTreeMap<String, u64>> {
    std::thread::spawn(move || {
        let mut got = BTreeMap::new();
        let mut client = None;
        while !stop.load(Ordering::Relaxed) {
            let mut open = match client.take() {
                Some(open) => open,
                None => match Client::connect(address, TIMEOUT) {
                    Ok(open) => open,
                    Err(_) => return got,
                },
            };
            match open.words("BLPOP jobs 0.5") {
                Ok(Value::Array(Some(reply))) => *got.entry(reply[1].text()).or_default() += 1,
                Ok(Value::Array(None)) => {}
                Ok(Value::Error(error)) if error.starts_with("UNCERTAIN") => {
                    uncertain.fetch_add(1, Ordering::Relaxed);
                }
                Ok(Value::Error(error)) => assert!(error.starts_with("CLUSTERDOWN"), "{error}"),
                Ok(other) => panic!("{other:?}"),
                // The node is gone, and with it the reply.
                Err(_) => {
                    uncertain.fetch_add(1, Ordering::Relaxed);
                    continue;
                }
            }
            client = Some(open);
        }
        got
    })
}

#[test]
fn failover_loses_only_elements_of_uncertain_pops() {
    let mut cluster = Cluster::start(3, &[]);
    let (stop, uncertain) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let addresses = cluster.addresses();
    let consumers: Vec<_> =
        (0..9).map(|number| consume(addresses[number % 3], Arc::clone(&stop), Arc::clone(&uncertain))).collect();
    let victim = leader_of(&cluster, "jobs");
    let survivor = addresses[(victim + 1) % 3];
    let (mut sure, mut maybe) = (Vec::new(), Vec::new());
    let mut pusher = connect(survivor);
    let mut push = |from: u64, to: u64| {
        for number in from..to {
            let job = format!("job{number}");
            match pusher.words(&format!("RPUSH jobs {job}")).unwrap() {
                Value::Integer(_) => sure.push(job),
                _ => maybe.push(job),
            }
        }
    };
    push(0, 300);
    let killed = Instant::now();
    cluster[victim].kill();
    push(300, 600);
    every_slot_writable(survivor, killed, TIMEOUT);
    push(600, 900);
    wait_until("the queue is empty", TIMEOUT, || {
        match connect(survivor).words("LLEN jobs").map_err(|error| error.to_string())? {
            Value::Integer(0) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    stop.store(true, Ordering::Relaxed);
    let mut got: BTreeMap<String, u64> = BTreeMap::new();
    for consumer in consumers {
        for (job, times) in consumer.join().unwrap() {
            *got.entry(job).or_default() += times;
        }
    }
    assert!(got.values().all(|times| *times == 1), "an element went to two");
    let lost = sure.iter().filter(|job| !got.contains_key(*job)).count() as u64;
    let uncertain = uncertain.load(Ordering::Relaxed);
    eprintln!("{} pushed, {} maybe; {lost} not seen, {uncertain} answers uncertain", sure.len(), maybe.len());
    assert!(lost <= uncertain, "{lost} elements reached no client, and {uncertain} clients do not know");
}

/// The ids of the entries in a reply about a stream, in order.
fn ids(entries: &Value) -> Vec<String> {
    entries.elements().iter().map(|entry| entry.elements()[0].text()).collect()
}

#[test]
fn xread_from_the_end_misses_nothing_across_failover() {
    let mut cluster = Cluster::start(3, &[NO_MERGES_BY_LOAD]);
    let addresses = cluster.addresses();
    let slot = connect(addresses[0]).words("CLUSTER KEYSLOT events").unwrap().integer() as u16;
    for round in 0..4 {
        // No leadership may move except by the kill or stop below. A command that was refused is retried after a pause,
        // and a later command that takes the same way could then arrive before it.
        cluster.wait_balanced();
        let last = connect(addresses[0]).words("XADD events * round begins").unwrap().text();
        assert!(!last.is_empty());
        let ranges = cluster.leaders(0).unwrap();
        let leader = ranges.iter().find(|range| (range.start..=range.end).contains(&slot)).unwrap().ports[0];
        let victim = (0..3).find(|node| cluster[*node].ports().cluster == leader).unwrap();
        // The clients wait at the two nodes that stay, more than one at each.
        let stay = [(victim + 1) % 3, (victim + 2) % 3];
        let mut waiting: Vec<Client> = Vec::new();
        for number in 0..6 {
            let node = stay[number % 2];
            let mut client = connect(addresses[node]);
            client.queue(&[b"XREAD", b"BLOCK", b"0", b"STREAMS", b"events", b"$"]);
            client.flush().unwrap();
            waiting.push(client);
            until_blocked(&cluster, 3, number + 1);
            // The reply proves that the XREAD before it has reached the leader, which so knows the id that `$` stands
            // for.
            assert_eq!(connect(addresses[node]).words("XLEN events").unwrap(), Value::Integer(round + 1));
        }
        // The next entry is added as soon as there is a leader, whether or not the waiting clients have reached that
        // leader by then.
        let mut writer = connect(addresses[stay[0]]);
        let asked = Instant::now();
        if round % 2 == 0 {
            cluster[victim].kill();
        } else {
            cluster[victim].stop(TIMEOUT);
        }
        wait_until("an entry is added", TIMEOUT, || match writer.words("XADD events * round ends").unwrap() {
            Value::Bulk(Some(_)) => Ok(()),
            other => Err(format!("{other:?}")),
        });
        let leaderless = asked.elapsed();
        let added = ids(&writer.words(&format!("XRANGE events ({last} +")).unwrap());
        for client in &mut waiting {
            let reply = client.read().unwrap();
            if matches!(&reply, Value::Error(error) if error.starts_with("CLUSTERDOWN")) {
                assert!(leaderless >= LEADERLESS_MAX, "refused after {leaderless:?}");
                continue;
            }
            let read = reply.elements().first().map(|stream| ids(&stream.elements()[1])).unwrap_or_default();
            assert!(!read.is_empty() && added.starts_with(&read), "{reply:?}, added {added:?}");
        }
        every_slot_writable(addresses[stay[0]], asked, TIMEOUT);
        cluster[victim].start_again();
        cluster.wait_ready();
        writer.words("DEL events").unwrap();
        for _ in 0..=round {
            assert!(!writer.words("XADD events * round over").unwrap().text().is_empty());
        }
    }
}

/// `$` means the last entry at the time of the command, even if there is no leader at that time.
#[test]
fn entries_that_come_after_a_reader_are_found_where_there_was_no_leader() {
    let mut cluster = Cluster::start(3, &[]);
    let addresses = cluster.addresses();
    const PAIRS: usize = 12;
    let slot = connect(addresses[0]).words("CLUSTER KEYSLOT news").unwrap().integer() as u16;
    let ranges = cluster.leaders(0).unwrap();
    let leader = ranges.iter().find(|range| (range.start..=range.end).contains(&slot)).unwrap().ports[0];
    let victim = (0..3).find(|node| cluster[*node].ports().cluster == leader).unwrap();
    let survivors = [(victim + 1) % 3, (victim + 2) % 3];
    // Which of two commands the next leader answers first is a matter of luck, so there are several pairs.
    let mut writers: Vec<Client> = (0..PAIRS).map(|pair| connect(addresses[survivors[pair % 2]])).collect();
    let mut readers: Vec<Client> = (0..PAIRS).map(|pair| connect(addresses[survivors[pair / 2 % 2]])).collect();
    let send = |client: &mut Client, words: String| {
        client.queue(&words.split(' ').map(str::as_bytes).collect::<Vec<_>>());
        client.flush().unwrap();
    };
    for (pair, writer) in writers.iter_mut().enumerate() {
        writer.words(&format!("XADD {{news}}{pair} * text old")).unwrap();
    }
    cluster[victim].kill();
    for (pair, reader) in readers.iter_mut().enumerate() {
        send(reader, format!("XREAD BLOCK 0 STREAMS {{news}}{pair} $"));
    }
    wait_until("all wait", TIMEOUT, || {
        let blocked = survivors.iter().map(|node| {
            let info = connect(addresses[*node]).words("INFO clients").map(|info| info.text()).unwrap_or_default();
            let field = info.lines().find_map(|line| line.strip_prefix("blocked_clients:"));
            field.and_then(|count| count.parse::<usize>().ok()).unwrap_or(0)
        });
        let blocked: usize = blocked.sum();
        if blocked == PAIRS { Ok(()) } else { Err(format!("{blocked}")) }
    });
    for (pair, writer) in writers.iter_mut().enumerate() {
        send(writer, format!("XADD {{news}}{pair} * text new"));
    }
    for reader in &mut readers {
        let found = format!("{:?}", reader.read().unwrap());
        assert!(found.contains("new") && !found.contains("old"), "{found}");
    }
}
