//! Migrates keys to the planned layout (decision 0040).
//!
//! Every [`Change`] of the key map commits in the first partition, and fails if a participant has had another change
//! since. So a migrator has no state that must survive, and two of them do no harm.

use super::KeyPlacement;
use super::change::{Change, Pieces};
use super::pace::{Pace, SMALL_STEP_BYTES};
use crate::batch::Failure;
use crate::commit::AbortReason;
use crate::commit::attempt::Patience;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{NodeNo, PartitionId};
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::internal::migration::ListedItem;
use larder_keyspace::key_map::{END, KeyMap, Migration};
use larder_metadata::{LayoutPlan, MetadataCommand, MetadataState};
use larder_telemetry::WarningLimiter;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::task::yield_now;

/// Maximum listings to fill one step. A listing costs no log entry.
const LISTINGS_MAX: usize = 32;
/// A larger item would hold up the other keys of its step. It is pinned to its partition, and moves alone afterwards.
const SHARED_STEP_ITEM_BYTES_MAX: usize = 8 << 20;
/// A larger item would be locked for too long. It stays pinned until it has shrunk.
const ITEM_BYTES_MAX: usize = 64 << 20;
const PINS_MAX: usize = 256;
const UNPIN_PERIOD_NS: u64 = 2_000_000_000;
/// How long a pinned item may wait for memory, for each step that has failed before.
const UNPIN_PATIENCE: Duration = Duration::from_secs(2);
/// Maximum overlapping migrations before a new plan must wait, and the higher limit once migration has stalled.
const MIGRATIONS_MAX: usize = 3;
const STALLED_MIGRATIONS_MAX: usize = 16;
/// Failed steps after which a migration counts as stalled, and the calls that it then skips between retries.
const STALLED_FAILURES: u32 = 8;
const STALLED_SKIPS: u32 = 8;

#[derive(Default)]
pub(crate) struct Migrator {
    /// The number of scan positions that the last step covered. The next step locks twice as many.
    width: Option<u64>,
    failures: u32,
    was_out_of_memory: bool,
    /// Whether any step was, since there last was nothing to do. A node that cannot evict would refuse every other one.
    has_met_full_node: bool,
    skips_left: u32,
    unpin_due_ns: u64,
    unpin_turn: usize,
}

impl Migrator {
    pub(crate) fn lacks_memory(&self) -> bool {
        self.was_out_of_memory && self.failures >= STALLED_FAILURES
    }

    /// Takes the next step, and returns whether there was one. `None` if it has failed.
    pub async fn advance(&mut self, placement: &KeyPlacement, state: &MetadataState) -> Option<bool> {
        if let Some(left) = self.skips_left.checked_sub(1) {
            self.skips_left = left;
            return Some(false);
        }
        let Some(plan) = &state.plan else { return Some(false) };
        let result = match placement.router.routes.is_switched() || state.keys.map_epoch.is_single_partition() {
            false => self.step(placement, state, plan).await,
            true if state.uses_switch() || !plan.layout.has_one_partition() => return Some(false),
            true => {
                report_if_reached(placement, plan).await;
                placement.consolidate(state, plan).await
            }
        };
        self.failures = if result.is_ok() { 0 } else { self.failures + 1 };
        self.was_out_of_memory = match result {
            Err(AbortReason::Overdue) => placement.router.memory.reserve_bytes().is_some(),
            _ => matches!(result, Err(AbortReason::Failed(Failure::OutOfMemory))),
        };
        self.has_met_full_node = self.was_out_of_memory || self.has_met_full_node && !matches!(result, Ok(false));
        if let (Err(reason), STALLED_FAILURES..) = (result, self.failures) {
            static STALLED: WarningLimiter = WarningLimiter::new();
            if let Some(silent) = STALLED.may_repeat() {
                let reason = match reason {
                    _ if self.was_out_of_memory => "their new partition has no memory for them",
                    AbortReason::Failed(Failure::TooLarge) => "too many of them are too large",
                    _ => "a partition takes no writes, or is locked",
                };
                tracing::warn!(silent, "keys cannot migrate, and are served where they are: {reason}");
            }
            self.skips_left = STALLED_SKIPS;
            let _ = release_scans(placement, &placement.router.routes.sharded_map()).await;
        }
        result.ok()
    }

