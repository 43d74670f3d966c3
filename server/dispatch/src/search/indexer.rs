//! Works on the indexes of this node's replicas, in slices: in the background, and to prepare a step.

use super::pacer::Pacer;
use crate::batch::EncodedBatch;
use crate::replies::every_reply;
use crate::router::Router;
use larder_base::search_catalog::Catalog;
use larder_commands::search::step::{HEADER_AT, SEARCH_STEP, Step};
use larder_engine::CommandError;
use larder_engine::exec::cost::OFFLOAD_COST;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_replication::partition::maintenance::Admission;
use larder_replication::partition::{Partition, Role, SubBatchOutcome};
use larder_search::index::{self, Preparation, Progress};
use larder_search::results::{header_distance_max, header_needs_vectors};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// FT.INFO waits for this many slices of a partition's build, and then reports that it is under way.
const INFO_SLICES_MAX: u32 = 64;
/// During a migration, a step may look up the owner of each document, at this cost.
const OWNER_COST: u64 = 100;
const EVICTION_PAUSE: Duration = Duration::from_millis(1);

pub(crate) struct Indexer {
    pub(super) router: Arc<Router>,
    pub(super) pacer: Pacer,
}

/// Must be kept until the step has run.
#[derive(Default)]
pub(super) struct Prepared {
    preparation: Option<Preparation>,
    /// Whether the step may run on a thread that serves connections.
    pub is_cheap: bool,
}

impl EncodedBatch {
    #[inline]
    pub(crate) fn is_search_step(&self) -> bool {
        self.bytes.starts_with(&SEARCH_STEP.id.to_le_bytes())
    }
}

impl Indexer {
    /// Gives each replica one slice. Returns whether more is left to do.
    pub(super) async fn run_pass(&self, catalog: &Catalog) -> bool {
        let Router { routes, node, memory, env, .. } = &*self.router;
        let (mut full, mut paused) = (Vec::from_iter(catalog.iter().map(|record| record.database)), Vec::new());
        full.dedup();
        full.retain(|database| {
            let admission = memory.admit_index(*database);
            paused.extend((admission == Admission::Refused).then_some(*database));
            admission != Admission::Admitted
        });
        let (is_evicting, mut has_more) = (full.len() > paused.len(), false);
        *node.clients().paused_indexing.write() = paused;
        for partition in routes.partitions().iter().filter(|partition| !partition.is_absent()) {
            let slice = async {
                // With an older catalog, it would drop an index that a search has begun meanwhile.
                let mut state = partition.enter()?;
                Some(index::maintain(&mut state.keyspace, &node.search_catalog(), &full))
            };
            has_more |= self.pacer.run(env, slice).await == Some(true);
        }
        if is_evicting && !has_more {
            (env.sleep)(EVICTION_PAUSE).await;
        }
        has_more || is_evicting
    }

    /// [`index::align_words`] for all replicas. It follows a pass that has left nothing to do, so that words take no
    /// memory or time from the other fields.
    pub(super) async fn align_words(&self, catalog: &Catalog) -> BTreeSet<u64> {
        let Router { routes, node, env, .. } = &*self.router;
        let (paused, mut unrecorded) = (node.clients().paused_indexing.read().clone(), BTreeSet::new());
        for partition in routes.partitions().iter().filter(|partition| !catalog.is_empty() && !partition.is_absent()) {
            let slice = async { Some(index::align_words(&mut partition.enter()?.keyspace, catalog, &paused)) };
            unrecorded.extend(self.pacer.run(env, slice).await.unwrap_or_default());
        }
        unrecorded
    }

    /// Does what a step would otherwise do under one hold of the lock.
    pub(super) async fn prepare(
        &self,
        partition: &Partition,
        step: &Step<'_>,
        header: &[u8],
    ) -> Result<Prepared, CommandError> {
        let (env, mut prepared, mut built_slices) = (&self.router.env, Prepared::default(), 0);
        loop {
            step.left_ns(env)?;
            let slice = self.prepare_slice(partition, step, header, &mut prepared);
            match (self.pacer.run(env, slice).await, &mut prepared.preparation) {
                (Progress::Scanning, Some(preparation)) => {
                    while !self.pacer.run(env, async { preparation.scan() }).await {
                        step.left_ns(env)?;
                    }
                }
                (Progress::Building, _) if step.request.query().is_none() && built_slices == INFO_SLICES_MAX => break,
                (Progress::Building, _) => built_slices += 1,
                (Progress::Ready, _) => break,
                _ => {}
            }
        }
        Ok(prepared)
    }

    async fn prepare_slice(
        &self,
        partition: &Partition,
        Step { record, request, .. }: &Step<'_>,
        header: &[u8],
        prepared: &mut Prepared,
    ) -> Progress {
        let admission = self.router.memory.admit_index(record.database);
        let is_locked = 'locked: {
            let Some(mut state) = partition.enter() else { break 'locked true };
            if !matches!(state.role, Role::Solo | Role::Leader) {
                return Progress::Ready;
            }
            let is_built = || index::is_built(&state.keyspace, record, request.query().map(|query| &**query));
            match admission {
                Admission::Refused if !is_built() => {
                    // The step will see this, and answer accordingly.
                    let mut paused = self.router.node.clients().paused_indexing.write();
                    paused.retain(|database| *database != record.database);
                    paused.push(record.database);
                    return Progress::Ready;
                }
                Admission::Wait if !is_built() => break 'locked false,
                _ => {}
            }
            let preparation = prepared.preparation.get_or_insert_with(|| {
                let query = request.query().filter(|_| header_needs_vectors(header) || !is_built());
                Preparation::new(Arc::clone(record), query.cloned(), header_distance_max(header))
            });
            let now = self.router.env.unix_ms().max(state.clock);
            let progress = preparation.step(&mut state.keyspace, now);
            let is_migrating = state.keyspace.ownership().is_some_and(|own| !own.map.migrations.is_empty());
            let filtered = if is_migrating { state.keyspace.len_of(record.database) as u64 } else { 0 };
            prepared.is_cheap = progress == Progress::Ready
                && request.cost(&state.keyspace, header).saturating_add(filtered * OWNER_COST) <= OFFLOAD_COST;
            return progress;
        };
        if !is_locked {
            (self.router.env.sleep)(EVICTION_PAUSE).await;
            return Progress::Building;
        }
        // The step reports a busy script.
        Box::pin(self.router.turn(partition)).await.map_or(Progress::Ready, |_| Progress::Indexing)
    }

    /// Prepares and runs a step that another node has sent.
    pub(crate) async fn serve(&self, partition: &Arc<Partition>, batch: &EncodedBatch) -> SubBatchOutcome {
        let (router, mut reader, mut prepared) = (&self.router, BatchReader::new(&batch.bytes), Prepared::default());
        // The step reports what cannot be decoded.
        if let Ok(Some(command)) = reader.next_command()
            && let Ok(Some(step)) = Step::decode(&*router.node, command.args)
        {
            prepared = match self.prepare(partition, &step, &command.args[HEADER_AT]).await {
                Ok(prepared) => prepared,
                Err(error) => return SubBatchOutcome::Applied(every_reply(batch.count, &format!("-{error}\r\n"))),
            };
        }
        let batch = EncodedBatch { needs_estimate: !prepared.is_cheap, ..batch.clone() };
        self.pacer.run(&router.env, async { router.run_in_turn(partition, &batch, None, router.now()).await }).await
    }
}
