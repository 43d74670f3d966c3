//! The switch between sharded mode and single-partition mode (decision 0027), until the upgrade to feature level 6 is
//! finished.

use super::KeyPlacement;
use futures::future::BoxFuture;
use larder_base::ids::PartitionId;
use larder_base::map_epoch::{KeyOrder, KeyPlan};
use larder_cluster::placement::layout::needs_only_one_partition;
use larder_config::setting;
use larder_engine::node::MergeError;
use larder_metadata::{MetadataState, Refused};
use larder_replication::partition::{MergeOutcome, Partition, Role};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long a change of mode waits for all partitions to be co-located.
pub(super) const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const PLACEMENT_PAUSE: Duration = Duration::from_millis(10);
const DEFERRED_PAUSE: Duration = Duration::from_millis(100);
/// Minimum time between two changes of mode with replicated partitions. Replicas that could not follow are replaced
/// meanwhile; if keys moved again sooner, a partition could lose the majority of its replicas.
const REST_NS: u64 = 1_000_000_000;

/// Poll interval while partitions are being co-located.
const COLOCATION_PERIOD: Duration = Duration::from_millis(500);

/// A change of mode that is still under way after this long counts as abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(1);

pub(super) enum Progress {
    Done,
    /// The partitions are not co-located yet, or the keys have just moved.
    NotYet(MergeError),
    Failed(MergeError),
}

impl Progress {
    fn unanswered() -> Self {
        Self::Failed(MergeError { refused: false, reason: "too few nodes answer".to_owned() })
    }
}

impl KeyPlacement {
    /// Changes to single-partition mode for a command, unless an operator has ruled that out. Returns whether the
    /// cluster is in that mode now.
    pub async fn merge_keys(&self) -> bool {
        if let Some(state) = self.state_without_switch() {
            let has_arrived = || {
                self.router.routes.is_single_partition()
                    && self.state_without_switch().is_some_and(|state| state.is_single_partition())
            };
            return has_arrived() || self.wants_one_partition(&state) && self.wait_briefly(has_arrived).await;
        }
        (self.router.routes.is_single_partition() || !self.keys_stay_spread())
            && self.merge_or_split_keys(true).await.is_ok()
    }

    /// Whether single-partition mode holds, or is to come.
    pub fn expects_one_partition(&self) -> bool {
        self.prefers_merge() || self.state_without_switch().is_some_and(|state| self.wants_one_partition(&state))
    }

    /// [`KeyPlacement::merge_keys`] for a command that can also run as a distributed transaction. If replicas are still
    /// being copied, or the keys have just moved, it returns false at once, and a task changes the mode later.
    pub async fn merge_keys_without_waiting(self: &Arc<Self>) -> bool {
        if self.state_without_switch().is_some() {
            return self.router.routes.is_single_partition();
        }
        if self.router.routes.is_single_partition() {
            return self.merge_keys().await;
        }
        if self.is_merge_deferred.load(Ordering::Relaxed) {
            return false;
        }
        let progress = self.try_merge_or_split(true).await;
        if matches!(progress, Progress::NotYet(_)) && !self.is_merge_deferred.swap(true, Ordering::Relaxed) {
            let this = Arc::clone(self);
            (self.router.env.spawn)(Box::pin(async move {
                let give_up_ns = this.router.now().boot_ns + PLACEMENT_TIMEOUT.as_nanos() as u64;
                while this.router.now().boot_ns < give_up_ns {
                    (this.router.env.sleep)(DEFERRED_PAUSE).await;
                    if !this.prefers_merge() || !matches!(this.try_merge_or_split(true).await, Progress::NotYet(_)) {
                        break;
                    }
                }
                this.is_merge_deferred.store(false, Ordering::Relaxed);
            }));
        }
        matches!(progress, Progress::Done)
    }

    pub(crate) fn keys_stay_spread(&self) -> bool {
        self.router.node.key_plan().stay_spread
            || self.router.node.settings().text(setting!("keys")).as_deref() == Some("spread")
    }

    /// Whether a command on several slots should change to single-partition mode, rather than run as a distributed
    /// transaction. That is cheaper, and costs no capacity while every node holds all keys anyway.
    pub fn prefers_merge(&self) -> bool {
        let plan = self.router.node.key_plan();
        self.router.routes.is_single_partition()
            || (self.is_small() && !plan.is_busy || plan.is_bound())
                && !self.keys_stay_spread()
                && self.state_without_switch().is_none()
                && self.has_initial_layout()
    }

