//! Clients write, delete and invalidate documents, alone and in transactions, and search them at any node.
//!
//! - A search sees every write that was acknowledged before it, or is ahead of it in its pipeline or transaction.
//! - It returns and counts each key that matches throughout exactly once, and none that has expired; or it fails.
//! - In MULTI, it agrees with the other reads, also on evicted keys, and sees all of another transaction or nothing.
//! - Once the faults have healed, it succeeds at every node.

mod commands;
mod model;

use super::cluster::Cluster;
use super::extras::{Stream, Words, ask_words, is_refusal};
use super::runtime::{Handle, Sim, current, ms, sleep};
use super::shape::Shape;
use super::swarm::Feature;
use super::{operator, protected};
use crate::process::Value;
use commands::{CREATE, draw_query, fields, words};
use model::{Answer, Form, Model, Query, Request, Write};
use openraft::AsyncRuntime;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

const CLIENTS: u64 = 3;
/// The keys of each kind.
const KEYS: u64 = 8;
const REPLY_TIMEOUT_MS: u64 = 3_000;
/// Clocks show milliseconds, and nodes read them a little late.
const RESOLUTION_MS: u64 = 3;
const INVALIDATED: &str = "w:invalidated";

struct Workload {
    cluster: Arc<Cluster>,
    model: Mutex<Model>,
    requests: AtomicU64,
    is_sharded: bool,
    /// Whether transactions use several partitions, which may end sharded mode.
    spans_partitions: bool,
}

/// A write, a search, or a write and then a search.
#[derive(Default)]
struct Pipeline {
    write: Write,
    keys: Vec<String>,
    writes: Vec<String>,
    query: Option<Query>,
    /// Whether the search is in one MULTI with the writes.
    is_atomic: bool,
    /// Whether the search times out before a new leader could be elected.
    is_impatient: bool,
}

pub struct Running {
    workload: Arc<Workload>,
    clients: Vec<Handle<()>>,
    stream: Stream,
}

impl Running {
    pub fn start(cluster: &Arc<Cluster>, seed: u64, shape: &Shape) -> Self {
        let (mut stream, is_sharded) = (Stream::named(seed, "searches"), shape.has(Feature::Sharded));
        let workload = Arc::new(Workload {
            cluster: Arc::clone(cluster),
            model: Model::new(shape.skew_ms() + RESOLUTION_MS, shape.has(Feature::MemoryLimit)).into(),
            requests: 1.into(),
            is_sharded,
            spans_partitions: is_sharded || stream.below(2) == 0,
        });
        let client = |number| Sim::spawn(Arc::clone(&workload).run(Stream::new(stream.below(u64::MAX), number)));
        Self { clients: (0..CLIENTS).map(client).collect(), workload, stream }
    }

    /// Searches at every node of a settled cluster.
    pub async fn finish(self) {
        let Self { workload, clients, mut stream } = self;
        futures::future::join_all(clients).await;
        let Workload { cluster, spans_partitions, .. } = &*workload;
        for (position, node) in (0..).zip(cluster.network.nodes()) {
            let (query, mut is_atomic) = (Some(draw_query(&mut stream)), *spans_partitions && position == 0);
            let (no, mut attempts) = (node.member.me.node, 0);
            // A message may still be lost, and the index may have been dropped.
            while cluster.metadata.latest_state().nodes.contains_key(&no)
                && let Err(reason) = workload.send(Pipeline { query, is_atomic, ..workload.begin() }, position).await
            {
                // As in Redis, a node that is full of keys which cannot be evicted queues no commands, not even reads.
                is_atomic &= !reason.contains("OOM ");
                attempts += 1;
                // The error advises that, and the search must then succeed.
                if attempts == 5 && reason.contains("no memory to build") && protected::lacks_victims(cluster) {
                    operator::double_memory_limits(cluster);
                }
                if attempts == 10 {
                    return cluster.network.judge.report("searches succeed at rest", format!("node {no}: {reason}"));
                }
                sleep(ms(300)).await;
            }
        }
    }
}

