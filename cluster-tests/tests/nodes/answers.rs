//! A client of a surviving node gets every reply, even if the leader of its keys is killed before replying.

use cluster_tests::process::{Client, Cluster, Value, wait_until};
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
    match reply {
        Ok(Value::Integer(number)) => Ok(number),
        Ok(other) => Err(format!("{other:?}")),
        Err(error) => Err(error.to_string()),
    }
}

#[test]
fn a_killed_leader_costs_no_answer_at_the_other_nodes() {
    let mut cluster = Cluster::start(3, &[]);
    cluster.wait_even();
    for killed in 0..3 {
        let others: Vec<usize> = (0..3).filter(|node| *node != killed).collect();
        let counters: Vec<Counter> = (0..8)
            .map(|number| Counter::start(cluster[others[number % 2]].address(), format!("{killed}:{number}")))
            .collect();
        counters.iter().for_each(|counter| counter.progress(200));
        cluster[killed].kill();
        counters.iter().for_each(|counter| counter.progress(200));
        for Counter { stop, thread, .. } in counters {
            stop.store(true, Ordering::Relaxed);
            thread.join().expect("every answer was the next number");
        }
        cluster[killed].start_again();
        cluster.wait_ready();
    }
}
