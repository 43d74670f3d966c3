//! One change of the key map: a distributed transaction that moves the keys concerned with it (decision 0040).

use super::KeyPlacement;
use crate::batch::own_keys;
use crate::commit::AbortReason;
use crate::commit::attempt::Attempt;
use bytes::BytesMut;
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_engine::CommandSpec;
use larder_engine::exec::encoded_batch;
use larder_engine::internal::migration::{
    EXPORT, IMPORT, LIST_RANGE, LOCK_RANGE, ListedItem, Listing, REMOVE_MOVED, SET_MAP,
};
use larder_engine::internal::pieces::{DEPART, EXPORT_PIECE, IMPORT_STAGED, STAGE};
use larder_engine::internal::transaction::Intent;
use larder_engine::internal::transaction::program::Step;
use larder_engine::internal::transaction::reads::string_of;
use larder_keyspace::key_map::{KeyMap, Ownership};
use larder_keyspace::transactions::LockMode;
use larder_protocol::scan;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::yield_now;

/// The items of one command, whose memory is prefetched together.
const COMMAND_ITEMS: usize = 32;
/// How long a step waits for earlier transactions on its keys.
const POLLS_MAX: u32 = 50;
const POLL_PAUSE: Duration = Duration::from_millis(1);

/// How large items move.
#[derive(Clone, Copy)]
pub(super) struct Pieces {
    /// The size of a piece. An item of more than twice that moves in pieces.
    pub bytes: usize,
    /// The share of working memory, up to which an item needs no room at an exempt target; 0 without a limit.
    pub share_bytes: usize,
}

impl Pieces {
    /// The pause after a piece. Logs are compacted every 25 ms, and must hold little of the share meanwhile.
    fn pause(self) -> Duration {
        const SHARE_TIME_US: usize = 400_000;
        Duration::from_micros((SHARE_TIME_US * self.bytes).checked_div(self.share_bytes).unwrap_or(0) as u64)
    }
}

/// A change of the key map that is under way.
pub(super) struct Change<'a> {
    placement: &'a KeyPlacement,
    pub attempt: Attempt<'a>,
    map: &'a KeyMap,
    /// The participants that are not locked yet.
    unlocked: BTreeSet<PartitionId>,
    /// What each participant runs before it sets its map.
    programs: BTreeMap<PartitionId, BytesMut>,
    /// The targets that may import although a replica is full.
    pub exempt: BTreeSet<PartitionId>,
    /// `None` if items move whole.
    pub pieces: Option<Pieces>,
    /// The number of pieces that each target has staged.
    staged: BTreeMap<PartitionId, u64>,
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

fn strings_of(reply: &[u8]) -> Vec<&[u8]> {
    scan::elements(reply).into_iter().flatten().flatten().filter_map(string_of).collect()
}

