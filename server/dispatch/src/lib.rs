//! The part of command execution that all connections of a node share: it finds commands, knows where partitions are
//! led, runs encoded batches here or forwards them, and serves those that other nodes forward.
//!
//! ```text
//! client executor --------encoded batch--> route: run here -> partition, or an entry of its Raft group
//!                                                 forward  -> the leader's node, which serves it here
//! ```
//!
//! A *sub-batch* is the commands of one connection's batch for one partition; it is applied atomically.

pub mod arguments;
pub mod busy;
pub mod cache;
pub mod commit;
pub mod coordinator;
pub mod fragment_replies;
pub mod fragments;
pub mod leader_position;
pub mod liveness;
pub mod memory_gate;
pub mod outcomes;
pub mod placement;
pub mod rejection;
pub mod router;
pub mod sampling;
pub mod scan_step;
pub mod serve;
pub mod snapshots;
pub mod waits;
pub mod watches;

pub use larder_engine::spec::key_positions::key_positions;
pub use larder_engine::spec::lookup::{CommandEntry, Lookup, Unknown};
pub use memory_gate::{Durability, MemoryGate, Unlimited};
pub use rejection::Rejection;

use larder_base::clock::{self, Tick, UnixMs};
use larder_base::env::Env;
use larder_base::random;
use larder_cluster::routing::routes::Routes;
use larder_engine::exec::cost;
use larder_engine::node::NodePort;
use larder_protocol::ReplyBuffer;
use larder_telemetry::Stats;
use outcomes::fencing;
use serve::RemoteWatches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::oneshot;
use waits::RemoteWaits;

/// The part of dispatch that all connections of a node share.
pub struct Dispatcher {
    pub routes: Arc<Routes>,
    pub node: Arc<dyn NodePort>,
    pub memory: Arc<dyn MemoryGate>,
    pub stats: Arc<Stats>,
    remote_watches: RemoteWatches,
    remote_waits: RemoteWaits,
    /// Held for reading by a command on all partitions, and for writing while their keys are merged or split again.
    pub merge_lock: tokio::sync::RwLock<()>,
    /// Boot time until which keys are not merged just to store keyspace notifications.
    notifications_suspended_until_ns: AtomicU64,
    /// Whether the learner has had the time to find the rules that merged keys need once they are spread.
    has_learned: AtomicBool,
    /// Whether the migration that this node is in charge of has stalled for lack of memory.
    migration_lacks_memory: AtomicBool,
    /// Whether a partition is saturated, so that even merged keys may need affinity rules soon.
    is_saturated: AtomicBool,
    /// Number of the next wait at another node.
    waits: AtomicU64,
    seeds: AtomicU64,
    /// The next request id.
    tracked_requests: AtomicU64,
    /// Has a further reference for each request whose outcome is being recovered.
    recoveries: Arc<()>,
    fencing: fencing::Fencing,
    coordinator: coordinator::Coordinator,
    this: std::sync::Weak<Self>,
    pub env: Env,
}

impl Dispatcher {
    pub fn new(
        routes: Arc<Routes>,
        node: Arc<dyn NodePort>,
        memory: Arc<dyn MemoryGate>,
        stats: Arc<Stats>,
    ) -> Arc<Self> {
        Self::within(Env::default(), routes, node, memory, stats)
    }

    /// Like `new`, with the given env (clocks, timers, RNG).
    pub fn within(
        env: Env,
        routes: Arc<Routes>,
        node: Arc<dyn NodePort>,
        memory: Arc<dyn MemoryGate>,
        stats: Arc<Stats>,
    ) -> Arc<Self> {
        let scripts = &node.clients().scripts;
        scripts.connect(&node, &stats);
        routes.partitions().connect(Arc::clone(&stats), Arc::clone(scripts));
        // Greater than any request id that this node used before its restart, unless its clock was set back.
        let request_ids_from = clock::ms_of((env.tick)()) << 20;
        let seed = (env.random)();
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            coordinator: coordinator::Coordinator::new(env, seed, routes.partitions()),
            fencing: fencing::Fencing::new(request_ids_from, routes.partitions().capacity()),
            routes,
            node,
            memory,
            stats,
            remote_watches: RemoteWatches::default(),
            remote_waits: RemoteWaits::default(),
            merge_lock: tokio::sync::RwLock::default(),
            notifications_suspended_until_ns: AtomicU64::new(0),
            has_learned: AtomicBool::new(false),
            migration_lacks_memory: false.into(),
            is_saturated: false.into(),
            waits: AtomicU64::new(0),
            seeds: AtomicU64::new(seed),
            tracked_requests: AtomicU64::new(request_ids_from),
            recoveries: Arc::default(),
            env,
        })
    }

    pub fn node(&self) -> &Arc<dyn NodePort> {
        &self.node
    }

    pub fn stats(&self) -> &Arc<Stats> {
        &self.stats
    }

    /// Calls `write`, which appends about `bytes` bytes of replies: on another thread if that takes long.
    pub async fn write_off_core<T: Send + 'static>(
        &self,
        bytes: usize,
        out: &mut ReplyBuffer,
        write: impl FnOnce(&mut ReplyBuffer) -> T + Send + 'static,
    ) -> T {
        let Some(partition) = self.routes.partitions().first().filter(|_| bytes > cost::REPLY_BYTES_MAX) else {
            return write(out);
        };
        let (done, written) = oneshot::channel();
        let mut taken = std::mem::take(out);
        partition.offload(move || {
            let result = write(&mut taken);
            let _ = done.send((taken, result));
        });
        match written.await {
            Ok((taken, result)) => {
                *out = taken;
                result
            }
            // The other thread only drops the sender when the process ends.
            Err(_) => std::future::pending().await,
        }
    }

    /// A number for a wait or a watch at another node, which no connection has as its id.
    pub fn next_session(&self) -> u64 {
        1 << 62 | self.waits.fetch_add(1, Ordering::Relaxed)
    }

    /// A seed for a sequence of random numbers, different for every caller.
    pub fn next_seed(&self) -> u64 {
        random::finalize(self.seeds.fetch_add(random::GAMMA, Ordering::Relaxed))
    }
}

/// The clocks as read for one batch, after all of its bytes had arrived.
#[derive(Debug, Clone, Copy)]
pub struct ClockReading {
    /// Wall clock, for the deadlines of items.
    pub wall: UnixMs,
    /// For recency. Each command advances it by a lower bound of its running time, so that the commands of a batch have
    /// different times.
    pub tick: Tick,
    /// Boot time, for leases and durations.
    pub boot_ns: u64,
}

impl Dispatcher {
    /// Reads the clocks.
    pub fn now(&self) -> ClockReading {
        let boot_ns = (self.env.boot_ns)();
        let tick = (self.env.tick_at)(boot_ns);
        ClockReading { wall: clock::ms_of(tick), tick, boot_ns }
    }
}

impl ClockReading {
    /// The wall clock, for deadlines. [`ClockReading::pass`] does not advance it, so nothing expires early in a long
    /// batch.
    pub fn wall(&self) -> UnixMs {
        self.wall
    }

    pub fn boot_ms(&self) -> u64 {
        self.boot_ns / 1_000_000
    }

    /// Advances the recency clock after a command with this many arguments.
    pub fn pass(&mut self, arguments: usize) {
        self.tick += arguments as u64;
    }
}
