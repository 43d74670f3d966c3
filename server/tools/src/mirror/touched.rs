//! Decides whether clients have written the keys that they have [touched](Sink::touched) at the target.
//!
//! Such a key is a *suspect* if it differs from the source's. It is cleared if the feed names it by its next complete
//! poll. Otherwise a client has written it, and the mirror stops. A scan repairs nothing until that is decided.

use super::copier::{BATCH_KEYS, Copier, SKEW_MS, State};
use super::equality::Equality;
use super::scan::{differing, item};
use super::sink::Sink;
use crate::endpoint::model::{Error, Key, Read, Result, Store};

impl State {
    /// Whether the key differs because it waits to be copied.
    pub(super) fn is_waiting(&self, key: &Key) -> bool {
        self.backlog.since(key).is_some() || self.lane.has(key)
    }
}

async fn read_whole(store: &mut impl Store, key: &Key) -> Result<Read> {
    match store.read(std::slice::from_ref(key)).await?.pop() {
        Some(Read::Large { .. }) => Ok(store.read_large(key, false).await?.0),
        read => Ok(read.unwrap_or(Read::Deferred)),
    }
}

impl<S: Store, T: Sink> Copier<'_, S, T> {
    /// Compares the keys that have been touched so far. Returns whether none is left to compare.
    pub(super) async fn compare_touched(&mut self) -> Result<bool> {
        let mirror = self.mirror;
        self.touched.extend(self.target.touched().await?);
        self.touched.retain(|key| !mirror.state.lock().is_waiting(key));
        while !self.touched.is_empty() {
            let (count, now_ms) = (self.touched.len(), mirror.env.unix_ms() + SKEW_MS);
            let first = count.saturating_sub(BATCH_KEYS);
            let mut deferred = self.touched[first..].to_vec();
            let mut found = differing(&mut deferred, self.source, self.target, now_ms).await?;
            let equality = Equality { tolerance: self.target.tolerance(), now_ms };
            for key in found.large {
                match [read_whole(self.source, &key).await?, read_whole(self.target, &key).await?] {
                    [Read::Deferred, _] | [_, Read::Deferred] => deferred.push(key),
                    [here, there] => found.keys.extend((!equality.is_same(item(&here), item(&there))).then_some(key)),
                }
            }
            let (now_ns, mut state) = (mirror.now_ns(), mirror.state.lock());
            for key in found.keys {
                if !state.is_waiting(&key) {
                    state.touched.entry(key).or_insert(now_ns);
                }
            }
            self.touched.splice(first.., deferred);
            if self.touched.len() == count {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Fails if a complete poll has left a suspect unexplained.
    pub(super) async fn judge_touched(&mut self) -> Result<()> {
        let written = {
            let State { touched, backlog, .. } = &*self.mirror.state.lock();
            touched.iter().find(|(_, found_ns)| **found_ns < backlog.polled_ns).map(|(key, _)| key.clone())
        };
        let Some(key) = written else { return Ok(()) };
        // A key that is gone may have been evicted or flushed, and no write is erased with it.
        if self.target.has(std::slice::from_ref(&key)).await? != [true] {
            self.mirror.state.lock().touched.remove(&key);
            return Ok(());
        }
        self.has_unexplained_change = true;
        self.renew().await.map_err(|error| match error {
            Error::Fatal(reason) => Error::Fatal(format!("{key} differs from the source's key. {reason}")),
            error => error,
        })
    }

    /// Whether it is settled that no client had written a key when the scan found those that are withheld.
    pub(super) async fn is_untouched(&mut self) -> Result<bool> {
        if self.withheld.compared_ns.is_none() && self.compare_touched().await? {
            self.withheld.compared_ns = Some(self.mirror.now_ns());
        }
        let state = self.mirror.state.lock();
        Ok(self.withheld.compared_ns.is_some_and(|at_ns| state.touched.values().all(|found_ns| *found_ns > at_ns)))
    }
}

/// Keys that a scan has found, and that may be repaired once no suspect is left from that time.
#[derive(Default)]
pub(super) struct Withheld {
    pub keys: Vec<Key>,
    pub are_at_target: bool,
    compared_ns: Option<u64>,
}

impl Withheld {
    pub fn new(keys: Vec<Key>, are_at_target: bool) -> Self {
        Self { keys, are_at_target, compared_ns: None }
    }
}
