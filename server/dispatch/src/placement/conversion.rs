//! Ends the switch of decision 0027 once an upgrade is finished (decision 0072).
//!
//! ```text
//! plan one partition --> consolidate the regions of the first partition --> switch back, with empty regions
//! ```

use super::KeyPlacement;
use crate::batch::Delivery;
use crate::commit::AbortReason;
use larder_base::ids::{ClientId, PartitionId};
use larder_engine::internal::merge::CONSOLIDATE;
use larder_keyspace::consolidation;
use larder_keyspace::key_map::{KeyMap, Ownership};
use larder_metadata::{LayoutPlan, MetadataState};
use std::sync::Arc;
use std::time::Duration;

/// A step moves about this many items, or this much memory, under the partition's lock.
const STEP_ITEMS: usize = 512;
const STEP_BYTES: usize = 512 * 1024;
const PAUSE_MAX: Duration = Duration::from_millis(50);

impl KeyPlacement {
    /// The version of the first partition's key map, and the map after the next step, if one is left.
    async fn next_consolidation_step(&self) -> Option<(u64, KeyMap)> {
        let keyspace = &self.router.partition(PartitionId(0)).locked().await.keyspace;
        let version = keyspace.transactions().ownership().map_or(0, |own| own.map.version);
        Some((version, consolidation::next_step(keyspace, STEP_ITEMS, STEP_BYTES)?))
    }

    /// Takes the next step towards a plan of one partition, and returns whether there was one.
    pub(super) async fn consolidate(&self, state: &MetadataState, plan: &LayoutPlan) -> Result<bool, AbortReason> {
        let Some((before, mut next)) = self.next_consolidation_step().await else { return Ok(false) };
        next.version = self.router.now().tick.max(before.max(self.router.routes.key_map_version()) + 1);
        next.plan_version = plan.version;
        // The other partitions inherit the map with their regions.
        next.changed_at.extend((0..state.initial_partitions()).map(|id| (PartitionId(id), next.version)));
        let next = Ownership { partition: PartitionId(0), map: Arc::new(next) };
        let words = [&before.to_le_bytes()[..], &next.encode()];
        let step = self.router.keyless_step(next.partition, &CONSOLIDATE, &words, ClientId::NONE);
        let begun = self.router.now();
        match self.router.deliver(&step, begun).await {
            Delivery::Applied(replies) if replies.bytes.starts_with(b"+") => {
                self.router.routes.observe_key_map(&next.map);
                // All keys wait for a step, so clients get the partition for as long again.
                let took = Duration::from_nanos(self.router.now().boot_ns.saturating_sub(begun.boot_ns));
                (self.router.env.sleep)(took.min(PAUSE_MAX)).await;
                Ok(true)
            }
            _ => Err(AbortReason::Aborted),
        }
    }

    /// Takes the planner's next step in a cluster that is still switched.
    pub(super) async fn leave_switch(&self, state: &MetadataState) {
        if !state.may_leave_switch() {
            return self.propose_layout(state, true).await;
        }
        // After a loss, the first partition may be behind the plan again.
        let is_ready = state.tolerates_loss() || self.next_consolidation_step().await.is_none();
        if is_ready && self.reaches_all_hosts(state) && self.merge_or_split_keys(false).await.is_ok() {
            tracing::info!("the partitions have been converted, and keys move only by migration from now on");
            self.request_checkpoint();
        }
    }
}
