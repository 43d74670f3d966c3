//! A workload of contended transfers between a few accounts, from clients at every node.
//!
//! The balances always add up to zero. Each transfer also increments its client's counter, which shows whether it took
//! effect exactly once.

use super::client::PORT;
use super::cluster::Cluster;
use super::extras::{Words, ask_words, is_refusal};
use super::network::below;
use super::node::{Connection, Node};
use super::runtime::{Handle, Sim, ms, sleep};
use crate::process::Value;
use larder_base::ids::NodeNo;
use openraft::AsyncRuntime;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

const ACCOUNTS: u64 = 12;
const REPLY_TIMEOUT_MS: u64 = 20_000;
/// How often the final read is tried.
const TRIES_MAX: u32 = 20;
/// The first of its keys are declared, and the others are arguments.
const SCRIPT: &str = "local keys = {unpack(KEYS)} for _, key in ipairs(ARGV) do keys[#keys + 1] = key end \
                      for at, key in ipairs(keys) do \
                      redis.call('SET', key, (redis.call('GET', key) or 0) + (at == 1 and -1 or 1)) end return 1";
/// Loops over accounts that it has not declared, so that the later ones are fetched ahead. The first two pay.
const LOOP: &str = "for at, key in ipairs(ARGV) do \
                    redis.call('SET', key, (redis.call('GET', key) or 0) + (at <= 2 and -1 or 1)) end \
                    return redis.call('INCR', KEYS[1])";
const READ_LOOP: &str = "local all = {} for at, key in ipairs(ARGV) do all[at] = redis.call('GET', key) end return all";
const ATOMIC: &str = "a transfer takes effect once, and whole";

/// What a client has seen.
#[derive(Debug)]
pub struct Ledger {
    pub node: NodeNo,
    counter: String,
    acknowledged: i64,
    unknown: i64,
    pub first_error: Option<String>,
    pub latency_ms_max: u64,
}

impl Ledger {
    fn new(node: &Node, counter: String) -> Self {
        Self { node: node.member.me.node, counter, acknowledged: 0, unknown: 0, first_error: None, latency_ms_max: 0 }
    }

    /// Sends a read of the accounts, or commands that increment the counter. Returns whether a reply has come.
    async fn ask(&mut self, cluster: &Cluster, line: &mut Connection, commands: &[Words]) -> bool {
        let writes = !["MGET", "EVAL_RO"].contains(&&*commands[0][0]);
        let (replies, invoked_ns, returned_ns) = ask_words(cluster, line, commands, REPLY_TIMEOUT_MS).await;
        let latency_ms = (returned_ns - invoked_ns) / 1_000_000;
        self.latency_ms_max = self.latency_ms_max.max(latency_ms);
        cluster
            .network
            .judge
            .note(|| format!("{} at node {}: {} took {latency_ms} ms", self.counter, self.node, commands[0][0]));
        match replies.as_ref().and_then(|replies| replies.last()) {
            None => {
                self.unknown += i64::from(writes);
                self.first_error.get_or_insert_with(|| "no reply".into());
            }
            Some(Value::Error(error)) => {
                self.unknown += i64::from(!is_refusal(error));
                self.first_error.get_or_insert_with(|| error.clone());
            }
            Some(Value::Array(None)) => {}
            Some(_) if writes => {
                self.acknowledged += 1;
                cluster.network.counters.bank_transfer.add((commands[0][0] != "INCR").into());
            }
            Some(balances) => check_sum(cluster, balances.elements()),
        }
        replies.is_some()
    }
}

pub struct Bank {
    cluster: Arc<Cluster>,
    is_closed: Arc<AtomicBool>,
    clients: Vec<Handle<Ledger>>,
}

impl Bank {
    /// Starts the clients, and lets them work for a moment.
    pub async fn open(cluster: &Arc<Cluster>) -> Self {
        let bank = Self::start(cluster);
        sleep(ms(100 + below(200))).await;
        bank
    }

    pub fn start(cluster: &Arc<Cluster>) -> Self {
        let (is_closed, pause_ms_max) = (Arc::new(AtomicBool::new(false)), [2, 20, 60][below(3) as usize]);
        let nodes = cluster
            .network
            .nodes()
            .into_iter()
            .flat_map(|node| [false, true, true, true].map(|it| (Arc::clone(&node), it)));
        let start = |(node, transfers)| {
            let pause_ms_max = if transfers { pause_ms_max } else { 200 };
            Sim::spawn(work(Arc::clone(cluster), node, Arc::clone(&is_closed), transfers, pause_ms_max))
        };
        let clients = nodes.map(start).collect();
        Self { cluster: Arc::clone(cluster), is_closed, clients }
    }

    /// Starts a client that counts `times` times, in transactions on two keys of its own. Their names begin with
    /// `prefix`.
    pub fn add_uncontended(&mut self, node: &Arc<Node>, prefix: &str, times: usize) {
        let (cluster, mut line) = (Arc::clone(&self.cluster), node.connect(PORT));
        let mut ledger = Ledger::new(node, format!("{prefix}{}", cluster.next_connection()));
        self.clients.push(Sim::spawn(async move {
            let (counter, other) = (ledger.counter.clone(), format!("{}-other", ledger.counter));
            for _ in 0..times {
                let commands = words_of(&match below(2) {
                    0 => vec![vec!["MULTI"], vec!["DECR", &other], vec!["INCR", &counter], vec!["EXEC"]],
                    _ => vec![vec!["EVAL", SCRIPT, "2", &other, &counter]],
                });
                if !ledger.ask(&cluster, &mut line, &commands).await {
                    break;
                }
            }
            ledger
        }));
    }

