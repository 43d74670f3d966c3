//! The part of command execution that all connections of a node share. It knows no socket.
//!
//! ```text
//! Dispatcher     serves what other nodes forward, and holds the types below
//! CacheSteps     CACHE commands             Waits        blocking commands   Searches   FT commands
//! Coordinator    follows keys that have moved, and runs distributed transactions
//! KeyPlacement   mode, layout, migrations   Watches      WATCH            Snapshots   backups, checkpoint barrier
//! Resolver       the commit protocol        Changes      the change feed of mirrors
//! Router         runs a sub-batch here or forwards it, and retries
//! Outcomes       lost replies               Liveness     probes
//! ```
//!
//! Each type uses only those in the rows below it. A *sub-batch* is the commands of one connection's batch for one
//! partition; it is applied atomically.

pub mod arguments;
pub mod batch;
pub mod cache;
mod changes;
pub mod clock;
mod commit;
pub mod coordinator;
mod fragment_replies;
pub mod fragments;
mod leader_position;
mod liveness;
pub mod local_check;
mod memory_gate;
mod outcomes;
pub mod placement;
pub mod rejection;
pub mod replies;
mod router;
pub mod sampling;
pub mod scan_step;
mod search;
mod serve;
mod snapshots;
pub mod waits;
pub mod watched_keys;
pub mod watches;

pub use larder_engine::spec::key_positions::key_positions;
pub use larder_engine::spec::lookup::{CommandEntry, Lookup, Unknown};
pub use memory_gate::{Durability, MemoryGate, Unlimited};
pub use rejection::Rejection;

use cache::CacheSteps;
use changes::Changes;
use clock::ClockReading;
use commit::Resolver;
use coordinator::Coordinator;
use futures::future::BoxFuture;
use larder_base::env::Env;
use larder_base::ids::PartitionId;
use larder_cluster::routing::routes::Routes;
use larder_engine::node::{NodePort, connect_scripts};
use larder_replication::partition::Partition;
use larder_telemetry::Stats;
use placement::KeyPlacement;
use router::Router;
use search::Searches;
use snapshots::Snapshots;
use std::sync::Arc;
use waits::Waits;
use watches::Watches;

/// The part of dispatch that all connections of a node share.
pub struct Dispatcher {
    pub routes: Arc<Routes>,
    pub node: Arc<dyn NodePort>,
    pub memory: Arc<dyn MemoryGate>,
    pub stats: Arc<Stats>,
    pub env: Env,
    pub router: Arc<Router>,
    pub coordinator: Arc<Coordinator>,
    pub placement: Arc<KeyPlacement>,
    pub watches: Arc<Watches>,
    pub waits: Arc<Waits>,
    pub cache: Arc<CacheSteps>,
    pub snapshots: Snapshots,
    pub changes: Changes,
    pub searches: Arc<Searches>,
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
        connect_scripts(&node, &stats);
        routes.partitions().connect(Arc::clone(&stats), Arc::clone(scripts));
        let router = Arc::new(Router::new(env, routes.clone(), node.clone(), memory.clone(), stats.clone()));
        let (resolver, watches) = (Arc::new(Resolver::new(&router)), Arc::new(Watches::new(&router)));
        let placement = Arc::new(KeyPlacement::new(&router, &resolver));
        let coordinator = Arc::new(Coordinator::new(&router, &resolver, &placement, &watches));
        let waits = Arc::new(Waits::new(&router, &coordinator));
        let cache = CacheSteps {
            router: router.clone(),
            coordinator: coordinator.clone(),
            placement: placement.clone(),
            waits: waits.clone(),
        }
        .into();
        let snapshots = Snapshots { router: router.clone(), resolver };
        Arc::new(Self {
            changes: Changes { router: router.clone() },
            searches: Arc::new(Searches::new(&router, &coordinator, &placement)),
            routes,
            node,
            memory,
            stats,
            env,
            router,
            coordinator,
            placement,
            watches,
            waits,
            cache,
            snapshots,
        })
    }

    /// The background task that resolves abandoned transactions, until the node shuts down.
    pub fn recover_transactions(&self) -> BoxFuture<'static, ()> {
        Box::pin(Resolver::recover_transactions(Arc::downgrade(&self.snapshots.resolver)))
    }

    #[inline]
    pub fn now(&self) -> ClockReading {
        ClockReading::read(&self.env)
    }

    #[inline]
    pub fn partition(&self, id: PartitionId) -> &Arc<Partition> {
        self.routes.partitions().by_id(id)
    }
}
