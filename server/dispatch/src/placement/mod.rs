//! Keeps this node's key map up to date. The leader of the first partition also plans layouts, and migrates to them.
//!
//! ```text
//! nodes, affinity rules --plan_layouts--> plan (metadata group) --Migrator--> key map (partitions) --> Routes
//! ```

pub mod affinity;
pub mod learning;
pub mod load;
pub mod migration;
pub mod mode;

use crate::Dispatcher;
use crate::coordinator::Migrator;
use crate::router::delivery::{Delivery, Failure};
use crate::scan_step::parse_step;
use bytes::BytesMut;
use futures::future::{BoxFuture, join_all, try_join_all};
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_cluster::placement::layout;
use larder_commands::generic::scan::SCAN;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::internal::migration::{GET_MAP, REPAIR_MAP, encode_restore, needs_repair};
use larder_engine::internal::transaction::claims;
use larder_engine::internal::transaction::reads::string_of;
use larder_keyspace::Scope;
use larder_keyspace::key_map::{KeyMap, Ownership};
use larder_metadata::{MetadataCommand, MetadataState};
use larder_protocol::{Slot, slot_of};
use larder_replication::partition::Role;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

const PERIOD: Duration = Duration::from_millis(250);
/// How long a background task waits for the key map of a partition.
const POLL_TIMEOUT: Duration = Duration::from_millis(750);
/// How often, and at what interval, a write to whole databases checks whether all partitions are repaired.
const REPAIR_POLLS_MAX: u32 = 100;
const REPAIR_POLL_PAUSE: Duration = Duration::from_millis(50);
/// Nodes and rules must be unchanged for this many periods before a new layout is planned.
const STABLE_PERIODS: u32 = 4;

impl Dispatcher {
    /// The background tasks that learn rules, balance load, plan layouts, migrate keys and complete merges.
    pub fn key_map_tasks(&self) -> [BoxFuture<'static, ()>; 5] {
        let this = || self.this.clone();
        [
            Box::pin(Self::learn_affinity(this())),
            Box::pin(Self::balance_load(this())),
            Box::pin(Self::plan_layouts(this())),
            Box::pin(Self::maintain_key_map(this())),
            Box::pin(Self::complete_abandoned_merges(this())),
        ]
    }

