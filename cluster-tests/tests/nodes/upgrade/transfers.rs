//! Clients that move money between accounts of many partitions, in transactions of which none may fail.

use cluster_tests::process::{Client, Value, wait_until};
use parking_lot::RwLock;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
const CLIENTS: usize = 2;
const ACCOUNTS: usize = 24;
/// Transfers on one connection.
const ROUND: usize = 10;
const SCRIPT: &str = "redis.call('DECRBY',KEYS[1],ARGV[1])return(redis.call('INCRBY',KEYS[2],ARGV[1]))";

/// The affinity rules that take two thirds of the accounts out of their slots.
pub const RULES: [&str; 2] = ["savings savings:*", "loans loans:*"];

type Balances = [i64; ACCOUNTS];

fn account(number: usize) -> String {
    format!("{}:{number}", ["savings", "loans", "cash"][number % 3])
}

fn call(client: &mut Client, line: &str) -> Value {
    let reply = client.words(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    assert!(!format!("{reply:?}").contains("Error"), "{line}: {reply:?}");
    reply
}

fn balances(client: &mut Client) -> Vec<i64> {
    let all = call(client, &format!("MGET {}", (0..ACCOUNTS).map(account).collect::<Vec<_>>().join(" ")));
    let balance = |value: &Value| if *value == Value::Bulk(None) { 0 } else { value.text().parse().unwrap() };
    all.elements().iter().map(balance).collect()
}

#[derive(Default)]
struct Shared {
    /// A client holds the lock while it is connected to one of them.
    addresses: RwLock<Vec<SocketAddr>>,
    rounds: AtomicU64,
    stop: AtomicBool,
}

pub struct Transfers {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<Balances>>,
}

impl Transfers {
    pub fn start(addresses: Vec<SocketAddr>) -> Self {
        let shared = Arc::new(Shared { addresses: RwLock::new(addresses), ..Shared::default() });
        let start = |number| {
            let shared = Arc::clone(&shared);
            std::thread::spawn(move || work(number, &shared))
        };
        let clients = (0..CLIENTS).map(start).collect();
        Self { shared, clients }
    }

    /// Returns once no client is connected to any other node.
    pub fn set_addresses(&self, addresses: Vec<SocketAddr>) {
        *self.shared.addresses.write() = addresses;
    }

    /// Waits until a client has made transfers at each node.
    pub fn progress(&self) {
        let goal = self.shared.rounds.load(Relaxed) + (CLIENTS * (self.shared.addresses.read().len() + 1)) as u64;
        wait_until("transfers are made", LIMIT, || {
            assert!(!self.clients.iter().any(JoinHandle::is_finished), "a client has failed");
            if self.shared.rounds.load(Relaxed) >= goal { Ok(()) } else { Err("too few") }
        });
    }

    /// Stops the clients, and checks that each of their transfers has taken effect exactly once.
    pub fn verify(mut self, client: &mut Client) {
        self.shared.stop.store(true, Relaxed);
        let changes: Vec<Balances> = self.clients.drain(..).map(|client| client.join().unwrap()).collect();
        let expected: Vec<i64> = (0..ACCOUNTS).map(|at| changes.iter().map(|one| one[at]).sum()).collect();
        assert_eq!(balances(client), expected);
        eprintln!("{} transfers", self.shared.rounds.load(Relaxed) * ROUND as u64);
    }
}

impl Drop for Transfers {
    fn drop(&mut self) {
        self.shared.stop.store(true, Relaxed);
    }
}

/// Returns by how much this client has changed the accounts.
fn work(number: usize, shared: &Shared) -> Balances {
    let mut changes = [0; ACCOUNTS];
    for round in (number..).take_while(|_| !shared.stop.load(Relaxed)) {
        let addresses = shared.addresses.read();
        let client = &mut Client::connect(addresses[round % addresses.len()], LIMIT).unwrap();
        for step in round * ROUND..(round + 1) * ROUND {
            let (from, amount) = (step * 7 % ACCOUNTS, 1 + step as i64 % 97);
            let to = (from + 1 + step % (ACCOUNTS - 1)) % ACCOUNTS;
            transfer(client, &account(from), &account(to), amount);
            changes[from] -= amount;
            changes[to] += amount;
        }
        assert_eq!(balances(client).iter().sum::<i64>(), 0, "a read has seen a part of a transfer");
        shared.rounds.fetch_add(1, Relaxed);
    }
    changes
}

/// Uses a script for odd amounts, and MULTI for the others.
fn transfer(client: &mut Client, from: &str, to: &str, amount: i64) {
    if amount % 2 == 1 {
        call(client, &format!("EVAL {SCRIPT} 2 {from} {to} {amount}"));
        return;
    }
    for line in ["MULTI".to_owned(), format!("DECRBY {from} {amount}"), format!("INCRBY {to} {amount}")] {
        call(client, &line);
    }
    assert_eq!(call(client, "EXEC").elements().len(), 2);
}
