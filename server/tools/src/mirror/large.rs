//! The *lane*: a separate queue for large values. They are read concurrently with the batches of other keys, and
//! written in chunks between those batches.
//!
//! No batch copies a key while it is in the lane, so the key never reverts to an older state.

use super::copier::{Copier, IDLE_PERIOD, Mirror, SECOND_NS, State};
use super::sink::{Sink, Written};
use super::transfer::{rest_ns, size_of_item, to_write, unless_unreadable};
use crate::endpoint::model::{Base, Item, Key, Result, Store};
use crate::parts::WHOLE_BYTES_MAX;
use std::collections::{BTreeMap, VecDeque};

/// No further value is read while so many bytes wait to be written.
const READY_BYTES: usize = 4 << 20;
const BASES_MAX: usize = 4096;

/// A large value that was read.
pub(super) struct Assembly {
    key: Key,
    item: Option<Item>,
    unreadable: Option<String>,
    base: Option<Base>,
    /// Time spent reading and writing the value so far.
    took_ns: u64,
}

impl Assembly {
    fn bytes(&self) -> usize {
        size_of_item(self.item.as_ref())
    }
}

#[derive(Default)]
pub(super) struct Lane {
    /// All keys in the lane, with their backlog timestamps.
    times: BTreeMap<Key, u64>,
    unread: VecDeque<Key>,
    ready: VecDeque<Assembly>,
    /// Throttled keys, each with the time before which it is not copied whole again.
    rests: BTreeMap<Key, u64>,
    pub bases: BTreeMap<Key, Base>,
}

impl Lane {
    pub fn has(&self, key: &Key) -> bool {
        self.times.contains_key(key)
    }

    pub fn count(&self) -> usize {
        self.times.len()
    }

    pub fn keys(&self) -> impl Iterator<Item = (u64, &Key)> {
        self.times.iter().map(|(key, since_ns)| (*since_ns, key))
    }

    /// Takes over a key from the backlog, whose timestamp stays unfinished until the key leaves the lane.
    pub fn add(&mut self, key: Key, since_ns: u64) {
        self.times.insert(key.clone(), since_ns);
        self.unread.push_back(key);
    }

    pub fn rests_until(&self, key: &Key, now_ns: u64) -> Option<u64> {
        self.rests.get(key).copied().filter(|until_ns| *until_ns > now_ns)
    }

    pub fn end_rests(&mut self) {
        self.rests.clear();
    }

    fn next_unread(&mut self) -> Option<Key> {
        let has_room = self.ready.iter().map(Assembly::bytes).sum::<usize>() < READY_BYTES;
        self.unread.pop_front_if(|_| has_room)
    }
}

impl State {
    /// Takes a key out of the lane. Unless it `is_done`, it returns to the backlog.
    fn leave_lane(&mut self, key: Key, is_done: bool) {
        let Some(since_ns) = self.lane.times.remove(&key) else { return };
        if !is_done {
            self.backlog.add_key(key, since_ns);
        }
        self.backlog.finish(since_ns);
    }

    /// Ends the write of a large value. `written` is `None` if the write failed.
    fn conclude(&mut self, assembly: Assembly, written: Option<Written>, now_ns: u64) {
        let until_ns = now_ns + rest_ns(assembly.bytes(), assembly.took_ns);
        let Assembly { key, item, unreadable, base, .. } = assembly;
        self.lane.rests.retain(|_, until_ns| *until_ns > now_ns);
        self.lane.rests.insert(key.clone(), until_ns);
        if let Some(base) = base.filter(|_| written == Some(Written::Done)) {
            // The source keeps fewer value cursors than `BASES_MAX`, so some of these bases are stale.
            if self.lane.bases.len() >= BASES_MAX {
                self.lane.bases.clear();
            }
            self.lane.bases.insert(key.clone(), base);
        }
        let written = written.map(|written| unless_unreadable(written, unreadable));
        let is_done = written.is_some_and(|written| self.record(key.clone(), item.as_ref(), written, now_ns));
        self.leave_lane(key, is_done);
    }
}