fn twins(number: u64) -> [String; 2] {
    [format!("h:twin{number}"), format!("p:twin{number}")]
}

/// The keys that a search in MULTI is compared with. They expire, and may be evicted.
fn compared_keys() -> impl Iterator<Item = String> {
    (0..KEYS / 2).map(|number| format!("e:key{number}"))
}

impl Workload {
    async fn run(self: Arc<Self>, mut stream: Stream) {
        let cluster = &*self.cluster;
        // An earlier transaction would end sharded mode.
        while self.is_sharded && cluster.metadata.latest_state().keys == Default::default() && !cluster.load_is_over() {
            sleep(ms(50)).await;
        }
        while !cluster.load_is_over() {
            stream.pause(60).await;
            let (mut pipeline, choice) = (self.begin(), stream.below(3));
            if choice != 0 {
                self.draw_write(&mut pipeline, &mut stream);
            }
            if choice != 1 {
                (pipeline.query, pipeline.is_impatient) = (Some(draw_query(&mut stream)), stream.below(2) == 0);
                pipeline.is_atomic = self.spans_partitions && !pipeline.is_administrative() && stream.below(12) == 0;
            }
            let sent = self.send(pipeline, stream.below(u64::MAX)).await;
            // In an outage searches fail at once, and an application backs off.
            if sent.is_err_and(|reason| reason.contains("CLUSTERDOWN")) {
                sleep(ms(1_000)).await;
            }
        }
    }

    fn begin(&self) -> Pipeline {
        let (id, losses) =
            (self.requests.fetch_add(1, Ordering::Relaxed), self.cluster.metadata.latest_state().losses());
        let request = Request { id, invoked_ns: current().now_ns(), returned_ns: None, losses };
        Pipeline { write: Write { request, ..Write::default() }, ..Pipeline::default() }
    }

    fn draw_write(&self, pipeline: &mut Pipeline, stream: &mut Stream) {
        let Pipeline { write, keys, writes, .. } = pipeline;
        let (number, fields) = (stream.below(KEYS), fields(write.request.id));
        *keys = match stream.below(100) {
            0 => return writes.push("FT.DROPINDEX idx".into()),
            1..4 => {
                keys.extend((0..KEYS).map(|number| format!("{INVALIDATED}{number}")));
                return writes.push(format!("CACHE.INVALIDATE PREFIX {INVALIDATED}"));
            }
            4..15 => vec![format!("{INVALIDATED}{number}")],
            15..30 => vec![format!("e:key{number}")],
            30..40 => vec![format!("e:fields{number}")],
            40..70 if self.spans_partitions => twins(number).into(),
            _ => vec![format!("{}:plain{number}", ["h", "p", "w"][stream.below(3) as usize])],
        };
        let ttl_ms = [20, 100, 400, 4_000][stream.below(4) as usize];
        (write.stores, write.ttl_ms) = (stream.below(6) > 0, keys[0].starts_with("e:").then_some(ttl_ms));
        for key in keys {
            writes.extend(match write.ttl_ms {
                _ if !write.stores => vec![format!("DEL {key}")],
                None => vec![format!("HSET {key} {fields}")],
                Some(_) if key.starts_with("e:fields") => vec![format!("HSETEX {key} PX {ttl_ms} FIELDS 5 {fields}")],
                Some(_) => vec![format!("HSET {key} {fields}"), format!("PEXPIRE {key} {ttl_ms}")],
            });
        }
    }

