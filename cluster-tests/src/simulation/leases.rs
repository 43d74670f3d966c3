//! Look-aside clients that compute values under leases, and writers that invalidate them. No client may read a value
//! that is older than an invalidation which was acknowledged before.
//!
//! Each row of an imagined database has a chain of keys in different partitions. A key is computed from the one before
//! it, if that is cached, or else from the row. Its value is the version of the row. It has the row's tag by name, or
//! only by the lineage of its input. A shared value must be as recent as a hit at the start of the wait.

use super::cluster::Cluster;
use super::extras::{Stream, TAGS, Words, ask_words};
use super::node::Connection;
use super::runtime::{Handle, Sim, current};
use crate::process::Value;
use openraft::AsyncRuntime;
use parking_lot::Mutex;
use std::sync::Arc;

const INVARIANT: &str = "no value is older than an acknowledged invalidation";
const ROWS: usize = 5;
const CHAIN: usize = 3;
const READERS: u64 = 5;
const POLLS: usize = 3;
const REPLY_TIMEOUT_MS: u64 = 8_000;

#[derive(Default, Clone, Copy)]
struct Row {
    version: u64,
    /// The latest version whose invalidation was acknowledged, and the latest such one without STALE.
    invalidated: u64,
    removed: u64,
}

/// What a read has returned. The version is that of a fresh value.
#[derive(Default)]
struct Found {
    version: Option<u64>,
    token: Option<String>,
    lineage: Option<String>,
    ticket: Option<String>,
}

struct Client {
    cluster: Arc<Cluster>,
    rows: Arc<Mutex<[Row; ROWS]>>,
    stream: Stream,
    line: Option<Connection>,
}

/// The checks that list a partition take it for a key of their kind `Mixed`, which they ignore.
fn key(row: usize, link: usize) -> String {
    format!("mixed{row}:{}", TAGS[(row + link * 3) % TAGS.len()])
}

pub fn start(cluster: &Arc<Cluster>, seed: u64) -> Vec<Handle<()>> {
    let rows = Arc::default();
    let start = |number| {
        let stream = Stream::new(seed, 20 << 8 | number);
        let mut client = Client { cluster: Arc::clone(cluster), rows: Arc::clone(&rows), stream, line: None };
        Sim::spawn(async move {
            while !client.cluster.load_is_over() {
                let row = client.stream.below(ROWS as u64) as usize;
                let _ = if number < READERS { client.read(row).await } else { client.write(row).await };
                client.stream.pause(if number < READERS { 10 } else { 120 }).await;
            }
        })
    };
    (0..READERS + 2).map(start).collect()
}

impl Client {
    /// `None` after an error.
    async fn call(&mut self, words: Words) -> Option<Value> {
        let kept = self.line.take().filter(|_| self.stream.below(30) > 0);
        let mut line = kept.or_else(|| self.cluster.connect_by(|count| self.stream.below(count)))?;
        let reply = ask_words(&self.cluster, &mut line, &[words], REPLY_TIMEOUT_MS).await.0?.pop();
        self.line = Some(line);
        reply.filter(|reply| !matches!(reply, Value::Error(_)))
    }

    async fn say(&mut self, line: String) -> Option<Value> {
        let sent = current().now_ns() as f64 / 1e9;
        let reply = self.call(line.split(' ').map(str::to_owned).collect()).await;
        self.cluster.network.judge.note(|| {
            let texts = |reply: &Value| (reply.text(), reply.elements().iter().map(Value::text).collect::<Vec<_>>());
            format!("client {line} -> {:?} (from {sent:.6})", reply.as_ref().map(texts))
        });
        reply
    }

    async fn write(&mut self, row: usize) -> Option<()> {
        let version = {
            let mut rows = self.rows.lock();
            rows[row].version += 1;
            rows[row].version
        };
        let keys = (0..CHAIN).map(|link| key(row, link)).collect::<Vec<_>>().join(" ");
        let (kind, keeps_stale) = (self.stream.below(8), self.stream.below(3) == 0);
        let invalidate = if keeps_stale { "CACHE.INVALIDATE STALE" } else { "CACHE.INVALIDATE" };
        let command = match kind {
            0 => format!("{invalidate} PREFIX mixed{row}:"),
            1 => format!("{invalidate} KEYS {CHAIN} {keys}"),
            2 => format!("DEL {keys}"),
            3 => format!("{invalidate} TABLES 1 table{row}"),
            _ => format!("{invalidate} TAGS 1 table{row}:1"),
        };
        self.say(command).await?;
        let row = &mut self.rows.lock()[row];
        row.invalidated = row.invalidated.max(version);
        row.removed = row.removed.max(if keeps_stale { 0 } else { version });
        Some(())
    }

