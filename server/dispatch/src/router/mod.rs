//! Delivers sub-batches to the replicas that can run them, here or at another node.

pub(crate) mod admission;
pub(crate) mod batch_run;
mod delivery;
pub(crate) mod follower_reads;
pub(crate) mod key_map;
pub(crate) mod keys_scan;
pub(crate) mod local;
pub(crate) mod planted;
pub(crate) mod retry;
pub(crate) mod steps;

use crate::batch::Failure;
use crate::clock::ClockReading;
use crate::fragment_replies::{PartitionReply, merge};
use crate::fragments::{Fragment, FragmentResult};
use crate::liveness::Liveness;
use crate::memory_gate::MemoryGate;
use crate::outcomes::Outcomes;
use crate::rejection::Rejection;
use larder_base::env::Env;
use larder_base::ids::PartitionId;
use larder_base::per_core::{self, Counter};
use larder_base::random;
use larder_cluster::routing::routes::Routes;
use larder_engine::Fanout;
use larder_engine::exec::cost;
use larder_engine::node::NodePort;
use larder_engine::spec::blocking::WaitFor;
use larder_protocol::{ReplyBuffer, Slot};
use larder_replication::partition::Partition;
use larder_telemetry::Stats;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Knows where partitions are led. It never moves a command to another partition: that is up to the coordinator.
pub struct Router {
    pub(crate) routes: Arc<Routes>,
    pub(crate) node: Arc<dyn NodePort>,
    pub(crate) memory: Arc<dyn MemoryGate>,
    pub(crate) stats: Arc<Stats>,
    pub(crate) env: Env,
    pub(crate) outcomes: Outcomes,
    pub(crate) liveness: Liveness,
    /// Held for reading by a command on all partitions, and for writing while the mode changes.
    pub mode_lock: tokio::sync::RwLock<()>,
    seed: u64,
    seeds: Counter,
}

impl Router {
    pub(crate) fn new(
        env: Env,
        routes: Arc<Routes>,
        node: Arc<dyn NodePort>,
        memory: Arc<dyn MemoryGate>,
        stats: Arc<Stats>,
    ) -> Self {
        let (outcomes, seed) = (Outcomes::new(env, Arc::clone(&routes)), (env.random)());
        let liveness = Liveness::new(env, Arc::clone(&routes), seed);
        Self {
            routes,
            node,
            memory,
            stats,
            env,
            outcomes,
            liveness,
            mode_lock: Default::default(),
            seed,
            seeds: Counter::default(),
        }
    }

    #[inline]
    pub(crate) fn now(&self) -> ClockReading {
        ClockReading::read(&self.env)
    }

    #[inline]
    pub fn partition(&self, id: PartitionId) -> &Arc<Partition> {
        self.routes.partitions().by_id(id)
    }

    /// The partition that holds the keys of `partition` now.
    pub fn home<'a>(&'a self, partition: &'a Arc<Partition>) -> &'a Arc<Partition> {
        if self.routes.is_switched() { &self.routes.partitions()[0] } else { partition }
    }

    /// The error reply for a command on `slot`.
    pub fn rejection(&self, failure: Failure, slot: Slot) -> Rejection {
        match failure {
            Failure::Down if self.routes.partition_of_slot(slot).is_loading() => Rejection::Loading,
            Failure::Down => Rejection::Down,
            Failure::KeysMoved => Rejection::KeysMoved,
            Failure::KeysSpread => Rejection::CrossSlot,
            Failure::OutOfMemory => self.out_of_memory(),
            Failure::DiskFull => Rejection::DiskFull,
            Failure::TooFewReplicas => Rejection::TooFewReplicas,
            Failure::Locked => Rejection::Locked,
            Failure::TooLarge => Rejection::TooLarge,
            Failure::ReplyTooLong => Rejection::ReplyTooLong,
            Failure::Uncertain => Rejection::Uncertain,
        }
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

    /// A seed for a sequence of random numbers, different for every caller.
    #[inline]
    pub fn next_seed(&self) -> u64 {
        random::finalize(self.seed.wrapping_add(self.seeds.add(random::GAMMA)) ^ (per_core::core() as u64) << 48)
    }

    /// Boot time at which a wait that begins now is over; `None` if it has no end.
    pub fn deadline_ns(&self, wait: WaitFor) -> Option<u64> {
        match wait {
            WaitFor::Ms(ms) => Some(self.now().boot_ns.saturating_add(ms.saturating_mul(1_000_000))),
            WaitFor::Ever | WaitFor::Nothing => None,
        }
    }

    /// Whether lost partitions restart empty (`on-partition-loss miss`).
    pub fn tolerates_loss(&self) -> bool {
        self.routes.metadata().is_some_and(|metadata| metadata.state().tolerates_loss())
    }

    /// Combines the replies to the fragments.
    ///
    /// If some fragments failed, a read is answered with the first failure, and so is a write that certainly did
    /// nothing anywhere. A write that may have been applied in part must not look as if it had not been: its error
    /// names the partitions in doubt.
    pub async fn merge(
        &self,
        fanout: Fanout,
        writes: bool,
        fragments: Vec<Fragment>,
        results: Vec<FragmentResult>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let failed: Vec<(usize, Failure)> =
            results.iter().enumerate().filter_map(|(at, result)| Some((at, *result.as_ref().err()?))).collect();
        if let Some((at, failure)) = failed.first() {
            let certain = failed.iter().all(|(_, failure)| *failure != Failure::Uncertain);
            if !writes || (certain && failed.len() == results.len()) {
                return Err(self.rejection(*failure, fragments[*at].slot));
            }
            return Err(Rejection::UncertainIn(failed.iter().map(|(at, _)| fragments[*at].partition.0).collect()));
        }
        let replies = results.into_iter().flatten();
        let parts: Vec<PartitionReply> = fragments
            .into_iter()
            .zip(replies)
            .map(|(fragment, reply)| PartitionReply { keys: fragment.keys, reply })
            .collect();
        let bytes = parts.iter().map(|part| part.reply.len()).sum();
        self.write_off_core(bytes, out, move |out| merge(fanout, &parts, out)).await
    }
}