    /// Sends a pipeline to the node at a position, and judges its search. An error says why that has no result.
    async fn send(&self, pipeline: Pipeline, position: u64) -> Result<(), String> {
        let (cluster, network) = (&*self.cluster, &self.cluster.network);
        let mut line = cluster.connect_by(|count| position % count.max(1)).ok_or("no node runs")?;
        let (commands, request) = (pipeline.commands(), pipeline.write.request);
        pipeline.keys.iter().for_each(|key| self.model.lock().begin(key, pipeline.write));
        let (replies, _, returned_ns) = ask_words(cluster, &mut line, &commands, REPLY_TIMEOUT_MS).await;
        let losses = cluster.metadata.latest_state().losses();
        let request = Request { returned_ns: Some(returned_ns), losses, ..request };
        network.judge.note(|| format!("search client at {:?}: {request:?} {commands:?} -> {replies:?}", line.pid));
        let replies = replies.ok_or("no reply")?;
        let last = replies.len() - 1;
        if !pipeline.keys.is_empty() {
            match &replies[last - usize::from(pipeline.query.is_some() && !pipeline.is_atomic)] {
                // An invalidation that fails may have reached some partitions.
                Value::Error(error) if pipeline.is_administrative() || !is_refusal(error) => {}
                Value::Error(_) => self.model.lock().refuse(request.id),
                _ => self.model.lock().acknowledge(request),
            }
        }
        let Some(query) = pipeline.query else { return Ok(()) };
        let executed = replies[last].elements().split_last().filter(|_| pipeline.is_atomic);
        let reply = executed.map_or(&replies[last], |(reply, _)| reply);
        let Some(answer) = commands::answer(query.form, reply) else {
            let reason = format!("{commands:?} -> {replies:?}");
            network.counters.search_failed.add(1);
            if reason.to_lowercase().contains("no such index") {
                ask_words(cluster, &mut line, &[words(CREATE)], REPLY_TIMEOUT_MS).await;
            }
            return Err(reason);
        };
        network.counters.searched.add(1);
        let mut verdict = self.model.lock().check(query, &answer, request);
        if let Some((_, others)) = executed.filter(|_| matches!(query.form, Form::Documents | Form::Keys)) {
            network.counters.searched_atomically.add(1);
            verdict = verdict.and(check_atomicity(query, &answer, &others[pipeline.writes.len()..], losses));
        }
        if let Err(reason) = verdict {
            network.judge.report("a search is complete and current", format!("{reason}: {query:?}, {request:?}"));
        }
        Ok(())
    }
}

impl Pipeline {
    /// Whether it has a write that is no part of any transaction.
    fn is_administrative(&self) -> bool {
        self.writes.iter().any(|write| write.starts_with("FT.") || write.starts_with("CACHE."))
    }

    fn commands(&self) -> Vec<Words> {
        let timeout = if self.is_impatient { words("TIMEOUT 200") } else { Vec::new() };
        let mut search = self.query.map(|query| [commands::search(query), timeout].concat());
        let mut all = Vec::from_iter(self.writes.iter().map(|write| words(write)));
        if self.is_atomic {
            all.extend(compared_keys().map(|key| words(&format!("HGET {key} version"))).chain(search.take()));
        }
        if all.len() > 1 {
            all = [vec![words("MULTI")], all, vec![words("EXEC")]].concat();
        }
        all.extend(search);
        all
    }
}

fn check_atomicity(query: Query, answer: &Answer, reads: &[Value], losses: u64) -> Result<(), String> {
    let found = |key: &str| answer.rows.iter().find(|(other, _)| other == key).map(|(_, version)| *version);
    for (key, read) in compared_keys().zip(reads) {
        let version = read.text().parse().ok().filter(|version| query.filter.matches(*version));
        if found(&key) != version.map(|version| (query.form == Form::Documents).then_some(version)) {
            return Err(format!("in one MULTI, {key} is read as {read:?} and found as {:?}", found(&key)));
        }
    }
    match (0..KEYS).map(twins).find(|[one, other]| losses == 0 && found(one) != found(other)) {
        Some(keys) => Err(format!("in MULTI, {keys:?} differ")),
        None => Ok(()),
    }
}