    /// Whether all keys are in the initial layout, which a change to single-partition mode requires.
    fn has_initial_layout(&self) -> bool {
        let map = self.router.routes.sharded_map();
        // After a crash, the partitions may have loaded checkpoints from before they reached the plan.
        let is_reached = |state: Arc<MetadataState>| {
            state.has_initial_layout() && state.plan.as_ref().is_none_or(|plan| plan.version == map.plan_version)
        };
        map.is_settled()
            && map.layout.is_initial()
            && self.router.routes.metadata().is_none_or(|it| is_reached(it.state()))
    }

    /// Whether single-partition mode should stay, or be possible.
    pub(crate) fn wants_one_partition(&self, state: &MetadataState) -> bool {
        state.keys.stay_merged
            || !self.keys_stay_spread()
                && (state.uses_switch() || !state.prepares_for_loss())
                && (state.stays_single_partition() || !state.keys.is_busy && needs_only_one_partition(state))
    }

    /// Changes to single-partition mode if `merged` is set, and otherwise to sharded mode.
    ///
    /// Only concurrent commands wait for this, for a few round trips at most, however much data there is.
    ///
    /// # Errors
    /// If the partitions are not on the same nodes, or too few nodes can be reached.
    pub fn merge_or_split_keys(&self, merged: bool) -> BoxFuture<'_, Result<(), MergeError>> {
        Box::pin(async move {
            let give_up_ns = self.router.now().boot_ns + PLACEMENT_TIMEOUT.as_nanos() as u64;
            loop {
                match self.try_merge_or_split(merged).await {
                    Progress::Done => return Ok(()),
                    // While a node joins, its replicas arrive one after the other.
                    Progress::NotYet(_) if self.router.now().boot_ns < give_up_ns => {
                        (self.router.env.sleep)(PLACEMENT_PAUSE).await;
                    }
                    Progress::NotYet(unmoved) | Progress::Failed(unmoved) => return Err(unmoved),
                }
            }
        })
    }

    /// Records an operator's choice, and switches to that mode. `None` leaves it to the cluster.
    pub(super) async fn switch_to(self: &Arc<Self>, merged: Option<bool>) -> Result<(), MergeError> {
        let stay_spread = merged == Some(false);
        let KeyPlan { stay_spread: before, colocating, stay_merged, .. } = self.router.node.key_plan();
        let mut result = self.router.node.request_key_plan(KeyOrder::StaySpread(stay_spread)).await.map(drop);
        let is_repinned = result.is_ok();
        if is_repinned {
            result = self.router.node.request_key_plan(KeyOrder::StayMerged(merged == Some(true))).await.map(drop);
        }
        if colocating && merged.is_none() && result.is_ok() {
            result = self.router.node.request_key_plan(KeyOrder::Colocate(Vec::new())).await.map(drop);
        }
        if let (Ok(()), Some(merged)) = (&result, merged) {
            result = self.merge_or_split_keys(merged).await;
            if merged
                && result.as_ref().is_err_and(|unmoved| unmoved.refused)
                && !(self.is_small() && self.has_initial_layout())
            {
                result = self.colocate_and_merge().await;
            }
            if result.is_err() {
                // The decision did not take effect, so it must not take effect later.
                let _ = self.router.node.request_key_plan(KeyOrder::StaySpread(before)).await;
                if is_repinned {
                    let _ = self.router.node.request_key_plan(KeyOrder::StayMerged(stay_merged)).await;
                }
            }
        }
        result
    }

    /// Co-locates all partitions, then changes to single-partition mode. Returns once the moves are decided.
    async fn colocate_and_merge(self: &Arc<Self>) -> Result<(), MergeError> {
        self.router.node.colocate_partitions().await?;
        let this = Arc::clone(self);
        // If this node stops first, the next command that needs several slots changes the mode.
        (self.router.env.spawn)(Box::pin(async move {
            while this.router.node.key_plan().colocating && this.merge_or_split_keys(true).await.is_err() {
                (this.router.env.sleep)(COLOCATION_PERIOD).await;
            }
        }));
        Ok(())
    }

    /// The result of a switch that must not begin.
    fn obstacle(&self, merged: bool) -> Option<Progress> {
        let reason = match (merged, self.state_without_switch()) {
            (true, Some(_)) if self.router.routes.is_single_partition() => return Some(Progress::Done),
            (true, Some(_)) => Refused::Migrating.to_string(),
            (true, None) if !self.has_initial_layout() => "they are still migrating".to_owned(),
            (false, Some(state)) if !state.may_leave_switch() => Refused::Migrating.to_string(),
            (false, None) if self.router.node.settings().live().stores_notifications() => {
                Refused::EventStream.to_string()
            }
            _ => return None,
        };
        Some(Progress::Failed(MergeError { refused: true, reason }))
    }

    async fn try_merge_or_split(&self, merged: bool) -> Progress {
        // A command on all partitions must not see a partial change of mode.
        let _alone = self.router.mode_lock.write().await;
        let partitions = self.router.routes.partitions().initial();
        let plan = self.router.node.key_plan();
        if self.router.routes.is_switched() == merged && !plan.under_way {
            // A single node switches first, and its report may have been lost.
            let reached = partitions[0].map_epoch();
            if reached > plan.map_epoch && partitions.iter().all(|partition| partition.role() == Role::Solo) {
                self.router.report_epoch_reached(reached);
            }
            return Progress::Done;
        }
        if let Some(end) = self.obstacle(merged).filter(|_| !plan.under_way) {
            return end;
        }
        let from = partitions[0].map_epoch();
        let map_epoch = plan.map_epoch.max(from).towards(merged);
        loop {
            match Partition::merge_or_split_alone(partitions, map_epoch, || {
                self.router.routes.observe_map_epoch(map_epoch, self.router.now().boot_ns)
            }) {
                MergeOutcome::Done => {
                    self.router.report_epoch_reached(map_epoch);
                    return Progress::Done;
                }
                MergeOutcome::Busy(partition) => drop(partition.turn().await),
                MergeOutcome::NotReady | MergeOutcome::Lost => break,
            }
        }
        let is_early = plan.under_way && map_epoch != plan.map_epoch;
        if is_early && !self.router.reach_epoch(plan.map_epoch).await {
            return Progress::unanswered();
        }
        let rests = self.router.now().boot_ns < self.router.routes.map_epoch_since_ns() + REST_NS;
        if is_early || rests && !self.router.routes.map_epoch().is_first() {
            return Progress::NotYet(MergeError { refused: true, reason: "they have just moved".to_owned() });
        }
        if let Some((disks, metadata)) = self.router.routes.disks().zip(self.router.routes.metadata())
            && merged
            && !(plan.under_way || plan.stay_spread)
            && !disks
                .prepare_merge(&metadata.state(), self.router.routes.sharded_map().last_change_of(PartitionId(0)))
                .await
        {
            return Progress::Failed(MergeError {
                refused: true,
                reason: "no node has saved all of them yet".to_owned(),
            });
        }
        let map_epoch = match self.router.node.request_key_plan(KeyOrder::MergeOrSplit { merged, from }).await {
            Ok(map_epoch) => map_epoch,
            // With few nodes, each will hold a replica of every partition.
            Err(unmoved) if unmoved.refused && self.is_small() && !self.router.node.key_plan().stay_spread => {
                return Progress::NotYet(unmoved);
            }
            Err(unmoved) => return Progress::Failed(unmoved),
        };
        if self.router.reach_epoch(map_epoch).await { Progress::Done } else { Progress::unanswered() }
    }

    /// Whether every node holds a replica of every partition.
    pub(crate) fn is_small(&self) -> bool {
        self.router.routes.topology().nodes.len() <= self.router.node.settings().number(setting!("replicas")) as usize
    }

    /// Completes changes of mode whose initiator has stopped, while this node is in charge, until it shuts down.
    /// Commands do so only if they find a partition between two steps, not before the first or after the last.
    pub async fn complete_abandoned_merges(this: Weak<Self>) {
        let mut seen = None;
        while let Some(env) = this.upgrade().map(|this| this.router.env) {
            env.next_timer_tick(ABANDONED_AFTER).await;
            let Some(this) = this.upgrade() else { return };
            let state = this.state_if_in_charge().filter(|state| state.keys.under_way && this.reaches_all_hosts(state));
            let under_way = state.map(|state| state.keys.map_epoch);
            if std::mem::replace(&mut seen, under_way) == under_way && under_way.is_some() {
                this.router.complete_merge_or_split().await;
            }
        }
    }
}
