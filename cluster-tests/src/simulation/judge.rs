//! The judge: receives events, inspects the nodes every few milliseconds, and stops a run at the first invariant
//! violation.

use super::caches::CacheHit;
use super::client::Command;
use super::groups::{GroupInput, GroupOutput};
use super::invariants::{self, Invariant};
use super::network::Network;
use super::node::Node;
use super::run::Leaders;
use super::runtime::current;
use super::statistics::Counters;
use crate::linearizability::{History, PairInput, PairOutput, QueueInput, QueueOutput};
use crate::serializability::Transaction;
use bytes::Bytes;
use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_metadata::{MetadataCommand, MetadataResponse, MetadataState};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Something that happened.
pub enum Event<'a> {
    /// A replica sent a message to another one of its group.
    GroupMessage {
        /// The message as it was sent.
        body: &'a Bytes,
    },
    /// The metadata group decided on a command.
    Decided {
        command: &'a MetadataCommand,
        response: &'a MetadataResponse,
        /// The state after the command.
        state: &'a Arc<MetadataState>,
    },
    /// A client learnt the outcome of a command.
    Answered(&'a Command),
    /// A client got an error.
    ErrorReply {
        /// The name of the command.
        command: &'a [u8],
        error: &'a str,
    },
    /// A node stops with the metadata group's permission.
    StopsWithPermit(NodeNo),
    /// A process has ended. For each replica that ran in it: partition, generation and id, and whether its state is
    /// whole on disk.
    Ended(&'a [((PartitionId, u32, ReplicaId), bool)]),
    /// A node's disk no longer has the whole state of any of its replicas.
    StateLost(NodeNo),
    /// A node has started and joined.
    Back(NodeNo),
    /// A fault of a machine or of the network begins or ends.
    Fault(&'a str),
}

/// The state that invariants see at every inspection.
pub struct Scene<'a> {
    /// The nodes that run.
    pub nodes: &'a [Arc<Node>],
    pub network: &'a Network,
}

/// The histories and final state of a run.
pub struct Evidence<'a> {
    /// Every command that a client sent, the last reads included.
    pub commands: &'a [Command],
    /// The transactions on pairs of keys.
    pub pairs: &'a History<PairInput, PairOutput>,
    /// The transactions on lists.
    pub transactions: &'a [Transaction],
    /// The commands on queues.
    pub queues: &'a History<QueueInput, QueueOutput>,
    /// The commands on groups of keys.
    pub groups: &'a History<GroupInput, GroupOutput>,
    /// The hits in client-side caches.
    pub uses: &'a [CacheHit],
    /// What was wrong with how waiting clients were served at the end.
    pub line: Option<&'a str>,
    /// The latest metadata state.
    pub metadata: &'a MetadataState,
    /// The nodes that run.
    pub nodes: &'a [Arc<Node>],
    /// Why the cluster did not settle, if it did not.
    pub unsettled: Option<&'a str>,
    /// By how much the clocks of two nodes may have differed.
    pub skew_ms: u64,
    /// Whether memory was limited, so that items may have been evicted.
    pub evicts: bool,
    /// Whether nodes wrote a WAL, so that no crash excuses a lost write.
    pub has_wal: bool,
    /// Whether the run has lasted until the decisions of dead coordinators are removed.
    pub has_awaited_decisions: bool,
    pub counters: &'a Counters,
    /// The connection that read every key at the end.
    pub last_connection: u64,
    /// Partitions whose leader did not change during those reads; none if keys have begun to migrate since.
    pub stable: &'a Leaders,
}

/// An invariant violation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub invariant: &'static str,
    pub reason: String,
    /// In virtual nanoseconds.
    pub at_ns: u64,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} at {:.3} s: {}", self.invariant, self.at_ns as f64 / 1e9, self.reason)
    }
}

pub struct Judge {
    invariants: Mutex<Vec<Box<dyn Invariant>>>,
    violation: Mutex<Option<Violation>>,
    broken: AtomicBool,
    trace: Option<Mutex<Vec<String>>>,
}

impl Judge {
    /// A judge of all invariants; with `trace`, it records what happens.
    pub fn new(trace: bool) -> Arc<Self> {
        Arc::new(Self {
            invariants: Mutex::new(invariants::all()),
            violation: Mutex::default(),
            broken: AtomicBool::new(false),
            trace: trace.then(Mutex::default),
        })
    }

    /// Whether an invariant was violated.
    pub fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Relaxed)
    }

    pub fn violation(&self) -> Option<Violation> {
        self.violation.lock().clone()
    }

    pub fn take_trace(&self) -> Vec<String> {
        self.trace.as_ref().map(|trace| std::mem::take(&mut *trace.lock())).unwrap_or_default()
    }

    /// Writes a line into the trace.
    pub fn note(&self, line: impl FnOnce() -> String) {
        if let Some(trace) = &self.trace {
            let at = current().now_ns() as f64 / 1e9;
            trace.lock().push(format!("{at:>10.6} {}", line()));
        }
    }

    pub fn on_event(&self, event: &Event<'_>) {
        match event {
            Event::Fault(what) => self.note(|| format!("FAULT {what}")),
            Event::Decided { command, response, .. } => self.note(|| format!("metadata {command:?} -> {response:?}")),
            Event::Answered(command) => self.note(|| format!("client {command}")),
            Event::ErrorReply { command, error } => self.note(|| format!("{} -> {error}", command.escape_ascii())),
            Event::StopsWithPermit(no) => self.note(|| format!("node {no} stops with leave")),
            Event::Back(no) => self.note(|| format!("node {no} is back")),
            Event::Ended(replicas) => self.note(|| format!("ended, and whole on disk: {replicas:?}")),
            Event::StateLost(no) => self.note(|| format!("node {no} has lost its state")),
            Event::GroupMessage { .. } => {}
        }
        self.each(|invariant| invariant.on_event(event));
    }

    pub fn inspect(&self, scene: &Scene<'_>) {
        self.each(|invariant| invariant.inspect(scene));
    }

    pub fn finish(&self, evidence: &Evidence<'_>) {
        self.each(|invariant| invariant.finish(evidence));
    }

    fn each(&self, mut ask: impl FnMut(&mut dyn Invariant) -> Result<(), String>) {
        if self.is_broken() {
            return;
        }
        for invariant in self.invariants.lock().iter_mut() {
            if let Err(reason) = ask(&mut **invariant) {
                return self.report(invariant.name(), reason);
            }
        }
    }

    /// Records a violation, unless there was an earlier one.
    pub fn report(&self, invariant: &'static str, reason: String) {
        if !self.broken.swap(true, Ordering::Relaxed) {
            let violation = Violation { invariant, reason, at_ns: current().now_ns() };
            self.note(|| format!("VIOLATION {violation}"));
            *self.violation.lock() = Some(violation);
        }
    }
}
