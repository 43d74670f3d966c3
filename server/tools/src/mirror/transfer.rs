//! Copies a batch of keys from the backlog, and makes room for protected keys at a full target.

use super::backlog::NO_WRITE;
use super::copier::{BATCH_KEYS, Copier, SECOND_NS, State, page};
use super::sink::{Sink, Written};
use crate::endpoint::model::{Base, Item, Key, Read, Result, Store};
use larder_base::planted::{Bug, planted};

/// A key of at least this size is throttled after each copy, so that it takes at most a tenth of the mirror's time.
const LARGE_BYTES: usize = 64 << 10;
const REST_FACTOR: u64 = 9;
/// Cap on the copy time per byte used for throttling. A slower copy has waited for something else, such as a failover.
const BYTE_NS_MAX: u64 = 1000;
/// How many long lists and streams are updated in one batch.
const UPDATES_MAX: usize = 16;
/// Maximum consecutive partial updates of a key. Beyond it, the key is copied whole, which always terminates.
const PARTIAL_UPDATES_MAX: u32 = 256;
/// Estimated time per byte of a stream's outline, at source and target together, for throttling.
const OUTLINE_BYTE_NS: u64 = 50;

/// What has become of a key in a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Unread,
    Again,
    Large,
    Done,
}

/// How long a key is throttled after a copy that took `took_ns`.
pub(super) fn rest_ns(bytes: usize, took_ns: u64) -> u64 {
    REST_FACTOR * took_ns.min(BYTE_NS_MAX * bytes as u64)
}

pub(super) fn size_of_item(item: Option<&Item>) -> usize {
    item.map_or(0, |item| item.payload.len())
}

impl State {
    /// Turns an unprotected key into `Omitted` while the target is full, so that its stale value there is deleted.
    pub(super) fn admit(&mut self, read: Read) -> Read {
        match read {
            Read::Present(Item { is_protected, .. }) | Read::Large { is_protected } => {
                self.has_protection |= is_protected;
                if is_protected || self.crowded_at.is_none() { read } else { Read::Omitted }
            }
            read => read,
        }
    }

    /// Records the result of a write, and returns whether the key is done.
    pub(super) fn record(&mut self, key: Key, item: Option<&Item>, written: Written, now_ns: u64) -> bool {
        match written {
            Written::Deferred(reason) => {
                let gives_way = reason.starts_with("OOM") && self.has_protection;
                if gives_way {
                    self.crowded_at = Some(self.health.maxmemory);
                    self.needs_room |= item.is_some_and(|item| item.is_protected);
                }
                self.copy_trouble = Some((format!("the target: {reason}"), now_ns));
                // Delay the retry, or deferred keys would fill every read, ahead of the deletes that make room.
                self.resting.entry(key).or_insert(now_ns + if gives_way { SECOND_NS / 10 } else { SECOND_NS });
                return false;
            }
            Written::Refused(reason) => drop(self.refused.insert(key, reason)),
            Written::Done => {
                self.refused.remove(&key);
                self.copied += 1;
                self.deleted += u64::from(item.is_none());
            }
        }
        true
    }
}

/// The item to write for a read (`None` deletes the key), and the reason if the key is unreadable. The result is `None`
/// for a deferred or large value.
pub(super) fn to_write(read: Read) -> Option<(Option<Item>, Option<String>)> {
    match read {
        Read::Deferred | Read::Large { .. } => None,
        Read::Present(item) => Some((Some(item), None)),
        Read::Absent | Read::Omitted => Some((None, None)),
        Read::Unreadable(reason) => Some((None, Some(reason))),
    }
}

/// A key that cannot be read is deleted, and counts as refused.
pub(super) fn unless_unreadable(written: Written, unreadable: Option<String>) -> Written {
    match (written, unreadable) {
        (Written::Done, Some(reason)) => Written::Refused(reason),
        (written, _) => written,
    }
}

