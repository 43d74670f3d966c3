//! Writes this node's copies to disk, and loads what an earlier start of the node has written (`saves`).

use super::assignment::Assignment;
use super::copies::Copies;
use super::directory::DirectoryState;
use super::resuming::Resuming;
use crate::ids::PartitionId;
use crate::journal::{Journal, remove, segments};
use crate::keyspace::Shape;
use crate::layout::Layout;
use crate::partition::view::View;
use crate::partition::{Purpose, Role, Unsaved};
use crate::raft::Origin;
use crate::saves::{Adoption, FILE_NAME, Kept, Position, SaveError, SaveFile, SaveWriter, Section};
use bytes::BytesMut;
use openraft::AsyncRuntime;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// How much is read from a copy under one hold of its lock.
const PIECE_BYTES: usize = 64 * 1024;
/// Items that change while a copy is saved are held as they were. If they take more than this, saving has failed.
const BACKLOG_BYTES_MAX: usize = 1 << 30;
/// While they take more than this, saving does not pause.
const BACKLOG_BYTES_GENTLE: usize = 8 << 20;
/// A pause is so many times as long as the work before it, unless the copy is to be sent to another node. The disk rests for as long
/// as it was waited for.
const RESTS: u32 = 12;
/// A step that took very long has waited for the lock.
const REST_MAX: Duration = Duration::from_millis(100);
/// Pause before a busy copy is looked at again, and how long one is waited for.
const LOOK_PERIOD: Duration = Duration::from_millis(10);
const BUSY_MAX: Duration = Duration::from_secs(600);
const BUSY_AT_END_MAX: Duration = Duration::from_secs(2);
/// How long a save that nobody waits for lets a copy be sent at its pace, before it has that hurried.
const GENTLE_WAIT: Duration = Duration::from_secs(60);
/// How often saving begins again because keys were joined or spread meanwhile.
const ATTEMPTS: usize = 10;

/// How items are saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pace {
    /// Clients are served meanwhile: a pause follows each step.
    Gentle,
    /// Somebody waits for it.
    Fast,
    /// Nobody is served any more.
    Last,
}

/// What became of a partition.
enum Saved {
    /// It is in the file, with this layout.
    Written(Layout),
    /// The file has what was saved earlier.
    Copied,
    /// There is nothing.
    Nothing,
    /// Keys have moved meanwhile.
    Interrupted,
}

impl<RT: AsyncRuntime> Copies<RT> {
    /// Says what this node had saved before it started, and where it logs what changes from now on.
    pub fn set_kept(&self, kept: Arc<Kept>, journal: Option<Arc<Journal>>) {
        let _ = self.kept.set(kept);
        if let Some(journal) = journal {
            self.routes.set_journal(&journal);
            let _ = self.host.journal.set(journal);
        }
    }

    /// This node's log on disk, if it has one.
    pub fn journal(&self) -> Option<&Arc<Journal>> {
        self.host.journal.get()
    }

    pub fn kept(&self) -> Option<&Arc<Kept>> {
        self.kept.get()
    }

    /// How far the saved items of each partition had come that this node can load; `None` if it does not know yet.
    pub(super) fn saved_positions(&self) -> Option<Vec<(PartitionId, Position)>> {
        self.kept.get().map_or(Some(Vec::new()), |kept| kept.positions(self.host.world.work))
    }

    /// Begins a partition, of which this node has the only copy and no items, with those that were saved. Returns false if there are
    /// none. Until they are loaded the partition has no leader.
    pub(super) fn load(self: &Arc<Self>, id: PartitionId, assignment: &Assignment, shape: Shape) -> bool {
        let (generation, copy) = (assignment.generation, assignment.copy);
        let loading = Some((generation, copy));
        let slot = &self.slots[id.index()];
        if *slot.loading.lock() == loading {
            return true;
        }
        let Some(kept) = self.kept.get().cloned() else { return false };
        match kept.position(id) {
            // What was saved in this generation is older than what the node has lost of it.
            Ok(position) if position.is_none_or(|position| position.generation >= generation) => return false,
            Ok(_) => {}
            // Whoever looks at the partition next tries again.
            Err(_) => return true,
        }
        *slot.loading.lock() = loading;
        *slot.begun.lock() = loading;
        let origin = match kept.position_as(id, shape) {
            Some(position) => Origin::Earlier((position.generation, position.applied)),
            None => Origin::Elsewhere,
        };
        let partition = Arc::clone(self.partition(id));
        partition.set_loading(true);
        let copies = Arc::clone(self);
        (self.cores[self.core_of(id)])(Box::pin(async move {
            let turn = copies.loads.acquire().await;
            let (done, loaded) = oneshot::channel();
            let (partitions, tick, asleep) =
                (copies.slots.len() as u16, copies.host.world.tick, Arc::clone(&partition));
            partition.run_off_core(move || {
                let loaded = kept.load(id, partitions, shape, asleep.seed(), tick());
                let ready = loaded.map(|items| {
                    items.map(|(mut keyspace, clock)| {
                        // What takes long is done before anybody needs the lock.
                        keyspace.succeed(&asleep.lock().keyspace);
                        (keyspace, clock)
                    })
                });
                let _ = done.send(ready);
            });
            let loaded = loaded.await;
            drop(turn);
            let slot = &copies.slots[id.index()];
            let _turn = slot.turn.lock().await;
            let is_current = slot.loading.lock().take_if(|now| Some(*now) == loading).is_some();
            partition.set_loading(false);
            if !is_current || partition.role() != Role::Absent {
                if let (Ok(Ok(Some((keyspace, _)))), Some(kept)) = (loaded, copies.kept()) {
                    kept.give_back(id, keyspace);
                }
                return;
            }
            let items = match loaded {
                Ok(Ok(items)) => items,
                Ok(Err(error)) => {
                    // The file was whole before: the disk has failed since.
                    tracing::error!(partition = id.0, %error, "the partition begins without its items");
                    copies.kept().inspect(|kept| kept.keep_copy());
                    None
                }
                Err(_) => None,
            };
            if let Some((keyspace, _)) = &items {
                tracing::info!(partition = id.0, keys = keyspace.total_len(), "loaded the saved items");
            }
            let items = items.map(|(keyspace, clock)| (keyspace, clock, origin));
            copies.begin_first(id, (generation, copy), shape, items).await;
            copies.kept().inspect(|kept| kept.end(id));
        }));
        true
    }

