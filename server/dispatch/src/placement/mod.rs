//! Keeps this node's key map up to date. The leader of the first partition also plans layouts, and migrates to them.
//!
//! ```text
//! nodes, affinity rules --plan_layouts--> plan (metadata group) --Migrator--> key map (partitions) --> Routes
//! ```

pub(crate) mod affinity;
mod change;
pub(crate) mod choice;
mod conversion;
pub(crate) mod learning;
pub(crate) mod load;
pub(crate) mod migration;
pub(crate) mod mode;
mod pace;

use crate::batch::{Delivery, Failure};
use crate::commit::Resolver;
use crate::commit::attempt::Attempt;
use crate::liveness::CHECK_PERIOD;
use crate::router::Router;
use crate::router::key_map::POLL_TIMEOUT;
use crate::scan_step::parse_step;
use bytes::BytesMut;
use futures::FutureExt;
use futures::future::{BoxFuture, select_all, try_join_all};
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_cluster::placement::layout;
use larder_commands::generic::scan::SCAN;
use larder_config::setting;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::internal::migration::{REPAIR_MAP, encode_restore, needs_repair};
use larder_engine::internal::transaction::Intent;
use larder_engine::node::CheckpointRequest;
use larder_keyspace::Scope;
use larder_keyspace::key_map::{KeyMap, Ownership};
use larder_keyspace::transactions::LockMode;
use larder_metadata::{MetadataCommand, MetadataState};
use larder_protocol::{Slot, slot_of};
use larder_replication::partition::Role;
use migration::Migrator;
use pace::Pace;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

const PERIOD: Duration = Duration::from_millis(250);
/// How often, and at what interval, a write to whole databases checks whether all partitions are repaired.
const REPAIR_POLLS_MAX: u32 = 100;
const REPAIR_POLL_PAUSE: Duration = Duration::from_millis(50);
/// Nodes and rules must be unchanged for this many periods before a new layout is planned.
const STABLE_PERIODS: u32 = 4;

/// Decides where keys are: the mode, the layout and the affinity rules.
pub struct KeyPlacement {
    router: Arc<Router>,
    resolver: Arc<Resolver>,
    /// Whether a background task is waiting to change to single-partition mode.
    is_merge_deferred: AtomicBool,
    /// Whether the learner has had the time to find the rules that sharded mode needs.
    has_learned: AtomicBool,
    /// Whether the migration that this node is in charge of has stalled for lack of memory.
    migration_lacks_memory: AtomicBool,
    /// Whether a partition is saturated, so that even single-partition mode may need affinity rules soon.
    is_saturated: AtomicBool,
    /// The commands a second of all nodes' clients, while this node is in charge.
    command_rate: AtomicU64,
}

impl KeyPlacement {
    pub(crate) fn new(router: &Arc<Router>, resolver: &Arc<Resolver>) -> Self {
        Self {
            router: Arc::clone(router),
            resolver: Arc::clone(resolver),
            is_merge_deferred: false.into(),
            has_learned: false.into(),
            migration_lacks_memory: false.into(),
            is_saturated: false.into(),
            command_rate: 0.into(),
        }
    }