impl Mirror {
    /// Reads the lane's values until the future is dropped, or returns the reason of a fatal error.
    pub(super) async fn read_large_values(&self, source: &mut impl Store) -> String {
        loop {
            let Some(key) = self.state.lock().lane.next_unread() else {
                self.large_work.notified().await;
                continue;
            };
            let begun_ns = self.now_ns();
            let (read, trouble) = match source.read_large(&key, true).await.map_err(|error| self.survive(error)) {
                Ok(read) => (Some(read), None),
                Err(Ok(trouble)) => (None, Some(trouble)),
                Err(Err(reason)) => return reason,
            };
            let has_failed = trouble.is_some();
            {
                let (now_ns, mut state) = (self.now_ns(), self.state.lock());
                state.copy_trouble = trouble.map(|trouble| (trouble, now_ns)).or(state.copy_trouble.take());
                match read.and_then(|(read, base)| Some((to_write(state.admit(read))?, base))) {
                    Some(((item, unreadable), base)) => {
                        let base = base.filter(|_| item.is_some());
                        state.lane.ready.push_back(Assembly {
                            key,
                            item,
                            unreadable,
                            base,
                            took_ns: now_ns - begun_ns,
                        });
                        self.work.notify_one();
                    }
                    None => {
                        state.resting.insert(key.clone(), now_ns + SECOND_NS / 10);
                        state.leave_lane(key, false);
                    }
                }
            }
            if has_failed {
                (self.env.sleep)(IDLE_PERIOD).await;
            }
        }
    }
}

impl<S: Store, T: Sink> Copier<'_, S, T> {
    /// Writes the next chunk of a large value, or several smaller values whole. Returns whether there was work.
    pub(super) async fn write_large(&mut self) -> Result<bool> {
        let mirror = self.mirror;
        if self.assembly.is_none() && mirror.state.lock().lane.ready.is_empty() {
            return Ok(false);
        }
        self.confirm_claim().await?;
        if let Some(assembly) = self.assembly.take() {
            return self.write_next_part(assembly, false).await.map(|()| true);
        }
        let (whole, divided) = {
            let ready = &mut mirror.state.lock().lane.ready;
            let whole = Vec::from_iter(std::iter::from_fn(|| ready.pop_front_if(|it| it.bytes() <= WHOLE_BYTES_MAX)));
            let divided = ready.pop_front_if(|_| whole.is_empty());
            (whole, divided)
        };
        mirror.large_work.notify_one();
        match divided {
            Some(assembly) => self.write_next_part(assembly, true).await?,
            None => self.write_whole(whole).await?,
        }
        Ok(true)
    }

    async fn write_whole(&mut self, all: Vec<Assembly>) -> Result<()> {
        let written = self.target.write(&Vec::from_iter(all.iter().map(|it| (it.key.clone(), it.item.clone())))).await;
        let (now_ns, mut state) = (self.mirror.now_ns(), self.mirror.state.lock());
        for (at, assembly) in all.into_iter().enumerate() {
            state.conclude(assembly, written.as_ref().ok().map(|all| all[at].clone()), now_ns);
        }
        written.map(drop)
    }

    async fn write_next_part(&mut self, mut assembly: Assembly, is_first: bool) -> Result<()> {
        let (begun_ns, item) = (self.mirror.now_ns(), assembly.item.clone().unwrap_or_default());
        let written = self.target.write_part(&assembly.key, &item, is_first).await;
        let now_ns = self.mirror.now_ns();
        assembly.took_ns += now_ns - begun_ns;
        match &written {
            Ok(None) => self.assembly = Some(assembly),
            _ => self.mirror.state.lock().conclude(assembly, written.clone().ok().flatten(), now_ns),
        }
        written.map(drop)
    }
}