    async fn step(
        &mut self,
        placement: &KeyPlacement,
        state: &MetadataState,
        plan: &LayoutPlan,
    ) -> Result<bool, AbortReason> {
        let map = &*placement.router.routes.sharded_map();
        let migrations_max = if self.failures < STALLED_FAILURES { MIGRATIONS_MAX } else { STALLED_MIGRATIONS_MAX };
        let due = next_migration(map, plan).filter(|_| map.migrations.len() < migrations_max);
        if let Some(next) = due.filter(|_| are_replicated(state, plan, map)) {
            // The partitions of later stages get the map and the feeds now, as all below the highest number need them.
            let participants = next.partitions().into_iter().chain(plan.layout.partitions()).collect();
            Change::begin(placement, map, participants).await?.commit(next).await?;
        } else if let Some(last) = map.migrations.last() {
            match map.transfers().first() {
                Some(&(source, _)) => self.move_range(placement, state, map, last.cursor.max((source, 0))).await?,
                None => {
                    let (layout, scan_epoch) = (last.layout.clone(), map.scan_epoch.next_multiple_of(2));
                    let next = KeyMap { layout, scan_epoch, migrations: Vec::new(), ..map.clone() };
                    Change::begin(placement, map, map.partitions()).await?.commit(next).await?;
                    if map.plan_version == plan.version {
                        tracing::info!(too_large = map.pins.len(), "keys have migrated");
                        placement.request_checkpoint();
                    }
                }
            }
        } else if map.is_moving_back() {
            release_scans(placement, map).await?;
        } else if !map.pins.is_empty() {
            return self.unpin(placement, state, map).await;
        } else {
            report_if_reached(placement, plan).await;
            return Ok(false);
        }
        Ok(true)
    }

    async fn move_range(
        &mut self,
        placement: &KeyPlacement,
        state: &MetadataState,
        map: &KeyMap,
        (source, from): (PartitionId, u64),
    ) -> Result<(), AbortReason> {
        let locked = self.width.filter(|_| from > 0).map_or(END / 4, |width| 2 * width).min(END - from) + from;
        let others = map.transfers().into_iter().filter(|(from, _)| *from == source).flat_map(<[_; 2]>::from).collect();
        let mut change = Change::begin(placement, map, others).await?;
        change.lock_source(source, &map.advanced((source, locked))).await?;
        let (pace, reserve_bytes) = (placement.pace(), placement.router.memory.reserve_bytes());
        let step_bytes = if self.was_out_of_memory { SMALL_STEP_BYTES } else { pace.bytes(reserve_bytes) };
        let bytes_max = item_bytes_max(placement, state).min(SHARED_STEP_ITEM_BYTES_MAX);
        let (mut end, mut items) = (from, Vec::new());
        for _ in 0..LISTINGS_MAX {
            let listing = change.list(source, end).await?;
            end = listing.end;
            items.extend(listing.items.into_iter().filter(|item| map.position(&item.key) < end));
            let bytes: usize = items.iter().map(|item| item.bytes).sum();
            if end >= locked || items.len() > pace.items * 3 / 4 || bytes >= step_bytes {
                break;
            }
            yield_now().await;
        }
        items.sort_by_cached_key(|item| map.position(&item.key));
        let (mut bytes, mut count) = (0, 0);
        let last = items.iter().find(|item| {
            (bytes, count) = (bytes + item.bytes, count + 1);
            bytes >= step_bytes.min(bytes_max) || count >= pace.items
        });
        let end = last.map_or(END, |item| map.position(&item.key) + 1).min(end).min(locked);
        items.truncate(items.partition_point(|item| map.position(&item.key) < end));
        let mut next = map.advanced((source, end));
        let too_large = items.iter().filter(|item| item.bytes > bytes_max && map.pins.len() < PINS_MAX);
        next.pins.extend(too_large.map(|item| (item.key.clone(), source)));
        items.retain(|item| !next.pins.contains_key(&item.key));
        // A large item ends a step early, which says little about the next.
        self.width = Some((end - from).max(self.width.unwrap_or(0) / 2));
        self.fit_into_memory(&mut change, placement, state, source, &items).await;
        // The next step after an overdue one is small, so only a slow link needs more time.
        change.attempt.patience.doublings = self.failures;
        change.transfer(source, &items, next).await
    }

    /// Sets the size of pieces, and the targets at which the copy of `items` is working memory, so that no key is
    /// evicted for it. That is needed for a step with an item that is large beside the reserve, and after a refusal.
    async fn fit_into_memory(
        &self,
        change: &mut Change<'_>,
        placement: &KeyPlacement,
        state: &MetadataState,
        source: PartitionId,
        items: &[ListedItem],
    ) {
        let (memory, bytes) = (&placement.router.memory, items.iter().map(|item| item.bytes).sum::<usize>());
        let is_needed = self.has_met_full_node || memory.reserve_bytes().is_some_and(|reserve| bytes > reserve / 2);
        let pieces =
            Pieces { bytes: Pace::FULL.bytes(memory.reserve_bytes()), share_bytes: memory.working_share_bytes() };
        change.pieces = (state.level >= FeatureLevel::MIGRATION_IN_PIECES).then_some(pieces);
        if is_needed && (change.pieces.is_some() || bytes <= whole_bytes_max(placement).max(2 * SMALL_STEP_BYTES)) {
            change.exempt = targets_with_memory(placement, state, source, bytes as u64).await;
        }
    }