    /// Keeps keys from migrating until the result is dropped, by a transaction barrier in only the first partition.
    pub async fn suspend_migration(&self) -> Option<impl Send + Sync + use<'_>> {
        let intent = Intent { commit_partition: PartitionId(0), waits: true, mode: LockMode::Barrier, writes: false };
        let mut attempt = Attempt::begin(&self.resolver, intent);
        attempt.lock_partitions(&[PartitionId(0)], None).await.ok().map(|()| attempt)
    }

    /// Ends a suspension of migration as soon as any partition has no leader, or a merge is under way. Otherwise its
    /// holder would wait for a partition, and block every transaction in the first one, and the merge. Never returns.
    pub async fn lift_if_held_up(&self, suspension: &mut Option<impl Send>) -> Infallible {
        if suspension.is_some() {
            let router = &self.router;
            let partitions = router.routes.sharded_map().partitions().into_iter();
            let leaderless =
                partitions.map(|id| router.liveness.until_leaderless(router.partition(id)).map(drop).boxed());
            let merging = async {
                while !router.routes.metadata().is_some_and(|metadata| metadata.state().keys.under_way) {
                    (router.env.sleep)(CHECK_PERIOD).await;
                }
            };
            select_all(leaderless.chain([merging.boxed()])).await;
            *suspension = None;
        }
        std::future::pending().await
    }

    /// The background tasks that learn rules, balance load, plan layouts, migrate keys and complete changes of mode.
    pub fn tasks(self: &Arc<Self>) -> [BoxFuture<'static, ()>; 5] {
        let this = || Arc::downgrade(self);
        [
            Box::pin(Self::learn_affinity(this())),
            Box::pin(Self::balance_load(this())),
            Box::pin(Self::plan_layouts(this())),
            Box::pin(Self::maintain_key_map(this())),
            Box::pin(Self::complete_abandoned_merges(this())),
        ]
    }

    /// Waits until no partition may still get saved keys back, which would undo a flush or an invalidation.
    pub async fn until_repaired(&self) -> Result<(), Failure> {
        let may_restore = |state: &Arc<MetadataState>| {
            let had_loss = state.partitions.iter().any(|record| record.last_loss.is_some());
            had_loss && state.plan.is_some() && state.restores_moved_keys() && !self.router.routes.is_switched()
        };
        if !self.router.routes.metadata().map(|it| it.state()).as_ref().is_some_and(may_restore) {
            return Ok(());
        }
        self.router.survey_key_maps().await;
        for _ in 0..REPAIR_POLLS_MAX {
            let latest = self.router.routes.sharded_map();
            let has_all = async |id| {
                let own = self.router.key_map_of(id, 0).await?;
                Ok(own.map_or(0, |map| map.last_change_of(id)) >= latest.last_change_of(id))
            };
            let all: Result<Vec<bool>, Failure> = try_join_all(latest.partitions().into_iter().map(has_all)).await;
            if !all?.contains(&false) {
                return Ok(());
            }
            (self.router.env.sleep)(REPAIR_POLL_PAUSE).await;
        }
        Err(Failure::Down)
    }

    /// Visits the keys of a slot that rules or a migration have put outside of its partition. `None` if a partition
    /// does not answer.
    pub async fn visit_displaced_keys(
        &self,
        database: DatabaseNo,
        slot: Slot,
        mut visit: impl FnMut(&[u8]),
    ) -> Option<()> {
        let (map, options) = (
            self.router.routes.sharded_map(),
            CommandOptions { database, scope: Scope::OwnOnly, ..CommandOptions::default() },
        );
        let may_have = |id: &PartitionId| {
            map.holds_groups(*id)
                || map.layouts().any(|it| it.slots.partition_of(slot) == *id)
                || map.pins.iter().any(|(key, at)| at == id && slot_of(key) == slot)
        };
        for id in map
            .partitions()
            .into_iter()
            .filter(may_have)
            .filter(|id| *id != map.layout.slots.partition_of(slot))
            .collect::<Vec<_>>()
        {
            let mut next = Some(0u64);
            while let Some(position) = next {
                let mut bytes = BytesMut::new();
                encoded_batch::encode_words(
                    &mut bytes,
                    &SCAN,
                    options,
                    [position.to_string().as_bytes(), b"COUNT", b"1000"],
                );
                let Delivery::Applied(replies) =
                    self.router.deliver(&self.router.step(id, bytes, ClientId::NONE), self.router.now()).await
                else {
                    return None;
                };
                let step = parse_step(replies.get(0))?;
                step.each_key().filter(|key| slot_of(key) == slot).for_each(&mut visit);
                next = (step.position != 0).then_some(step.position);
                tokio::task::yield_now().await;
            }
        }
        Some(())
    }

    /// The metadata state, if this node is the one that decides on the key map.
    pub(crate) fn state_if_in_charge(&self) -> Option<Arc<MetadataState>> {
        self.router
            .liveness
            .has_lease(self.router.partition(PartitionId(0)))
            .then_some(self.router.routes.metadata()?.state())
    }

    fn pace(&self) -> Pace {
        Pace::beside(self.command_rate.load(Relaxed))
    }

    pub fn migration_lacks_memory(&self) -> bool {
        self.migration_lacks_memory.load(Relaxed)
    }

    /// Follows the key map, and migrates keys while this node is in charge. Runs until the node shuts down.
    async fn maintain_key_map(this: Weak<Self>) {
        let (mut migrator, mut needs_survey, mut waits) = (Migrator::default(), true, BTreeMap::new());
        while let Some(this) = this.upgrade() {
            let (env, begun_ns, mut has_advanced) = (this.router.env, this.router.now().boot_ns, false);
            if let Some(planned) = this.router.routes.metadata().and_then(|it| Some(it.state().plan.as_ref()?.version))
            {
                let has_pins = !this.router.routes.sharded_map().pins.is_empty();
                this.router.memory.set_migrating(has_pins || this.router.may_be_migrating());
                needs_survey = needs_survey && !this.router.survey_key_maps().await;
                this.follow_key_map(planned, &mut waits).await;
                if let Some(state) = this.state_if_in_charge() {
                    let advanced = migrator.advance(&this, &state).await;
                    (has_advanced, needs_survey) = (advanced == Some(true), advanced.is_none());
                } else {
                    migrator = Migrator::default();
                }
                this.migration_lacks_memory.store(migrator.lacks_memory(), Relaxed);
            }
            // Clients catch up between the steps.
            let pause =
                this.pace().pause_after(Duration::from_nanos(this.router.now().boot_ns.saturating_sub(begun_ns)));
            drop(this);
            if has_advanced { (env.sleep)(pause).await } else { env.next_timer_tick(PERIOD).await }
        }
    }

    /// Learns of later maps, and repairs the partitions led here that have lost theirs. `waits` has the boot time
    /// since which each repair has waited.
    async fn follow_key_map(&self, planned: u64, waits: &mut BTreeMap<PartitionId, u64>) {
        let known = self.router.routes.sharded_map();
        if known.plan_version < planned || !known.is_settled() || known.is_moving_back() {
            self.router.env.timeout(POLL_TIMEOUT, self.router.refresh_key_map(PartitionId(0))).await;
        }
        let mut behind = Vec::new();
        for partition in self.router.routes.partitions().iter() {
            let Some(state) = partition.enter().filter(|state| !state.has_uncommitted()) else { continue };
            state.keyspace.transactions().ownership().inspect(|own| self.router.routes.observe_key_map(&own.map));
            state.keyspace.transactions().restoring().inspect(|map| self.router.routes.observe_key_map(map));
            let later = Ownership { partition: partition.id(), map: self.router.routes.sharded_map() };
            if matches!(state.role, Role::Solo | Role::Leader) && needs_repair(&state.keyspace, &later) {
                behind.push((state.keyspace.ownership().map(|own| Arc::clone(&own.map)), later));
            }
        }
        waits.retain(|id, _| behind.iter().any(|(_, later)| later.partition == *id));
        let mut repairs = Vec::new();
        for (own, later) in behind {
            let now_ns = self.router.now().boot_ns;
            let waited = Duration::from_nanos(now_ns.saturating_sub(*waits.entry(later.partition).or_insert(now_ns)));
            if self.restore_moved_keys(own, &later, waited).await {
                repairs.push(self.router.keyless_step(
                    later.partition,
                    &REPAIR_MAP,
                    &[&later.encode()],
                    ClientId::NONE,
                ));
            }
        }
        if !repairs.is_empty() {
            self.router.deliver_all(&repairs, self.router.now()).await;
        }
    }

    /// Restores, from their sources' checkpoints, the keys that have migrated to a partition since its `own` map. The
    /// partition refuses commands on them until its map is repaired. Returns whether that repair may proceed.
    async fn restore_moved_keys(&self, own: Option<Arc<KeyMap>>, later: &Ownership, waited: Duration) -> bool {
        let Some((disks, state)) = self.router.routes.disks().zip(self.router.routes.metadata().map(|it| it.state()))
        else {
            return true;
        };
        if !state.restores_moved_keys() || planted(Bug::MovedKeysAreNotRestored) {
            return true;
        }
        let own = own.unwrap_or_else(|| Arc::new(KeyMap::initial(state.initial_partitions(), later.map.seed)));
        let (id, restored) = (later.partition, &AtomicUsize::new(0));
        let restore = |mut items| {
            let commands = encode_restore(&mut items, later, own.last_change_of(id), state.level);
            let batch = self.router.step(id, commands, ClientId::NONE);
            restored.fetch_add(items.total_len(), Relaxed);
            async move {
                let delivery = self.router.deliver(&batch, self.router.now()).await;
                let Delivery::Applied(replies) = delivery else { return false };
                (0..replies.len()).all(|at| replies.get(at).starts_with(b"+"))
            }
        };
        let is_done = disks.read_moved_keys(&state, &own, later, waited, restore).await.is_ok();
        if let (true, keys @ 1..) = (is_done, restored.load(Relaxed)) {
            tracing::info!(partition = id.0, keys, "restored migrated keys from the checkpoints of their sources");
        }
        is_done
    }

    /// Adapts the planned layout to the nodes and the rules while this node is in charge, until it shuts down.
    async fn plan_layouts(this: Weak<Self>) {
        let (mut seen, mut stable) = (None, 0u32);
        while let Some(env) = this.upgrade().map(|this| this.router.env) {
            env.next_timer_tick(PERIOD).await;
            let Some(this) = this.upgrade() else { return };
            let Some(state) = this.state_if_in_charge() else { continue };
            let inputs = Some((state.target_epoch, state.affinity.version));
            stable = if std::mem::replace(&mut seen, inputs) == inputs { stable.saturating_add(1) } else { 0 };
            if stable >= STABLE_PERIODS {
                this.plan_layout(&state).await;
            }
        }
    }

    pub(crate) fn reaches_all_hosts(&self, state: &MetadataState) -> bool {
        let topology = self.router.routes.topology();
        state.hosts().iter().all(|host| topology.node(host.no).is_some_and(|node| node.connected))
    }

    /// Whether the split of the only partition has to wait for the affinity groups that are to stay in it.
    fn awaits_groups(&self, state: &MetadataState) -> bool {
        let is_empty = || self.router.partition(PartitionId(0)).enter().is_some_and(|it| it.keyspace.total_len() == 0);
        let is_learning = self.learns_rules(state) && !self.has_learned.load(Relaxed) && !self.keys_stay_spread();
        !state.uses_switch() && state.has_one_partition() && is_learning && !is_empty()
    }

    async fn plan_layout(&self, state: &MetadataState) {
        if !state.uses_switch() && state.keys.map_epoch.is_single_partition() {
            return self.leave_switch(state).await;
        }
        let is_to_merge = self.wants_one_partition(state);
        if state.keys.is_bound() && !is_to_merge {
            // A change to sharded mode needs all replicas.
            if self.reaches_all_hosts(state)
                && self.has_learned.load(Relaxed)
                && (state.keys.is_busy || layout::has_outgrown_one_partition(state))
            {
                let _ = self.merge_or_split_keys(false).await;
            }
            return;
        }
        if is_to_merge || !self.awaits_groups(state) {
            self.propose_layout(state, is_to_merge).await;
        }
    }

    /// Without a write-ahead log, keys that have moved are in no checkpoint of their new partitions.
    fn request_checkpoint(&self) {
        if !self.router.routes.has_wal() && !self.router.node.settings().get(setting!("save")).is_empty() {
            let requested = self.router.node.save(CheckpointRequest::Background, true);
            (self.router.env.spawn)(requested.map(drop).boxed());
        }
    }

    async fn propose_layout(&self, state: &MetadataState, is_to_merge: bool) {
        let Some((plan, metadata)) = layout::next_plan(state, is_to_merge).zip(self.router.routes.metadata()) else {
            return;
        };
        let (ranges, rules) = (plan.layout.slots.partitions().count(), plan.layout.rules.len());
        // A new partition must not start on a node that just failed.
        let may_begin =
            self.reaches_all_hosts(state) || plan.layout.partitions().all(|id| state.partition(id).is_some());
        if may_begin && metadata.propose(MetadataCommand::PlanLayout(plan)).await.is_ok() {
            tracing::info!(ranges, rules, "keys will migrate to a new layout");
        }
    }
}