    /// Starts a client that increments a counter of its own, once.
    pub fn add_single_write(&mut self, node: &Arc<Node>) {
        let (cluster, mut line) = (Arc::clone(&self.cluster), node.connect(PORT));
        let mut ledger = Ledger::new(node, format!("single{}", cluster.next_connection()));
        self.clients.push(Sim::spawn(async move {
            ledger.ask(&cluster, &mut line, &[vec!["INCR".into(), ledger.counter.clone()]]).await;
            ledger
        }));
    }

    /// Starts a client that watches a counter of its own, and increments it in a transaction after `pause_ms`.
    pub fn add_late_transaction(&mut self, node: &Arc<Node>, pause_ms: u64) {
        let (cluster, mut line) = (Arc::clone(&self.cluster), node.connect(PORT));
        let mut ledger = Ledger::new(node, format!("watched{}", cluster.next_connection()));
        self.clients.push(Sim::spawn(async move {
            let watch = words_of(&[["WATCH", &ledger.counter]]);
            if ask_words(&cluster, &mut line, &watch, REPLY_TIMEOUT_MS).await.0.is_some() {
                sleep(ms(pause_ms)).await;
                let commands = words_of(&[vec!["MULTI"], vec!["INCR", &ledger.counter], vec!["EXEC"]]);
                ledger.ask(&cluster, &mut line, &commands).await;
            }
            ledger
        }));
    }

    /// Lets each client finish its current request, and send no other.
    pub fn stop(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Checks the balances and, if acknowledged transfers `are_durable`, the counters.
    pub async fn audit(self, are_durable: bool) -> Vec<Ledger> {
        self.stop();
        let (cluster, mut ledgers) = (&self.cluster, Vec::new());
        for client in self.clients {
            ledgers.extend(client.await.ok());
        }
        let read = [mget().into_iter().chain(ledgers.iter().map(|it| it.counter.clone())).collect()];
        for _ in 0..TRIES_MAX {
            cluster.until_served().await;
            let Some(mut line) = cluster.connect() else { continue };
            let replies = ask_words(cluster, &mut line, &read, REPLY_TIMEOUT_MS).await.0;
            let Some([Value::Array(Some(values))]) = replies.as_deref() else { continue };
            let (balances, counters) = values.split_at(ACCOUNTS as usize);
            check_sum(cluster, balances);
            for (ledger, count) in ledgers.iter().zip(counters.iter().map(number)) {
                if count > ledger.acknowledged + ledger.unknown || are_durable && count < ledger.acknowledged {
                    cluster.network.judge.report(ATOMIC, format!("{count} transfers took effect for {ledger:?}"));
                }
            }
            return ledgers;
        }
        cluster.network.judge.report(ATOMIC, "the accounts cannot be read".into());
        ledgers
    }
}

fn number(value: &Value) -> i64 {
    value.text().parse().unwrap_or(0)
}

fn check_sum(cluster: &Cluster, balances: &[Value]) {
    let balances: Vec<i64> = balances.iter().map(number).collect();
    if balances.iter().sum::<i64>() != 0 {
        cluster.network.judge.report(ATOMIC, format!("the balances are {balances:?}"));
    }
}

fn mget() -> Words {
    ["MGET".into()].into_iter().chain((0..ACCOUNTS).map(|account| format!("account{account}"))).collect()
}

fn draw_transfer(counter: &str) -> Vec<Words> {
    let [from, to] = [(); 2].map(|()| format!("account{}", below(ACCOUNTS)));
    let declared = (1 + below(3)).to_string();
    let first = below(ACCOUNTS - 3);
    let [a, b, c, d] = [0, 1, 2, 3].map(|offset| format!("account{}", first + offset));
    let commands: &[&[&str]] = match below(7) {
        6 => &[&["EVAL", LOOP, "1", counter, &a, &b, &c, &d]],
        4 | 5 => {
            &[&["WATCH", &from, counter], &["MULTI"], &["DECR", &from], &["INCR", &to], &["INCR", counter], &["EXEC"]]
        }
        0 | 1 => &[&["MULTI"], &["DECR", &from], &["INCR", &to], &["INCR", counter], &["EXEC"]],
        _ => &[&["EVAL", SCRIPT, &declared, &from, &to, counter]],
    };
    words_of(commands)
}

fn words_of<'a>(commands: &[impl AsRef<[&'a str]>]) -> Vec<Words> {
    commands.iter().map(|words| words.as_ref().iter().map(|word| (*word).to_owned()).collect()).collect()
}

/// Runs one client until the bank closes or its connection fails.
/// Unless it `transfers`, it only increments its counter.
async fn work(
    cluster: Arc<Cluster>,
    node: Arc<Node>,
    is_closed: Arc<AtomicBool>,
    transfers: bool,
    pause_ms_max: u64,
) -> Ledger {
    let (mut line, mut ledger) =
        (node.connect(PORT), Ledger::new(&node, format!("counter{}", cluster.next_connection())));
    drop(node);
    while !is_closed.load(Ordering::Relaxed) && !cluster.load_is_over() {
        let writes = !transfers || below(4) > 0;
        let commands = match (transfers, writes) {
            (false, _) => vec![vec!["INCR".into(), ledger.counter.clone()]],
            (true, true) => draw_transfer(&ledger.counter),
            (true, false) if below(3) == 0 => {
                vec![["EVAL_RO", READ_LOOP, "0"].map(String::from).into_iter().chain(mget().split_off(1)).collect()]
            }
            (true, false) => vec![mget()],
        };
        if !ledger.ask(&cluster, &mut line, &commands).await {
            break;
        }
        sleep(ms(below(pause_ms_max))).await;
    }
    ledger
}