    /// Forgets that a partition is being loaded, since something else was decided.
    pub(super) fn call_off_loading(&self, id: PartitionId) {
        *self.slots[id.index()].loading.lock() = None;
        *self.slots[id.index()].resuming.lock() = Resuming::Over;
    }

    /// Says whether nodes save their items when they stop. Then leaders keep the entries that a node misses while it restarts.
    pub fn set_saves_at_stop(&self, saves: bool) {
        self.host.saves_at_stop.store(saves, Ordering::Relaxed);
    }

    /// Says whether a gentle save has to end at once, with [`SaveError::GaveWay`].
    pub fn set_save_gives_way(&self, gives_way: bool) {
        self.save_gives_way.store(gives_way, Ordering::Relaxed);
    }

    fn may_go_on(&self, pace: Pace) -> Result<(), SaveError> {
        if pace == Pace::Gentle && self.save_gives_way.load(Ordering::Relaxed) {
            Err(SaveError::GaveWay)
        } else {
            Ok(())
        }
    }

    /// Writes all copies of this node to the file in `directory`. Returns its length. For a thread that serves no connections.
    pub fn save(&self, directory: &Path, state: &DirectoryState, pace: Pace) -> Result<u64, SaveError> {
        let path = directory.join(FILE_NAME);
        let cluster = state.cluster.as_ref().map(|cluster| cluster.id).unwrap_or_default();
        for _ in 0..ATTEMPTS {
            let changes = self.host.journal.get().map(|journal| Changes::begin(journal, self.slots.len()));
            let mut writer = SaveWriter::create(&path, cluster)?;
            if pace == Pace::Gentle {
                writer.be_gentle();
            }
            let (mut layout, mut is_whole, mut is_copied) = (None, true, false);
            for id in (0..self.slots.len() as u16).map(PartitionId) {
                match self.save_one(&mut writer, state, id, pace)? {
                    Saved::Written(its) => is_whole &= *layout.get_or_insert(its) == its,
                    Saved::Copied => is_copied = true,
                    Saved::Nothing => {}
                    Saved::Interrupted => is_whole = false,
                }
                if !is_whole {
                    break;
                }
            }
            if !is_whole {
                // In a file of two layouts a key could be missing, or be there twice.
                std::thread::sleep(LOOK_PERIOD * 10);
                continue;
            }
            let saved = writer.sections().iter().map(|section| (section.partition, section.position)).collect();
            let mut bytes = 0;
            let finish = || {
                bytes = writer.finish()?;
                // What was not loaded yet is in the new file, too.
                if is_copied { SaveFile::open(&path) } else { Ok(None) }
            };
            match self.kept.get() {
                Some(kept) => kept.replace(finish)?,
                None => drop(finish()?),
            }
            Adoption::of(directory).end();
            match changes {
                Some(changes) => changes.forget(&saved, |id| self.partition(id).last_applied().is_none()),
                // That of an earlier start, which kept one. If it cannot be listed, the next save removes it.
                None => remove(segments(directory).unwrap_or_default().into_iter()),
            }
            return Ok(bytes);
        }
        let source = std::io::Error::other("keys were joined or spread all the time");
        Err(SaveError::Io { path, source })
    }

