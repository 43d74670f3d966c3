//! Finds the keys that differ between source and target, a page at a time, so that changes are copied in between.

use super::equality::Equality;
use crate::endpoint::model::{Item, Key, Read, Result, Scope, Store};
use larder_base::planted::{Bug, planted};
use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

/// The target's keys come first, so that a full target loses its extra keys before it gets new ones.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Target,
    Source,
    Done,
}

pub struct Scan<S: Store, T: Store> {
    scope: Scope,
    phase: Phase,
    source_cursor: S::Cursor,
    target_cursor: T::Cursor,
    /// The target's keys that have yet to be compared.
    page: Vec<Key>,
    /// The hashes of the target's keys.
    seen: HashSet<u64>,
    hasher: RandomState,
    pub visited: u64,
}

impl<S: Store, T: Store> Scan<S, T> {
    pub fn new(scope: Scope) -> Self {
        let (source_cursor, target_cursor, page, seen, hasher) = Default::default();
        Self { scope, phase: Phase::Target, source_cursor, target_cursor, page, seen, hasher, visited: 0 }
    }

    pub fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    pub fn is_at_target(&self) -> bool {
        self.phase == Phase::Target || !self.page.is_empty()
    }

    /// Returns some keys that have to be copied or deleted. It may be repeated after an error.
    pub async fn step(&mut self, source: &mut S, target: &mut T) -> Result<Vec<Key>> {
        if !self.is_at_target() {
            let (mut keys, more) = source.scan(&self.scope, &mut self.source_cursor).await?;
            self.visited += keys.len() as u64;
            self.phase = if more { Phase::Source } else { Phase::Done };
            keys.retain(|key| self.scope.contains(key) && !self.seen.contains(&self.hasher.hash_one(key)));
            return Ok(keys);
        }
        if self.page.is_empty() {
            let (keys, more) = target.scan(&self.scope, &mut self.target_cursor).await?;
            self.visited += keys.len() as u64;
            self.phase = if more { Phase::Target } else { Phase::Source };
            self.page = keys.into_iter().filter(|key| self.scope.contains(key)).collect();
            self.seen.extend(self.page.iter().map(|key| self.hasher.hash_one(key)));
        }
        let before = self.page.len();
        let Differences { mut keys, large } = differing(&mut self.page, source, target, 0).await?;
        keys.extend(large);
        // If every key was deferred, return the page uncompared: copying needs no comparison, and has its own retries.
        if self.page.len() == before {
            keys.append(&mut self.page);
        }
        Ok(keys)
    }
}

#[derive(Default)]
pub struct Differences {
    pub keys: Vec<Key>,
    /// Keys with large values. They were not compared, since that would take as long as copying them.
    pub large: Vec<Key>,
}

pub fn item(read: &Read) -> Option<&Item> {
    if let Read::Present(item) = read { Some(item) } else { None }
}

/// Compares keys as of `now_ms`. Deferred ones stay in `keys`.
pub async fn differing(
    keys: &mut Vec<Key>,
    source: &mut impl Store,
    target: &mut impl Store,
    now_ms: u64,
) -> Result<Differences> {
    let (mut found, equality) = (Differences::default(), Equality { tolerance: target.tolerance(), now_ms });
    if keys.is_empty() {
        return Ok(found);
    }
    let (mut deferred, mut asked, mut originals) = (Vec::new(), Vec::new(), Vec::new());
    for (key, read) in keys.iter().cloned().zip(source.read(keys).await?) {
        match read {
            Read::Deferred => deferred.push(key),
            Read::Large { .. } => found.large.push(key),
            read => {
                asked.push(key);
                originals.push(read);
            }
        }
    }
    if !found.large.is_empty() {
        let mut exist = target.has(&found.large).await?.into_iter();
        found.keys.extend(found.large.extract_if(.., |_| exist.next() != Some(true)));
    }
    let copies = target.read(&asked).await?;
    for (key, reads) in asked.into_iter().zip(originals.iter().zip(&copies)) {
        match reads {
            (_, Read::Deferred) => deferred.push(key),
            (Read::Present(_), Read::Large { .. }) => found.large.push(key),
            (Read::Unreadable(_), _) | (_, Read::Unreadable(_) | Read::Omitted | Read::Large { .. }) => {
                found.keys.push(key)
            }
            (Read::Absent, _) if planted(Bug::MirrorKeepsExtraKeys) => {}
            (here, there) => found.keys.extend((!equality.is_same(item(here), item(there))).then_some(key)),
        }
    }
    *keys = deferred;
    Ok(found)
}
