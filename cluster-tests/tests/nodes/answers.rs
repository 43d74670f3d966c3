//! A client of a surviving node gets every reply, even if the leader of its keys is killed before replying, and
//! whether or not its node has a replica of them.

use cluster_tests::process::{Client, Cluster, Value, wait_until};
use larder_protocol::slot_of;
use rustix::process::Signal;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(20);
const LIMIT: Duration = Duration::from_secs(60);
const KEYS: u64 = 40;

/// A client that counts keys of its own up in several ways, and expects each answer to be the next number.
struct Counter {
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

impl Counter {
    fn start(address: SocketAddr, name: String) -> Self {
        Self::with(address, name, count)
    }

    fn with(address: SocketAddr, name: String, count: fn(&mut Client, &str, i64) -> Result<i64, String>) -> Self {
        let (stop, rounds) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (ended, done) = (Arc::clone(&stop), Arc::clone(&rounds));
        let thread = thread::spawn(move || {
            let mut client = Client::connect(address, TIMEOUT).expect("a node that lives");
            let mut expected = 0;
            while !ended.load(Ordering::Relaxed) {
                expected += 1;
                for key in 0..KEYS {
                    let key = format!("{name}:{key}");
                    let counted = count(&mut client, &key, expected);
                    assert_eq!(counted, Ok(expected), "{key}");
                    done.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        Self { stop, rounds, thread }
    }

    fn progress(&self, count: u64) {
        let until = self.rounds.load(Ordering::Relaxed) + count;
        wait_until("keys are counted up", LIMIT, || match self.rounds.load(Ordering::Relaxed) {
            _ if self.thread.is_finished() => Ok(()),
            rounds if rounds >= until => Ok(()),
            rounds => Err(format!("{rounds} of {until}")),
        });
    }

    fn finish(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("every answer was the next number");
    }
}

/// Counts a key up: by a command, a transaction, with WATCH, or by a script.
fn count(client: &mut Client, key: &str, turn: i64) -> Result<i64, String> {
    let reply = match turn % 4 {
        0 => client.words(&format!("INCR {key}")),
        1 => {
            client.words("MULTI").unwrap();
            client.words(&format!("INCR {key}")).unwrap();
            client.words(&format!("GET {key}")).unwrap();
            client.words("EXEC").map(|reply| match reply.elements() {
                [Value::Integer(counted), Value::Bulk(Some(read))] if counted.to_string().as_bytes() == read => {
                    Value::Integer(*counted)
                }
                _ => reply,
            })
        }
        2 => loop {
            client.words(&format!("WATCH {key}")).unwrap();
            let before = client.words(&format!("GET {key}")).unwrap().text();
            let next = before.parse::<i64>().map_err(|_| before)? + 1;
            client.words("MULTI").unwrap();
            client.words(&format!("SET {key} {next}")).unwrap();
            match client.words("EXEC") {
                // EXEC aborted because it is unknown whether the watched key changed.
                Ok(Value::Array(None) | Value::Bulk(None)) => {}
                Ok(Value::Array(Some(replies))) if replies.len() == 1 => break Ok(Value::Integer(next)),
                other => break other,
            }
        },
        _ => client.command(&[b"EVAL", b"return redis.call('INCR', KEYS[1])", b"1", key.as_bytes()]),
    };
    integer(reply)
}

/// Counts the length of a list up.
fn push(client: &mut Client, key: &str, _: i64) -> Result<i64, String> {
    integer(client.words(&format!("LPUSH {key} element")))
}

/// Passes the number of the turn through a queue that is otherwise empty.
fn push_and_pop(client: &mut Client, key: &str, turn: i64) -> Result<i64, String> {
    match integer(client.words(&format!("LPUSH {key} {turn}")))? {
        1 => {}
        length => return Err(format!("the queue has {length} elements")),
    }
    match client.words(&format!("BLPOP {key} 10")) {
        Ok(Value::Array(Some(popped))) => popped[1].text().parse().map_err(|_| format!("{popped:?}")),
        other => Err(format!("{other:?}")),
    }
}

fn integer(reply: std::io::Result<Value>) -> Result<i64, String> {
    match reply {
        Ok(Value::Integer(number)) => Ok(number),
        Ok(other) => Err(format!("{other:?}")),
        Err(error) => Err(error.to_string()),
    }
}

#[test]
fn a_killed_leader_costs_no_answer_at_the_other_nodes() {
    let mut cluster = Cluster::start(3, &[]);
    for killed in 0..3 {
        let others: Vec<usize> = (0..3).filter(|node| *node != killed).collect();
        let counters: Vec<Counter> = (0..8)
            .map(|number| Counter::start(cluster[others[number % 2]].address(), format!("{killed}:{number}")))
            .collect();
        counters.iter().for_each(|counter| counter.progress(200));
        cluster[killed].kill();
        counters.iter().for_each(|counter| counter.progress(200));
        counters.into_iter().for_each(Counter::finish);
        cluster[killed].start_again();
        cluster.wait_ready();
    }
}

/// Strikes a leader while nodes without a replica forward writes, transactions, scripts and blocking commands to it.
fn no_answer_is_lost_without_a_replica(strike: fn(&mut Cluster, usize)) {
    let mut cluster = Cluster::start(5, &[]);
    let ranges = cluster.leaders(0).unwrap();
    let victim = cluster.foremost_leader();
    let (mut counters, mut waiting) = (Vec::new(), Vec::new());
    for range in ranges.iter().filter(|range| range.ports[0] == cluster[victim].ports().cluster) {
        let mut tags = (0..).map(|number| format!("{{{number}}}"));
        let tag = tags.find(|tag| (range.start..=range.end).contains(&slot_of(tag.as_bytes()))).unwrap();
        // Two of these nodes have no replica of the slot.
        for node in (0..5).filter(|node| *node != victim) {
            for (kind, count) in [count, count, push, push_and_pop].into_iter().enumerate() {
                counters.push(Counter::with(cluster[node].address(), format!("{tag}{node}:{kind}"), count));
            }
            waiting.push((node, format!("{tag}{node}:idle")));
        }
    }
    // The counters get out of step, so that each kind of command is in flight.
    counters.iter().enumerate().for_each(|(number, counter)| counter.progress(KEYS + number as u64));
    let workers = waiting.iter().map(|(node, key)| {
        let mut worker = Client::connect(cluster[*node].address(), LIMIT).unwrap();
        worker.queue(&[b"BLPOP", key.as_bytes(), b"0"]);
        worker.flush().unwrap();
        worker
    });
    let workers: Vec<Client> = workers.collect();
    counters.iter().for_each(|counter| counter.progress(KEYS));
    strike(&mut cluster, victim);
    counters.iter().for_each(|counter| counter.progress(2));
    counters[0].progress(5 * KEYS);
    for (mut worker, (node, key)) in workers.into_iter().zip(waiting) {
        assert_eq!(push(&mut cluster[node].connect().unwrap(), &key, 0), Ok(1));
        let popped = worker.read().unwrap();
        assert!(matches!(&popped, Value::Array(Some(popped)) if popped[1].text() == "element"), "{key}: {popped:?}");
    }
    counters.into_iter().for_each(Counter::finish);
}

#[test]
fn a_killed_leader_costs_no_answer_at_nodes_without_a_replica() {
    no_answer_is_lost_without_a_replica(|cluster, node| cluster[node].kill());
}

#[test]
fn a_paused_leader_costs_no_answer_at_nodes_without_a_replica() {
    no_answer_is_lost_without_a_replica(|cluster, node| cluster[node].signal(Signal::STOP));
}