    fn save_one(
        &self,
        writer: &mut SaveWriter,
        state: &DirectoryState,
        id: PartitionId,
        pace: Pace,
    ) -> Result<Saved, SaveError> {
        let begun_at = Instant::now();
        let busy_max = if pace == Pace::Last { BUSY_AT_END_MAX } else { BUSY_MAX };
        loop {
            self.may_go_on(pace)?;
            let begun = *self.slots[id.index()].begun.lock();
            let (applied, mut view) = match self.partition(id).view_to_save(pace == Pace::Last) {
                Ok(opened) => opened,
                Err(why) if (why == Unsaved::Busy || self.is_beginning(id)) && begun_at.elapsed() < busy_max => {
                    if pace != Pace::Gentle || begun_at.elapsed() > GENTLE_WAIT {
                        self.partition(id).want_view(Purpose::Saving);
                    }
                    std::thread::sleep(LOOK_PERIOD);
                    continue;
                }
                Err(Unsaved::Busy | Unsaved::NotHere) => return self.copy_earlier(writer, state, id),
            };
            let Some((generation, _)) = begun.filter(|_| *self.slots[id.index()].begun.lock() == begun) else {
                // The copy was replaced by another one.
                continue;
            };
            let layout = view.shape().layout;
            let applied = applied.map_or((0, 0, 0), |id| (id.leader_id.term, id.leader_id.node_id, id.index));
            let is_final = pace == Pace::Last;
            let position = Position {
                layout,
                generation,
                applied,
                saved_ms: self.host.world.unix_ms(),
                is_final,
                is_logged: false,
                has_gap: false,
            };
            let is_whole = write_view(writer, id, position, &mut view, |work, waited| {
                if pace == Pace::Gentle
                    && self.partition(id).lock().keyspace.view_backlog_bytes() < BACKLOG_BYTES_GENTLE
                {
                    let rests = if self.partition(id).is_view_wanted(Purpose::Sending) { 1 } else { RESTS };
                    std::thread::sleep((work * rests + waited).min(REST_MAX));
                }
                self.may_go_on(pace)
            })?;
            return Ok(if is_whole { Saved::Written(layout) } else { Saved::Interrupted });
        }
    }

    /// Whether a partition is about to begin with items that are nowhere else.
    fn is_beginning(&self, id: PartitionId) -> bool {
        self.kept.get().is_some_and(|kept| kept.is_lent(id))
    }

    /// Keeps what was saved earlier of a partition that this node should hold and has nothing of: it may not be loaded yet.
    fn copy_earlier(
        &self,
        writer: &mut SaveWriter,
        state: &DirectoryState,
        id: PartitionId,
    ) -> Result<Saved, SaveError> {
        let me = self.me.node;
        let should_be_here = |record: &super::directory::PartitionRecord| {
            record.voters.is_empty() || record.target.contains(&me) || record.copies().any(|copy| copy.node == me)
        };
        // Looking at what was saved may mean to repeat a long log.
        let kept = self.kept.get().filter(|_| state.partition(id).is_some_and(should_be_here));
        let earlier = kept.map(|kept| kept.section(id)).transpose()?.flatten();
        let Some((file, section)) = earlier else { return Ok(Saved::Nothing) };
        match writer.copy(&file, &section) {
            Ok(()) => Ok(Saved::Copied),
            Err(SaveError::Damaged { .. }) => {
                writer.take_back();
                Ok(Saved::Nothing)
            }
            Err(error) => Err(error),
        }
    }
}

/// Writes what a view shows as a section. `pause` is called after each piece, with the time that went into work and into waiting for the
/// disk. Returns false if the keys have gone elsewhere meanwhile.
pub(super) fn write_view(
    writer: &mut SaveWriter,
    id: PartitionId,
    position: Position,
    view: &mut View,
    pause: impl Fn(Duration, Duration) -> Result<(), SaveError>,
) -> Result<bool, SaveError> {
    let mut section = Section::new(id, position, view.clock(), view.shape());
    section.early = view.early().map(|early| (early.leader_id.term, early.leader_id.node_id, early.seed));
    writer.begin(section);
    let mut piece = BytesMut::with_capacity(PIECE_BYTES + 4096);
    loop {
        piece.clear();
        let step = Instant::now();
        let Some(more) = view.read_at_once(PIECE_BYTES, BACKLOG_BYTES_MAX, &mut piece) else { return Ok(false) };
        writer.frame(&piece)?;
        if !more {
            return Ok(true);
        }
        let waited = writer.take_waited();
        pause(step.elapsed().saturating_sub(waited), waited)?;
    }
}

/// The log of changes up to the moment at which saving has begun.
struct Changes<'a> {
    journal: &'a Journal,
    /// The first file that has later changes.
    next: Option<u64>,
    /// For each partition, how often its items had come from elsewhere.
    gaps: Vec<u64>,
}

impl<'a> Changes<'a> {
    fn begin(journal: &'a Journal, partitions: usize) -> Self {
        let gaps = (0..partitions as u16).map(|id| journal.gaps_of(PartitionId(id))).collect();
        Self { journal, next: journal.begin_file(), gaps }
    }

    /// Removes what is saved. Of a partition that this node has nothing of, no changes are needed either.
    fn forget(self, saved: &BTreeMap<PartitionId, Position>, has_nothing: impl Fn(PartitionId) -> bool) {
        for (id, gaps) in (0..).map(PartitionId).zip(self.gaps) {
            self.journal.mend(id, gaps);
        }
        if let Some(next) = self.next {
            self.journal.forget(next, |id, generation, index| match saved.get(&id) {
                Some(position) => (generation, index) <= (position.generation, position.applied.2),
                None => has_nothing(id),
            });
        }
    }
}
