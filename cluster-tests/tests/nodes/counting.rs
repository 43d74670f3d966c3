//! Writes that are counted, so that a lost one shows.

use cluster_tests::process::{Client, Cluster};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

pub const KEYS: u32 = 200;

/// Starts nodes again that have ended, in this order.
pub fn start_all(cluster: &mut Cluster, order: &[usize]) {
    order.iter().for_each(|node| cluster[*node].start_again());
    cluster.wait_ready();
}

/// For each key, the last number that was answered with OK, and the last one sent.
pub type Numbers = BTreeMap<String, (u32, u32)>;

/// Writes rising numbers to a few keys until it is stopped, or the nodes are.
pub fn count_up(addresses: Vec<SocketAddr>) -> (Arc<Progress>, JoinHandle<Numbers>) {
    let progress: Arc<Progress> = Arc::default();
    let told = Arc::clone(&progress);
    let counting = std::thread::spawn(move || {
        let mut last = Numbers::new();
        let mut clients: Vec<Option<Client>> = addresses.iter().map(|_| None).collect();
        for number in 1.. {
            if told.is_over.load(Ordering::Relaxed) {
                break;
            }
            let at = number as usize % clients.len();
            let Some(client) = clients[at].as_mut() else {
                clients[at] = Client::connect(addresses[at], Duration::from_secs(2)).ok();
                continue;
            };
            let key = format!("counter:{}", number % KEYS);
            let entry = last.entry(key.clone()).or_default();
            entry.1 = number;
            match client.words(&format!("SET {key} {number}")) {
                Ok(reply) if reply.text() == "OK" => {
                    entry.0 = number;
                    told.answered.fetch_add(1, Ordering::Relaxed);
                }
                Ok(_) => {}
                Err(_) => clients[at] = None,
            }
        }
        last
    });
    (progress, counting)
}

#[derive(Default)]
pub struct Progress {
    answered: AtomicU32,
    is_over: AtomicBool,
}

impl Progress {
    /// Number of acknowledged writes.
    pub fn answered(&self) -> u32 {
        self.answered.load(Ordering::Relaxed)
    }

    /// Ends the writing.
    pub fn end(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

/// Each key has the last number that was answered with OK, or one that was sent later.
pub fn check(cluster: &Cluster, node: usize, last: &Numbers) {
    let mut client = cluster[node].connect().unwrap();
    assert!(last.len() as u32 > KEYS / 2, "{} keys", last.len());
    for (key, (answered, sent)) in last {
        let found = client.words(&format!("GET {key}")).unwrap().text().parse().unwrap_or(0);
        assert!((*answered..=*sent).contains(&found), "{key}: {found}, answered {answered}, sent {sent}");
    }
}
