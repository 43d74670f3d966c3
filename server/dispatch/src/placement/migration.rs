//! Migrates keys to the planned layout (decision 0040).
//!
//! Every change of the key map is a distributed transaction that moves the keys concerned with it. It commits in the
//! first partition, and fails if a participant has had another change since. So a migrator has no state that must
//! survive, and two of them do no harm.

use super::KeyPlacement;
use crate::batch::{Failure, own_keys};
use crate::commit::AbortReason;
use crate::commit::attempt::{Attempt, Patience};
use bytes::BytesMut;
use larder_base::ids::{ClientId, DatabaseNo, NodeNo, PartitionId};
use larder_engine::CommandSpec;
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::exec::encoded_batch;
use larder_engine::internal::migration::{
    EXPORT, IMPORT, LIST_RANGE, LOCK_RANGE, ListedItem, Listing, REMOVE_MOVED, SET_MAP,
};
use larder_engine::internal::transaction::Intent;
use larder_engine::internal::transaction::program::Step;
use larder_engine::internal::transaction::reads::string_of;
use larder_keyspace::key_map::{END, KeyMap, Migration, Ownership};
use larder_keyspace::transactions::LockMode;
use larder_metadata::{LayoutPlan, MetadataCommand, MetadataState};
use larder_protocol::scan;
use larder_telemetry::WarningLimiter;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::yield_now;

/// A step moves about this many items, or this much memory. Other clients of a core wait for each phase of it.
const STEP_ITEMS: usize = 1024;
const STEP_BYTES: usize = 1024 * 1024;
/// The items of one command, whose memory is prefetched together.
const COMMAND_ITEMS: usize = 32;
/// The size of a step after a full node has refused one.
const SMALL_STEP_BYTES: usize = 16 * 1024;
/// Maximum listings to fill one step. A listing costs no log entry.
const LISTINGS_MAX: usize = 32;
/// A larger item would be locked for too long. It is pinned to its partition until it has shrunk.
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
/// How long a step waits for earlier transactions on its keys.
const POLLS_MAX: u32 = 50;
const POLL_PAUSE: Duration = Duration::from_millis(1);

/// A change of the key map that is under way.
struct Change<'a> {
    placement: &'a KeyPlacement,
    attempt: Attempt<'a>,
    map: &'a KeyMap,
    /// The participants that are not locked yet.
    unlocked: BTreeSet<PartitionId>,
    /// What each participant runs before it sets its map.
    programs: BTreeMap<PartitionId, BytesMut>,
    /// The targets that may import although a replica is full.
    exempt: BTreeSet<PartitionId>,
}

fn push<'a>(
    program: &mut BytesMut,
    spec: &'static CommandSpec,
    database: DatabaseNo,
    words: impl IntoIterator<Item = &'a [u8], IntoIter: Clone>,
) {
    let step = Step { spec, options: own_keys(database), seed: 0, now: None, wants_reply: false };
    step.encode_words(program, words);
}

impl<'a> Change<'a> {
    /// Begins a change in which the first partition and `others` take part.
    async fn begin(
        placement: &'a KeyPlacement,
        map: &'a KeyMap,
        mut others: BTreeSet<PartitionId>,
    ) -> Result<Self, AbortReason> {
        let intent = Intent { commit_partition: PartitionId(0), waits: false, mode: LockMode::Keys, writes: true };
        let mut attempt = Attempt::begin(&placement.resolver, intent);
        attempt.awaits_apply = true;
        others.insert(intent.commit_partition);
        // No key is locked for a step that a partition without a majority would hold up.
        let now_ns = placement.router.now().boot_ns;
        let doubtful: Vec<_> =
            others.iter().copied().filter(|id| !placement.router.liveness.is_responsive(*id, now_ns)).collect();
        placement.router.until_free(&doubtful, Some(&[])).await.map_err(AbortReason::Failed)?;
        let programs = others.iter().map(|id| (*id, BytesMut::new())).collect();
        Ok(Self { placement, attempt, map, unlocked: others, programs, exempt: BTreeSet::new() })
    }

    /// Locks the keys whose owners differ under `next` in these partitions, and prepares their programs. `growing` is
    /// the database that needs memory for those.
    async fn lock(
        &mut self,
        programs: BTreeMap<PartitionId, BytesMut>,
        next: &KeyMap,
        growing: Option<DatabaseNo>,
    ) -> Result<(), AbortReason> {
        let (id, next) = (self.attempt.id.to_bytes(), Arc::new(next.clone()));
        let requests = programs.into_iter().map(|(partition, program)| {
            let (mut bytes, growing) = (BytesMut::new(), growing.filter(|_| !program.is_empty()));
            self.attempt.encode_prepare(&mut bytes, growing.unwrap_or_default(), growing.is_some(), &program, &[]);
            if self.unlocked.remove(&partition) {
                let next = Ownership { partition, map: Arc::clone(&next) }.encode();
                let words = [&id[..], &self.map.last_change_of(partition).to_le_bytes(), &next];
                encoded_batch::encode_words(&mut bytes, &LOCK_RANGE, own_keys(DatabaseNo::FIRST), words);
            }
            (partition, bytes)
        });
        let requests = requests.collect();
        self.attempt.ask(requests).await.map(drop)
    }