    /// Adopts the key map of a partition, if that is later. The first partition always has the latest.
    pub fn refresh_key_map(&self, from: PartitionId) -> BoxFuture<'_, Result<Arc<KeyMap>, Failure>> {
        Box::pin(async move {
            self.key_map_of(from, self.routes.key_map_version()).await?;
            Ok(self.routes.key_map())
        })
    }

    /// The key map of a partition, if that is later than the version `known`. This node adopts it if it is the latest.
    async fn key_map_of(&self, id: PartitionId, known: u64) -> Result<Option<Arc<KeyMap>>, Failure> {
        let step = self.keyless_step(id, &GET_MAP, &[&known.to_le_bytes()], ClientId::NONE);
        match self.deliver(&step, self.now()).await {
            Delivery::Applied(replies) if !replies.bytes.starts_with(b"-") => {
                let map = string_of(replies.get(0)).and_then(KeyMap::decode).map(Arc::new);
                Ok(map.inspect(|map| self.routes.observe_key_map(map)))
            }
            _ => Err(Failure::Down),
        }
    }

    /// Waits until no partition may still get saved keys back, which would undo a flush.
    pub async fn until_repaired(&self) -> Result<(), Failure> {
        let may_restore = |state: &Arc<MetadataState>| {
            let had_loss = state.partitions.iter().any(|record| record.last_loss.is_some());
            had_loss && state.plan.is_some() && state.restores_moved_keys() && !self.routes.is_merged()
        };
        if !self.routes.metadata().map(|it| it.state()).as_ref().is_some_and(may_restore) {
            return Ok(());
        }
        self.survey_key_maps().await;
        for _ in 0..REPAIR_POLLS_MAX {
            let latest = self.routes.key_map();
            let has_all = async |id| {
                let own = self.key_map_of(id, 0).await?;
                Ok(own.map_or(0, |map| map.last_change_of(id)) >= latest.last_change_of(id))
            };
            let all: Result<Vec<bool>, Failure> = try_join_all(latest.partitions().into_iter().map(has_all)).await;
            if !all?.contains(&false) {
                return Ok(());
            }
            (self.env.sleep)(REPAIR_POLL_PAUSE).await;
        }
        Err(Failure::Down)
    }

    /// The key map as of now. Asks no partition where keys cannot have migrated.
    pub async fn current_key_map(&self) -> Result<Arc<KeyMap>, Failure> {
        match self.routes.metadata().map(|metadata| metadata.state()) {
            Some(state) if state.plan.is_some() || state.nodes.len() > 1 => self.refresh_key_map(PartitionId(0)).await,
            _ => Ok(self.routes.key_map()),
        }
    }

    /// After a partition has refused a batch as misrouted: whether this node knows another way for it. If not, the
    /// partition has lost data and awaits its repair.
    pub async fn has_migrated(&self, partition: PartitionId, batch: &[u8]) -> bool {
        let is_elsewhere = |map| claims::is_misrouted(Some(&Ownership { partition, map }), batch);
        is_elsewhere(self.routes.key_map()) || self.refresh_key_map(partition).await.is_ok_and(is_elsewhere)
    }

    /// Visits the keys of a slot that rules or a migration have put outside of its partition. `None` if a partition
    /// does not answer.
    pub async fn visit_displaced_keys(
        &self,
        database: DatabaseNo,
        slot: Slot,
        mut visit: impl FnMut(&[u8]),
    ) -> Option<()> {
        let (map, options) =
            (self.routes.key_map(), CommandOptions { database, scope: Scope::OwnOnly, ..CommandOptions::default() });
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
                let Delivery::Applied(replies) = self.deliver(&self.step(id, bytes, ClientId::NONE), self.now()).await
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

    /// Whether lost partitions restart empty (`on-partition-loss miss`).
    pub fn tolerates_loss(&self) -> bool {
        self.routes.metadata().is_some_and(|metadata| metadata.state().tolerates_loss())
    }

    /// The metadata state, if this node is the one that decides on the key map.
    pub fn state_if_in_charge(&self) -> Option<Arc<MetadataState>> {
        self.has_lease(self.partition(PartitionId(0))).then_some(self.routes.metadata()?.state())
    }

    pub fn migration_lacks_memory(&self) -> bool {
        self.migration_lacks_memory.load(Relaxed)
    }

    /// Follows the key map, and migrates keys while this node is in charge. Runs until the node shuts down.
    async fn maintain_key_map(this: Weak<Self>) {
        let (mut migrator, mut needs_survey, mut waits) = (Migrator::default(), true, BTreeMap::new());
        while let Some(this) = this.upgrade() {
            let (env, begun_ns, mut has_advanced) = (this.env, this.now().boot_ns, false);
            if let Some(planned) = this.routes.metadata().and_then(|it| Some(it.state().plan.as_ref()?.version)) {
                needs_survey = needs_survey && !this.survey_key_maps().await;
                this.follow_key_map(planned, &mut waits).await;
                if let Some(state) = this.state_if_in_charge() {
                    let advanced = migrator.advance(&this, &state).await;
                    (has_advanced, needs_survey) = (advanced == Some(true), advanced.is_none());
                } else {
                    migrator = Migrator::default();
                }
                this.migration_lacks_memory.store(migrator.lacks_memory(), Relaxed);
            }
            // A migration takes a third of the time.
            let pause = 2 * Duration::from_nanos(this.now().boot_ns.saturating_sub(begun_ns));
            drop(this);
            if has_advanced { (env.sleep)(pause.min(PERIOD)).await } else { env.next_timer_tick(PERIOD).await }
        }
    }

    /// Asks all partitions for their maps, since the first may have lost its own. Returns whether all have answered.
    /// A node does this before it serves clients: a partition that has lost data accepts what an outdated map sends it.
    pub async fn survey_key_maps(&self) -> bool {
        let ask = |id| self.env.timeout(POLL_TIMEOUT, self.refresh_key_map(PartitionId(id)));
        join_all((0..self.routes.partitions().len() as u16).map(ask)).await.iter().all(|map| matches!(map, Some(Ok(_))))
    }

    /// Learns of later maps, and repairs the partitions led here that have lost theirs. `waits` has the boot time
    /// since which each repair has waited.
    async fn follow_key_map(&self, planned: u64, waits: &mut BTreeMap<PartitionId, u64>) {
        let known = self.routes.key_map();
        if known.plan_version < planned || !known.is_settled() || known.is_moving_back() {
            self.env.timeout(POLL_TIMEOUT, self.refresh_key_map(PartitionId(0))).await;
        }
        let mut behind = Vec::new();
        for partition in self.routes.partitions().iter() {
            let Some(state) = partition.enter().filter(|state| !state.has_uncommitted()) else { continue };
            state.keyspace.transactions().ownership().inspect(|own| self.routes.observe_key_map(&own.map));
            let later = Ownership { partition: partition.id(), map: self.routes.key_map() };
            if matches!(state.role, Role::Solo | Role::Leader) && needs_repair(&state.keyspace, &later) {
                behind.push((state.keyspace.ownership().map(|own| Arc::clone(&own.map)), later));
            }
        }
        waits.retain(|id, _| behind.iter().any(|(_, later)| later.partition == *id));
        let mut repairs = Vec::new();
        for (own, later) in behind {
            let now_ns = self.now().boot_ns;
            let waited = Duration::from_nanos(now_ns.saturating_sub(*waits.entry(later.partition).or_insert(now_ns)));
            if self.restore_moved_keys(own, &later, waited).await {
                repairs.push(self.keyless_step(later.partition, &REPAIR_MAP, &[&later.encode()], ClientId::NONE));
            }
        }
        if !repairs.is_empty() {
            self.deliver_all(&repairs, self.now()).await;
        }
    }

    /// Gives a partition the saved keys that have migrated to it since its `own` map. It refuses commands on them until
    /// its repair. Returns whether that may follow.
    async fn restore_moved_keys(&self, own: Option<Arc<KeyMap>>, later: &Ownership, waited: Duration) -> bool {
        let Some((disks, state)) = self.routes.disks().zip(self.routes.metadata().map(|it| it.state())) else {
            return true;
        };
        if !state.restores_moved_keys() || planted(Bug::MovedKeysAreNotRestored) {
            return true;
        }
        let own = own.unwrap_or_else(|| Arc::new(KeyMap::initial(state.initial_partitions(), later.map.seed)));
        let (id, restored) = (later.partition, &AtomicUsize::new(0));
        let restore = |mut items| {
            let batch = self.step(id, encode_restore(&mut items, own.last_change_of(id)), ClientId::NONE);
            restored.fetch_add(items.total_len(), Relaxed);
            async move {
                let delivery = self.deliver(&batch, self.now()).await;
                // All commands of the batch check the same state.
                matches!(delivery, Delivery::Applied(replies) if replies.bytes.starts_with(b"+"))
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
        while let Some(env) = this.upgrade().map(|this| this.env) {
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

    pub fn reaches_all_hosts(&self, state: &MetadataState) -> bool {
        let topology = self.routes.topology();
        state.hosts().iter().all(|host| topology.node(host.no).is_some_and(|node| node.connected))
    }

    async fn plan_layout(&self, state: &MetadataState) {
        // A split needs all replicas, and a new partition must not begin on a node that has just failed.
        let (is_complete, is_to_merge) = (self.reaches_all_hosts(state), self.wants_one_partition(state));
        if state.keys.is_bound() && !is_to_merge {
            if is_complete
                && self.has_learned.load(Relaxed)
                && (state.keys.is_busy || layout::has_outgrown_one_partition(state))
            {
                let _ = self.merge_or_split_keys(false).await;
            }
            return;
        }
        let Some((plan, metadata)) = layout::next_plan(state, is_to_merge).zip(self.routes.metadata()) else { return };
        let (ranges, rules) = (plan.layout.slots.partitions().count(), plan.layout.rules.len());
        let may_begin = is_complete || plan.layout.partitions().all(|id| state.partition(id).is_some());
        if may_begin && metadata.propose(MetadataCommand::PlanLayout(plan)).await.is_ok() {
            tracing::info!(ranges, rules, "keys will migrate to a new layout");
        }
    }
}