    /// Moves one of the pinned keys, if it has shrunk or is in its place.
    async fn unpin(
        &mut self,
        placement: &KeyPlacement,
        state: &MetadataState,
        map: &KeyMap,
    ) -> Result<bool, AbortReason> {
        // What an operator has asked for would otherwise wait for ever.
        let is_awaited = state.keys.stay_merged || state.prepares_for_loss();
        let bytes_max = if is_awaited { usize::MAX } else { item_bytes_max(placement, state) };
        let now_ns = placement.router.now().boot_ns;
        let due = map.pins.iter().nth(self.unpin_turn % map.pins.len()).filter(|_| now_ns >= self.unpin_due_ns);
        let Some((key, &source)) = due else { return Ok(false) };
        // One that cannot move must not keep the others waiting.
        self.unpin_turn += 1;
        let mut next = map.clone();
        next.pins.remove(key);
        // All partitions take part in removing the last pin, so that they learn that no hash tag is divided any more.
        let others = if next.pins.is_empty() { map.partitions() } else { [source, next.partition_of(key)].into() };
        let mut change = Change::begin(placement, map, others).await?;
        change.lock_source(source, &next).await?;
        let items = change.list(source, map.position(key)).await?.items;
        if items.iter().any(|item| item.bytes > bytes_max) {
            self.unpin_due_ns = now_ns + UNPIN_PERIOD_NS;
            return Ok(false);
        }
        self.fit_into_memory(&mut change, placement, state, source, &items).await;
        // This step cannot be made smaller.
        change.attempt.patience = Patience { at_least: UNPIN_PATIENCE * self.failures, doublings: self.failures };
        change.transfer(source, &items, next).await.map(|()| true)
    }
}

/// The map that begins the next stage towards a plan, unless that stage is under way. Only the last stage has the
/// version of the plan.
fn next_migration(map: &KeyMap, plan: &LayoutPlan) -> Option<KeyMap> {
    let layout = (map.plan_version < plan.version).then(|| map.layout.stage_towards(&plan.layout))?;
    let is_last = layout == plan.layout;
    if !is_last && map.migrations.last().is_some_and(|last| last.layout == layout) {
        return None;
    }
    let mut next = KeyMap { plan_version: if is_last { plan.version } else { map.plan_version }, ..map.clone() };
    next.migrations.push(Migration { layout, cursor: (PartitionId(0), 0) });
    Some(next)
}

/// The partitions whose nodes all have memory for `bytes` more, or also hold `source`, so that their usage does not
/// grow. Without this exemption, a full node would block the migration that relieves it.
async fn targets_with_memory(
    placement: &KeyPlacement,
    state: &MetadataState,
    source: PartitionId,
    bytes: u64,
) -> BTreeSet<PartitionId> {
    let loads = placement.router.node.status().await.loads;
    let nodes = |id| state.partition(id).into_iter().flat_map(|record| record.replicas()).map(|replica| replica.node);
    // The margin covers the age of the reports.
    let is_fine = |no: NodeNo| {
        nodes(source).any(|other| other == no)
            || loads.get(&no.0).is_some_and(|load| load.used_bytes + bytes < load.budget_bytes / 16 * 15)
    };
    (0..state.partitions.len() as u16).map(PartitionId).filter(|id| nodes(*id).all(is_fine)).collect()
}

/// What working memory can hold of items that move whole: one copy is prepared, and another is in the log.
fn whole_bytes_max(placement: &KeyPlacement) -> usize {
    Some(placement.router.memory.working_share_bytes() / 2).filter(|bytes| *bytes > 0).unwrap_or(usize::MAX)
}

fn item_bytes_max(placement: &KeyPlacement, state: &MetadataState) -> usize {
    let request_bytes = request_bytes_max(placement.router.node.settings().live());
    ITEM_BYTES_MAX.min(match state.level >= FeatureLevel::MIGRATION_IN_PIECES {
        // The pace of its pieces follows the share, and its lock must end within a second or so.
        true => whole_bytes_max(placement).saturating_mul(4).min(request_bytes / 2),
        false => whole_bytes_max(placement).min(request_bytes / 4),
    })
}

/// Tells the metadata group once all keys are where the plan says. After a failure, the next call does so again.
async fn report_if_reached(placement: &KeyPlacement, plan: &LayoutPlan) {
    let map = placement.router.routes.sharded_map();
    let is_due = !plan.is_reached && map.is_settled() && map.plan_version == plan.version;
    if let Some(metadata) = placement.router.routes.metadata().filter(|_| is_due) {
        let _ = metadata.propose(MetadataCommand::LayoutReached(plan.version)).await;
    }
}

/// Records that keys no longer move behind the cursors of scans, which wait for that.
async fn release_scans(placement: &KeyPlacement, map: &KeyMap) -> Result<(), AbortReason> {
    if !map.is_moving_back() {
        return Ok(());
    }
    let next = KeyMap { scan_epoch: map.scan_epoch + 1, ..map.clone() };
    Change::begin(placement, map, BTreeSet::new()).await?.commit(next).await
}

/// Whether the partitions that a plan adds have all their replicas. A new one begins with a single replica.
fn are_replicated(state: &MetadataState, plan: &LayoutPlan, map: &KeyMap) -> bool {
    let (known, wanted) = (map.partitions(), state.replicas().min(state.hosts().len()).max(1));
    let mut added = plan.layout.partitions().filter(|id| !known.contains(id));
    added.all(|id| state.partition(id).is_some_and(|record| record.voters.len() >= wanted))
}