    /// Reads a key, and polls with the ticket while another client has the lease.
    async fn get(&mut self, row: usize, link: usize, options: &str) -> Option<Found> {
        let (before, key) = (self.rows.lock()[row], key(row, link));
        let mut found = self.ask(&key, before, options).await?;
        for _ in 0..if options.contains("LEASE") { POLLS } else { 0 } {
            let Some(ticket) = &found.ticket else { break };
            self.stream.pause(20).await;
            found = self.ask(&key, before, &format!("{options} SINCE {ticket}")).await?;
        }
        Some(found)
    }

    /// Sends one command of a read, at whose start the row was as `before`.
    async fn ask(&mut self, key: &str, before: Row, options: &str) -> Option<Found> {
        let is_plain = options.is_empty() && self.stream.below(2) == 0;
        let reply = self.say(if is_plain { format!("GET {key}") } else { format!("CACHE.GET {key}{options}") }).await?;
        let element = |at: usize| reply.elements().get(at).map(Value::text).filter(|it| !it.is_empty());
        let [state, value, token, lineage, ticket] = std::array::from_fn(element);
        let (is_stale, is_fresh) = (state.as_deref() == Some("stale"), state.is_none_or(|state| state == "hit"));
        let version = if is_plain { Some(reply.text()) } else { value }.and_then(|text| text.parse::<u64>().ok());
        self.cluster.network.counters.leased_hits.add(version.is_some().into());
        let oldest = if is_stale { before.removed } else { before.invalidated };
        if let Some(version) = version.filter(|version| *version < oldest && !self.may_have_lost_writes()) {
            let reason = format!("{key} has version {version} after the invalidation for {oldest}: {reply:?}");
            self.cluster.network.judge.report(INVARIANT, reason);
        }
        Some(Found { version: version.filter(|_| is_fresh), token, lineage, ticket })
    }

    /// Whether a partition has restarted from an older state, which may lack an invalidation like any other write.
    fn may_have_lost_writes(&self) -> bool {
        let state = self.cluster.metadata.latest_state();
        !state.tolerates_loss() && state.partitions.iter().any(|record| record.losses > 0)
    }

    async fn read(&mut self, row: usize) -> Option<()> {
        let link = self.stream.below(CHAIN as u64) as usize;
        let options = ["", " LEASE 300", " LEASE 300 WAIT 100"][self.stream.below(3) as usize];
        let details = ["", " DETAILS"][self.stream.below(2) as usize];
        let (token, key) = (self.get(row, link, &format!("{options}{details}")).await?.token?, key(row, link));
        let source = if link == 0 { Found::default() } else { self.get(row, link - 1, details).await? };
        let version = source.version.unwrap_or_else(|| self.rows.lock()[row].version);
        let tags =
            source.lineage.map_or(format!("TAGS 2 other table{row}:1"), |it| format!("TAGS 1 other INPUTS 1 {it}"));
        let slowness = self.stream.below(4);
        self.stream.pause(slowness * slowness * 40).await;
        let expiry = ["", " PX 400", " PX 400 STALE 500", " STALE 500"][self.stream.below(4) as usize];
        let set = format!("{key} {version} TOKEN {token}{expiry} {tags}");
        let reply = match self.stream.below(12) {
            0 => return self.say(format!("CACHE.RELEASE {key} {token}")).await.map(drop),
            // The other key makes it a distributed transaction.
            1 => {
                self.say(format!("EVAL redis.call('get','{{a}}');return(redis.call('cache.set',unpack(ARGV))) 0 {set}"))
            }
            _ => self.say(format!("CACHE.SET {set}")),
        };
        let is_void = reply.await? == Value::Bulk(None);
        self.cluster.network.counters.void_tokens.add(is_void.into());
        Some(())
    }
}