    /// Locks the keys that leave `source` under `next`. Targets are locked with their imports, which saves each of them
    /// a log entry.
    async fn lock_source(&mut self, source: PartitionId, next: &KeyMap) -> Result<(), AbortReason> {
        self.lock([(source, BytesMut::new())].into(), next, None).await
    }

    /// An empty program for each participant that is not locked yet.
    fn rest(&self) -> BTreeMap<PartitionId, BytesMut> {
        self.unlocked.iter().map(|id| (*id, BytesMut::new())).collect()
    }

    /// The first locked items from a scan position on, once earlier transactions have released them.
    async fn list(&mut self, source: PartitionId, from: u64) -> Result<Listing, AbortReason> {
        let (mut bytes, id) = (BytesMut::new(), self.attempt.id.to_bytes());
        encoded_batch::encode_words(
            &mut bytes,
            &LIST_RANGE,
            own_keys(DatabaseNo::FIRST),
            [&id[..], &from.to_le_bytes()],
        );
        for _ in 0..POLLS_MAX {
            if let Some(listing) = string_of(self.attempt.ask(vec![(source, bytes.clone())]).await?[0].get(0)) {
                return Listing::decode(listing).ok_or(AbortReason::Aborted);
            }
            (self.placement.router.env.sleep)(POLL_PAUSE).await;
        }
        Err(AbortReason::HeldUp(source))
    }

    /// Moves items to their owners under `next`, and commits that map.
    async fn transfer(
        mut self,
        source: PartitionId,
        items: &[ListedItem],
        mut next: KeyMap,
    ) -> Result<(), AbortReason> {
        let Some(first) = items.first() else { return self.commit(next).await };
        let mut placed: Vec<_> =
            items.iter().map(|item| ((item.database, next.partition_of(&item.key)), item)).collect();
        placed.sort_by_key(|(place, _)| *place);
        // The items of each command are in one database, and have one target.
        let groups = placed.chunk_by(|(one, _), (other, _)| one == other);
        let groups: Vec<_> = groups.flat_map(|all| all.chunks(COMMAND_ITEMS)).collect();
        let (mut exports, mut imports) = (BytesMut::new(), self.rest());
        for group in &groups {
            let (((database, _), _), keys) = (group[0], group.iter().map(|(_, item)| &item.key[..]));
            encoded_batch::encode_words(&mut exports, &EXPORT, own_keys(database), keys.clone());
            push(self.programs.entry(source).or_default(), &REMOVE_MOVED, database, keys);
        }
        // A local leader answers without suspending this task, so yield to other clients.
        yield_now().await;
        let replies = self.attempt.ask(vec![(source, exports)]).await?.remove(0);
        yield_now().await;
        for (at, group) in groups.iter().enumerate() {
            let (((database, target), _), reply) = (group[0], replies.get(at));
            let exported: Vec<&[u8]> = match string_of(reply) {
                Some(item) => vec![item],
                None => scan::elements(reply).into_iter().flatten().flatten().filter_map(string_of).collect(),
            };
            if exported.len() != group.len() {
                return Err(AbortReason::Aborted);
            }
            let pairs = group.iter().zip(&exported).flat_map(|((_, item), exported)| [&item.key[..], exported]);
            push(imports.entry(target).or_default(), &IMPORT, database, pairs);
        }
        drop(replies);
        let targets = || imports.iter().filter(|(_, program)| !program.is_empty()).map(|(target, _)| target);
        next.scan_epoch |= u64::from(targets().any(|target| *target < source));
        let grows = targets().any(|target| !self.exempt.contains(target));
        self.lock(imports, &next, grows.then_some(first.database)).await?;
        let stats = &self.placement.router.stats;
        self.commit(next).await?;
        stats.migrated_keys.add(items.len() as u64);
        stats.migrated_bytes.add(items.iter().map(|item| item.bytes as u64).sum());
        Ok(())
    }

    async fn commit(mut self, mut next: KeyMap) -> Result<(), AbortReason> {
        self.lock(self.rest(), &next, None).await?;
        next.version = self.placement.router.now().tick.max(next.version + 1);
        next.changed_at.extend(self.programs.keys().map(|partition| (*partition, next.version)));
        let next = Arc::new(next);
        // The feeds cannot change while the first partition holds this step's lock.
        let feeds = self.placement.router.partition(PartitionId(0)).locked().await.keyspace.export_feeds();
        let programs = self.programs.into_iter().map(|(partition, mut program)| {
            let words: [&[u8]; 2] = [&Ownership { partition, map: Arc::clone(&next) }.encode(), &feeds];
            let is_new = partition.0 >= self.map.partition_count();
            push(&mut program, &SET_MAP, DatabaseNo::FIRST, words.into_iter().take(1 + usize::from(is_new)));
            (partition, program.freeze())
        });
        let programs = programs.collect();
        self.attempt.commit(programs, &[], ClientId::NONE).await?;
        self.placement.router.routes.observe_key_map(&next);
        Ok(())
    }
}

