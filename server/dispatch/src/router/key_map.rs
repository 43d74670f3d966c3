//! Learns the key map and the mode from the partitions, and completes a change of mode that a request has met.

use super::Router;
use crate::batch::{Delivery, EncodedBatch, Failure, RoutedBatch};
use bytes::BytesMut;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use larder_base::ids::{ClientId, PartitionId};
use larder_base::map_epoch::{KeyOrder, PartitionMapEpoch};
use larder_engine::client::PortKind;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::internal::merge::MERGE_OR_SPLIT;
use larder_engine::internal::migration::{GET_MAP, needs_repair};
use larder_engine::internal::transaction::claims;
use larder_engine::internal::transaction::reads::string_of;
use larder_keyspace::key_map::{KeyMap, Ownership};
use larder_keyspace::{Keyspace, Scope};
use larder_protocol::Args;
use larder_replication::partition::Partition;
use std::sync::Arc;
use std::time::Duration;

/// Attempts per step; a step fails if another log entry comes in between.
const TRIES: usize = 20;

/// How long a background task waits for the key map of a partition.
pub(crate) const POLL_TIMEOUT: Duration = Duration::from_millis(750);

impl Router {
    /// Adopts the key map of a partition, if that is later. The first partition always has the latest.
    pub(crate) fn refresh_key_map(&self, from: PartitionId) -> BoxFuture<'_, Result<Arc<KeyMap>, Failure>> {
        Box::pin(async move {
            self.key_map_of(from, self.routes.key_map_version()).await?;
            Ok(self.routes.sharded_map())
        })
    }

    /// The key map of a partition, if that is later than the version `known`. This node adopts it if it is the latest.
    pub(crate) async fn key_map_of(&self, id: PartitionId, known: u64) -> Result<Option<Arc<KeyMap>>, Failure> {
        let step = self.keyless_step(id, &GET_MAP, &[&known.to_le_bytes()], ClientId::NONE);
        match self.deliver(&step, self.now()).await {
            Delivery::Applied(replies) if !replies.bytes.starts_with(b"-") => {
                let map = string_of(replies.get(0)).and_then(KeyMap::decode).map(Arc::new);
                Ok(map.inspect(|map| self.routes.observe_key_map(map)))
            }
            _ => Err(Failure::Down),
        }
    }

    /// The key map as of now. Asks no partition where keys cannot have migrated.
    pub async fn current_key_map(&self) -> Result<Arc<KeyMap>, Failure> {
        match self.routes.metadata().map(|metadata| metadata.state()) {
            Some(state) if state.plan.is_some() || state.nodes.len() > 1 => self.refresh_key_map(PartitionId(0)).await,
            _ => Ok(self.routes.sharded_map()),
        }
    }

    /// Asks all partitions for their maps, since the first may have lost its own. Returns whether all have answered.
    /// A node does this before it serves clients: a partition that has lost data accepts what an outdated map sends it.
    pub async fn survey_key_maps(&self) -> bool {
        let ask = |id| self.env.timeout(POLL_TIMEOUT, self.refresh_key_map(PartitionId(id)));
        join_all((0..self.routes.partitions().len() as u16).map(ask)).await.iter().all(|map| matches!(map, Some(Ok(_))))
    }

    /// After a partition has refused a batch as misrouted: whether the latest key map puts its keys elsewhere. If not,
    /// the partition has lost data and awaits its repair.
    pub async fn has_migrated(&self, partition: PartitionId, batch: &[u8]) -> bool {
        let is_elsewhere = |map| claims::is_misrouted(Some(&Ownership { partition, map }), batch);
        is_elsewhere(self.routes.sharded_map()) || self.refresh_key_map(partition).await.is_ok_and(is_elsewhere)
    }

    /// Whether a partition has lost the migration that took a batch's keys away, as far as this node knows. Its repair
    /// would drop what the batch writes.
    #[inline]
    pub(super) fn has_lost_migration(&self, partition: PartitionId, items: &Keyspace, batch: &EncodedBatch) -> bool {
        self.routes.key_map_version() > items.ownership().map_or(0, |own| own.map.version) && {
            let later = Ownership { partition, map: self.routes.sharded_map() };
            needs_repair(items, &later) && claims::is_misrouted(Some(&later), &batch.bytes)
        }
    }

    /// Whether a batch was encoded for another mode, so that its keys have moved.
    pub(crate) fn is_outdated(&self, partition: &Partition, scope: Scope) -> bool {
        match scope {
            Scope::Own => self.routes.is_switched() && !partition.is_first(),
            Scope::All => !self.routes.is_single_partition(),
            Scope::OwnOnly => self.routes.is_switched(),
            Scope::Nothing => false,
        }
    }

    /// Whether this node relies on one partition, although a split has been planned and may have begun.
    pub(super) fn may_have_missed_split(&self) -> bool {
        self.routes.is_single_partition() && !self.routes.is_switched() && self.has_pending_plan()
    }

    /// Whether keys are migrating, or may be without this node's knowledge.
    pub fn may_be_migrating(&self) -> bool {
        !self.routes.sharded_map().migrations.is_empty() || self.has_pending_plan()
    }

    fn has_pending_plan(&self) -> bool {
        let planned = self.routes.metadata().and_then(|metadata| Some(metadata.state().plan.as_ref()?.version));
        planned.is_some_and(|version| version > self.routes.sharded_map().plan_version)
    }

    /// Completes a change of mode that another task or node started and may have abandoned.
    pub(crate) fn complete_merge_or_split(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let _alone = self.mode_lock.write().await;
            let plan = self.node.key_plan();
            if plan.under_way || self.routes.partitions().iter().any(|partition| partition.extent().is_in_transit()) {
                self.reach_epoch(plan.map_epoch).await;
            }
        })
    }

    /// Brings the logs of all partitions to a partition map epoch that the metadata group has recorded. Completed steps
    /// are skipped, so any node may repeat this.
    pub(crate) async fn reach_epoch(&self, map_epoch: PartitionMapEpoch) -> bool {
        let Some((first, others)) = self.routes.partitions().initial().split_first() else { return false };
        let first = std::slice::from_ref(first);
        let before = map_epoch.before();
        let done = if map_epoch.is_single_partition() {
            self.order_split(first, others, before).await && self.order_merge(first, others, map_epoch).await
        } else {
            self.order_merge(first, others, before).await && self.order_split(first, others, map_epoch).await
        };
        if done {
            self.routes.observe_map_epoch(map_epoch, self.now().boot_ns);
            self.report_epoch_reached(map_epoch);
        }
        done
    }

    async fn order_merge(
        &self,
        first: &[Arc<Partition>],
        others: &[Arc<Partition>],
        map_epoch: PartitionMapEpoch,
    ) -> bool {
        self.order(others, map_epoch).await && self.order(first, map_epoch).await
    }

    async fn order_split(
        &self,
        first: &[Arc<Partition>],
        others: &[Arc<Partition>],
        map_epoch: PartitionMapEpoch,
    ) -> bool {
        map_epoch.is_first() || self.order(first, map_epoch).await && self.order(others, map_epoch).await
    }

    /// Reports completion to the metadata group without waiting, since the partitions have reached the partition map
    /// epoch either way.
    pub(crate) fn report_epoch_reached(&self, map_epoch: PartitionMapEpoch) {
        (self.env.spawn)(self.node.request_key_plan(KeyOrder::EpochReached(map_epoch)).map(drop).boxed());
    }

    /// Asks the leaders of `partitions` to bring them to a partition map epoch, each independently.
    async fn order(&self, partitions: &[Arc<Partition>], map_epoch: PartitionMapEpoch) -> bool {
        let digits = map_epoch.0.to_string();
        let options = CommandOptions { scope: Scope::Nothing, ..CommandOptions::default() };
        let mut bytes = BytesMut::new();
        encoded_batch::encode(
            &mut bytes,
            &MERGE_OR_SPLIT,
            options,
            Args::new(digits.as_bytes(), &[(0, 0), (0, digits.len() as u32)]),
        );
        let bytes = bytes.freeze();
        let mut left: Vec<RoutedBatch> = partitions
            .iter()
            .filter_map(|partition| {
                let batch = EncodedBatch::inspect(bytes.clone(), partition.seed()).ok()?;
                Some(RoutedBatch { partition: Arc::clone(partition), batch, port: PortKind::Client, whole: true })
            })
            .collect();
        for _ in 0..TRIES {
            let settled = self.deliver_all(&left, self.now()).await;
            let mut done = settled.into_iter().map(|settled| matches!(settled, Delivery::Applied(_)));
            left.retain(|_| !done.next().unwrap_or(false));
            if left.is_empty() {
                return true;
            }
        }
        false
    }
}