impl<S: Store, T: Sink> Copier<'_, S, T> {
    /// Copies one batch of keys from the backlog. Returns whether it made progress.
    pub(super) async fn copy(&mut self) -> Result<bool> {
        let begun_ns = self.mirror.now_ns();
        let (times, keys): (Vec<_>, Vec<_>) = {
            let State { backlog, resting, lane, .. } = &mut *self.mirror.state.lock();
            resting.retain(|_, until_ns| *until_ns > begun_ns);
            backlog.take_keys(BATCH_KEYS, |key| !resting.contains_key(key) && !lane.has(key)).into_iter().unzip()
        };
        if keys.is_empty() {
            return Ok(false);
        }
        self.mirror.state.lock().in_flight = keys.len();
        let mut fates = vec![Fate::Unread; keys.len()];
        let advanced =
            async { Ok(self.update(&keys, &mut fates).await? | self.transfer(&keys, &mut fates).await?) }.await;
        let mut state = self.mirror.state.lock();
        state.in_flight = 0;
        for ((key, since_ns), fate) in keys.into_iter().zip(times).zip(fates) {
            match (fate, state.lane.rests_until(&key, begun_ns)) {
                (Fate::Done, _) => {}
                (Fate::Large, None) => {
                    state.lane.add(key, since_ns);
                    self.mirror.large_work.notify_one();
                    continue;
                }
                (Fate::Large, Some(until_ns)) => {
                    state.resting.insert(key.clone(), until_ns);
                    state.backlog.add_key(key, since_ns);
                }
                _ if advanced.is_err() && planted(Bug::MirrorDropsFailedWrites) => {}
                (Fate::Unread | Fate::Again, _) => state.backlog.add_key(key, since_ns),
            }
            state.backlog.finish(since_ns);
        }
        advanced
    }

    /// Patches the keys that have a `Base`. A key gets its next base only once the target has confirmed the patch.
    async fn update(&mut self, keys: &[Key], fates: &mut [Fate]) -> Result<bool> {
        let (mirror, mut updates, mut places) = (self.mirror, Vec::new(), Vec::new());
        let based = {
            let state = mirror.state.lock();
            Vec::from_iter((0..keys.len()).filter(|at| state.lane.bases.contains_key(&keys[*at])))
        };
        for (number, at) in based.into_iter().enumerate() {
            if number >= UPDATES_MAX {
                fates[at] = Fate::Again;
                continue;
            }
            let Some(base) = mirror.state.lock().lane.bases.remove(&keys[at]) else { continue };
            let update = self.source.read_update(&keys[at], base.cursor).await?;
            if let Some(update) = update.filter(|it| it.item.is_protected || mirror.state.lock().crowded_at.is_none()) {
                updates.push((keys[at].clone(), base, update));
                places.push(at);
            }
        }
        if updates.is_empty() {
            return Ok(false);
        }
        self.confirm_claim().await?;
        let (lengths, mut has_advanced) = (self.target.update(&updates).await?, false);
        let mut state = mirror.state.lock();
        for (((key, base, update), at), length) in updates.into_iter().zip(places).zip(lengths) {
            let Some(length) = length else { continue };
            (fates[at], has_advanced) = (if update.has_more { Fate::Again } else { Fate::Done }, true);
            state.copied += 1;
            let bytes = update.item.payload.len();
            if bytes >= LARGE_BYTES {
                state.resting.insert(key.clone(), mirror.now_ns() + rest_ns(bytes, OUTLINE_BYTE_NS * bytes as u64));
            }
            let (outline, partial_updates) = match update.has_more {
                true => (base.outline, base.partial_updates + 1),
                false => (update.item.payload.to_vec().into(), 0),
            };
            if update.cursor != 0 && partial_updates < PARTIAL_UPDATES_MAX {
                state.lane.bases.insert(key, Base { cursor: update.cursor, length, outline, partial_updates });
            }
        }
        Ok(has_advanced)
    }

    /// Reads and writes the keys that are still unread.
    async fn transfer(&mut self, keys: &[Key], fates: &mut [Fate]) -> Result<bool> {
        let unread = Vec::from_iter((0..keys.len()).filter(|at| fates[*at] == Fate::Unread));
        if unread.is_empty() {
            return Ok(false);
        }
        let (begun_ns, mut items, mut places) = (self.mirror.now_ns(), Vec::new(), Vec::new());
        let reads = self.source.read(&Vec::from_iter(unread.iter().map(|at| keys[*at].clone()))).await?;
        for (at, read) in unread.into_iter().zip(reads) {
            let read = self.mirror.state.lock().admit(read);
            fates[at] = if matches!(read, Read::Large { .. }) { Fate::Large } else { Fate::Again };
            if let Some((item, unreadable)) = to_write(read) {
                items.push((keys[at].clone(), item));
                places.push((at, unreadable));
            }
        }
        if items.is_empty() {
            return Ok(false);
        }
        self.confirm_claim().await?;
        let written = self.target.write(&items).await?;
        let (now_ns, mut state) = (self.mirror.now_ns(), self.mirror.state.lock());
        let bytes = items.iter().map(|(_, item)| size_of_item(item.as_ref())).sum::<usize>().max(1);
        if bytes < LARGE_BYTES {
            self.fastest_ns = self.fastest_ns.min(now_ns - begun_ns);
        }
        let network_ns = if self.fastest_ns == u64::MAX { 0 } else { self.fastest_ns };
        let byte_ns = (now_ns - begun_ns).saturating_sub(network_ns).div_ceil(bytes as u64);
        let mut has_advanced = false;
        for (((key, item), (at, unreadable)), written) in items.into_iter().zip(places).zip(written) {
            let size = size_of_item(item.as_ref());
            if size >= LARGE_BYTES {
                state.resting.insert(key.clone(), now_ns + rest_ns(size, byte_ns * size as u64));
            }
            if state.record(key, item.as_ref(), unless_unreadable(written, unreadable), now_ns) {
                (fates[at], has_advanced) = (Fate::Done, true);
            }
        }
        Ok(has_advanced)
    }

    /// If a protected key waits for memory, requeues a page of the target's keys, which deletes the unprotected ones.
    pub(super) async fn shed(&mut self) -> Result<()> {
        if std::mem::take(&mut self.mirror.state.lock().needs_room) {
            let keys = page(self.target, &self.mirror.scope, &mut self.shed_cursor).await?;
            self.is_repairing = true;
            let mut state = self.mirror.state.lock();
            keys.into_iter().for_each(|key| state.backlog.add_key(key, NO_WRITE));
        }
        Ok(())
    }
}