impl<'a> Change<'a> {
    /// Begins a change in which the first partition and `others` take part.
    pub async fn begin(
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
        Ok(Self {
            placement,
            attempt,
            map,
            unlocked: others,
            programs,
            exempt: BTreeSet::new(),
            pieces: None,
            staged: BTreeMap::new(),
        })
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
            } else if let Some(count) = self.staged.get(&partition) {
                // A further, empty piece fails if the target has lost its lock or any piece.
                let words = [&id[..], &count.to_le_bytes(), b""];
                encoded_batch::encode_words(&mut bytes, &STAGE, own_keys(DatabaseNo::FIRST), words);
            }
            (partition, bytes)
        });
        let requests = requests.collect();
        self.attempt.ask(requests).await.map(drop)
    }

    /// Locks the keys that leave `source` under `next`. Targets are locked with their imports, which saves each of them
    /// a log entry.
    pub async fn lock_source(&mut self, source: PartitionId, next: &KeyMap) -> Result<(), AbortReason> {
        self.lock([(source, BytesMut::new())].into(), next, None).await
    }

    /// An empty program for each participant that is not locked yet.
    fn rest(&self) -> BTreeMap<PartitionId, BytesMut> {
        self.unlocked.iter().map(|id| (*id, BytesMut::new())).collect()
    }

    /// The first locked items from a scan position on, once earlier transactions have released them.
    pub async fn list(&mut self, source: PartitionId, from: u64) -> Result<Listing, AbortReason> {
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

    /// Sends an item to its owner under `next` in pieces, and appends its import to `program`.
    async fn stage(
        &mut self,
        source: PartitionId,
        item: &ListedItem,
        next: &KeyMap,
        pieces: Pieces,
        program: &mut BytesMut,
    ) -> Result<(), AbortReason> {
        let (id, target, options) = (self.attempt.id.to_bytes(), next.partition_of(&item.key), own_keys(item.database));
        // A barrier in the first partition would otherwise abort the step after its last piece.
        self.lock(self.rest(), next, None).await?;
        let grows = !self.exempt.contains(&target) || item.bytes > pieces.share_bytes;
        let (mut cursor, mut count) = (Vec::new(), 0u64);
        loop {
            let (mut export, mut stage) = (BytesMut::new(), BytesMut::new());
            let words = [&id[..], &item.key, &cursor, &(pieces.bytes as u64).to_le_bytes()];
            encoded_batch::encode_words(&mut export, &EXPORT_PIECE, options, words);
            let replies = self.attempt.ask(vec![(source, export)]).await?.remove(0);
            let [piece, following, uses] = strings_of(replies.get(0))[..] else { return Err(AbortReason::Aborted) };
            let number = self.staged.entry(target).or_default();
            self.attempt.encode_prepare(&mut stage, item.database, grows, &[], &[]);
            encoded_batch::encode_words(&mut stage, &STAGE, options, [&id[..], &number.to_le_bytes(), piece]);
            (*number, count) = (*number + 1, count + 1);
            yield_now().await;
            self.attempt.ask(vec![(target, stage)]).await?;
            (self.placement.router.env.sleep)(pieces.pause()).await;
            if following.is_empty() {
                push(program, &IMPORT_STAGED, item.database, [&item.key[..], &count.to_le_bytes(), uses]);
                push(self.programs.entry(source).or_default(), &REMOVE_MOVED, item.database, [&item.key[..]]);
                return Ok(());
            }
            cursor = following.to_vec();
        }
    }

    /// Has the source count its items as working memory, since a node may apply the step in their target first.
    async fn depart(&mut self, source: PartitionId, bytes: u64) -> Result<(), AbortReason> {
        let (mut request, words) = (BytesMut::new(), [&self.attempt.id.to_bytes()[..], &bytes.to_le_bytes()]);
        encoded_batch::encode_words(&mut request, &DEPART, own_keys(DatabaseNo::FIRST), words);
        self.attempt.ask(vec![(source, request)]).await.map(drop)
    }

    /// Moves items to their owners under `next`, and commits that map.
    pub async fn transfer(
        mut self,
        source: PartitionId,
        items: &[ListedItem],
        mut next: KeyMap,
    ) -> Result<(), AbortReason> {
        let Some(first) = items.first() else { return self.commit(next).await };
        let (mut imports, mut placed) = (self.rest(), Vec::with_capacity(items.len()));
        for item in items {
            let target = next.partition_of(&item.key);
            match self.pieces.filter(|pieces| item.bytes > 2 * pieces.bytes) {
                Some(pieces) => self.stage(source, item, &next, pieces, imports.entry(target).or_default()).await?,
                None => placed.push(((item.database, target), item)),
            }
        }
        placed.sort_by_key(|(place, _)| *place);
        // The items of each command are in one database, and have one target.
        let groups = placed.chunk_by(|(one, _), (other, _)| one == other);
        let groups: Vec<_> = groups.flat_map(|all| all.chunks(COMMAND_ITEMS)).collect();
        let mut exports = BytesMut::new();
        for group in &groups {
            let (((database, _), _), keys) = (group[0], group.iter().map(|(_, item)| &item.key[..]));
            encoded_batch::encode_words(&mut exports, &EXPORT, own_keys(database), keys.clone());
            push(self.programs.entry(source).or_default(), &REMOVE_MOVED, database, keys);
        }
        // A local leader answers without suspending this task, so yield to other clients.
        yield_now().await;
        let replies = self.attempt.ask(Vec::from_iter((!exports.is_empty()).then_some((source, exports)))).await?;
        yield_now().await;
        for (at, group) in groups.iter().enumerate() {
            let (((database, target), _), reply) = (group[0], replies[0].get(at));
            let exported = string_of(reply).map_or_else(|| strings_of(reply), |item| vec![item]);
            if exported.len() != group.len() {
                return Err(AbortReason::Aborted);
            }
            let pairs = group.iter().zip(&exported).flat_map(|((_, item), exported)| [&item.key[..], exported]);
            push(imports.entry(target).or_default(), &IMPORT, database, pairs);
        }
        drop(replies);
        let bytes = items.iter().map(|item| item.bytes as u64).sum();
        if let Some(pieces) = self.pieces.filter(|_| !self.staged.is_empty()) {
            // Eviction has made room for the rest.
            self.depart(source, pieces.share_bytes.min(bytes as usize) as u64).await?;
        }
        let targets = || imports.iter().filter(|(_, program)| !program.is_empty()).map(|(target, _)| target);
        next.scan_epoch |= u64::from(targets().any(|target| *target < source));
        let grows = targets().any(|target| !self.exempt.contains(target));
        self.lock(imports, &next, grows.then_some(first.database)).await?;
        let stats = &self.placement.router.stats;
        self.commit(next).await?;
        stats.migrated_keys.add(items.len() as u64);
        stats.migrated_bytes.add(bytes);
        Ok(())
    }

    pub async fn commit(mut self, mut next: KeyMap) -> Result<(), AbortReason> {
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