#[derive(Default)]
pub(crate) struct Migrator {
    /// The number of scan positions that the last step covered. The next step locks twice as many.
    width: Option<u64>,
    failures: u32,
    was_out_of_memory: bool,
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
        // A node holds the items of a step twice until it commits, and has them in a log. That must fit into the
        // reserve beside the writes of clients, or keys would be evicted for it.
        let reserve = placement.router.memory.reserve_bytes();
        let room = if self.was_out_of_memory { 0 } else { reserve.map_or(STEP_BYTES, |bytes| bytes / 4) };
        let step_bytes = room.clamp(SMALL_STEP_BYTES, STEP_BYTES);
        let (mut end, mut items) = (from, Vec::new());
        for _ in 0..LISTINGS_MAX {
            let listing = change.list(source, end).await?;
            end = listing.end;
            items.extend(listing.items.into_iter().filter(|item| map.position(&item.key) < end));
            let bytes: usize = items.iter().map(|item| item.bytes).sum();
            if end >= locked || items.len() > STEP_ITEMS * 3 / 4 || bytes >= step_bytes {
                break;
            }
            yield_now().await;
        }
        items.sort_by_cached_key(|item| map.position(&item.key));
        let mut bytes = 0;
        let last = items.iter().find(|item| {
            bytes += item.bytes;
            bytes >= step_bytes.min(item_bytes_max(placement))
        });
        let end = last.map_or(END, |item| map.position(&item.key) + 1).min(end).min(locked);
        items.truncate(items.partition_point(|item| map.position(&item.key) < end));
        let mut next = map.advanced((source, end));
        let too_large = items.iter().filter(|item| item.bytes > item_bytes_max(placement) && map.pins.len() < PINS_MAX);
        next.pins.extend(too_large.map(|item| (item.key.clone(), source)));
        items.retain(|item| !next.pins.contains_key(&item.key));
        // A large item ends a step early, which says little about the next.
        self.width = Some((end - from).max(self.width.unwrap_or(0) / 2));
        change.exempt = self.exempt_targets(placement, state, source, &items).await;
        // The next step after an overdue one is small, so only a slow link needs more time.
        change.attempt.patience.doublings = self.failures;
        change.transfer(source, &items, next).await
    }

    /// The targets at which the copy of `items` is working memory, so that no key is evicted for it. That is needed for
    /// a step with an item that is large beside the reserve, and after a refusal.
    async fn exempt_targets(
        &self,
        placement: &KeyPlacement,
        state: &MetadataState,
        source: PartitionId,
        items: &[ListedItem],
    ) -> BTreeSet<PartitionId> {
        let (memory, bytes) = (&placement.router.memory, items.iter().map(|item| item.bytes).sum::<usize>());
        let is_needed = self.was_out_of_memory || memory.reserve_bytes().is_some_and(|reserve| bytes > reserve / 2);
        // One copy is prepared, and another is in the log.
        match is_needed && bytes <= (memory.working_share_bytes() / 2).max(2 * SMALL_STEP_BYTES) {
            true => targets_with_memory(placement, state, source, bytes as u64).await,
            false => BTreeSet::new(),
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
        let bytes_max = if is_awaited { usize::MAX } else { item_bytes_max(placement) };
        let now_ns = placement.router.now().boot_ns;
        let due = map.pins.iter().nth(self.unpin_turn % map.pins.len()).filter(|_| now_ns >= self.unpin_due_ns);
        let Some((key, &source)) = due else { return Ok(false) };
        let mut next = map.clone();
        next.pins.remove(key);
        // All partitions take part in removing the last pin, so that they learn that no hash tag is divided any more.
        let others = if next.pins.is_empty() { map.partitions() } else { [source, next.partition_of(key)].into() };
        let mut change = Change::begin(placement, map, others).await?;
        change.lock_source(source, &next).await?;
        let items = change.list(source, map.position(key)).await?.items;
        if items.iter().any(|item| item.bytes > bytes_max) {
            (self.unpin_due_ns, self.unpin_turn) = (now_ns + UNPIN_PERIOD_NS, self.unpin_turn + 1);
            return Ok(false);
        }
        change.exempt = self.exempt_targets(placement, state, source, &items).await;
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

fn item_bytes_max(placement: &KeyPlacement) -> usize {
    ITEM_BYTES_MAX.min(request_bytes_max(placement.router.node.settings().live()) / 4)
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
