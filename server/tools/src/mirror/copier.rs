//! The two loops of a mirror. One polls the feed into the backlog. The other takes keys from it, reads their present
//! state and writes that to the target.
//!
//! A key never goes back, since a write ends before the next read begins, and a failed write is never repeated: its
//! keys are read again.

use super::backlog::{Backlog, NO_WRITE, UNKNOWN};
use super::model::{Definitions, Error, Feed, Item, Key, LEASE_KEY, Read, Result, Scope, Sink, Store, Written};
use super::scan::{Scan, differing};
use larder_base::env::Env;
use larder_base::planted::{Bug, planted};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::Notify;

const SECOND_NS: u64 = 1_000_000_000;
const BATCH_KEYS: usize = 4096;
/// So many pages of a scan fill a batch.
const SOURCE_PAGES: usize = 4;
/// The period of polls while keys change, and otherwise.
const POLL_PERIOD: Duration = Duration::from_millis(20);
const IDLE_PERIOD: Duration = Duration::from_millis(50);
/// Trouble is shown until it has not recurred for this long.
const TROUBLE_NS: u64 = 2 * SECOND_NS;
/// The time from a scan or an audit to the next audit.
const AUDIT_NS: u64 = 60 * SECOND_NS;
/// Clocks differ, so an audit ignores what expires this soon.
const SKEW_MS: u64 = 5000;
/// A key of this size rests after each copy, so that it takes at most a tenth of the time.
const LARGE_BYTES: usize = 64 << 10;
const REST_FACTOR: u64 = 9;
/// A copy that takes longer than this for each byte has waited for something else, such as a failover.
const BYTE_NS_MAX: u64 = 1000;

/// Counters and problems, for display.
#[derive(Default)]
pub struct Report {
    /// The boot time before which all acknowledged writes are at the target. `None` until a full scan has ended.
    pub synced_ns: Option<u64>,
    pub pending: usize,
    /// The writes to the target, and the deletes among them.
    pub copied: u64,
    pub deleted: u64,
    pub scans: u64,
    pub scanned: u64,
    pub evicted: u64,
    /// How many keys and definitions the target cannot hold, and the first of them with its reason.
    pub refused: usize,
    pub first_refused: Option<String>,
    /// Each function library and search index among them.
    pub refused_definitions: Vec<String>,
    /// Why the mirror cannot proceed.
    pub trouble: Option<String>,
    /// Why the target may differ all the same.
    pub drift: Option<String>,
    /// The large key that has waited longest, if that is more than a second.
    pub slowest: Option<Key>,
}

#[derive(Default)]
struct State {
    backlog: Backlog,
    /// Keys that are not copied before this time.
    resting: BTreeMap<Key, u64>,
    /// Whether the next tick is due at once.
    is_urgent: bool,
    /// Keys that an audit has found to differ, and that the feed has not named since.
    suspects: BTreeSet<Key>,
    refused: BTreeMap<Key, String>,
    refused_definitions: Vec<String>,
    /// When the last comparison of the definitions began.
    definitions_ns: u64,
    feed_trouble: Option<String>,
    copy_trouble: Option<(String, u64)>,
    drift: Option<String>,
    copied: u64,
    deleted: u64,
    /// How many keys are being copied.
    in_flight: usize,
    /// When the last successful renewal of the lease began.
    renewed_ns: u64,
    scans: u64,
    scanned: u64,
    evicted: u64,
}

pub struct Mirror {
    env: Env,
    scope: Scope,
    /// Whether the feed misses some changes, so that full scans take the place of audits.
    has_lossy_feed: bool,
    state: Mutex<State>,
    work: Notify,
}

impl Mirror {
    pub fn new(env: Env, scope: Scope, has_lossy_feed: bool) -> Self {
        Self { env, scope, has_lossy_feed, state: Mutex::default(), work: Notify::new() }
    }

    fn now_ns(&self) -> u64 {
        (self.env.boot_ns)()
    }

    pub fn report(&self) -> Report {
        let state = self.state.lock();
        let key = state.refused.first_key_value().map(|(key, reason)| format!("{key}: {reason}"));
        let slowest = state.resting.keys().filter_map(|key| Some((state.backlog.since(key)?, key))).min();
        // A target that does not answer may have lost its keys, even if the source is idle.
        let confirmed_ns = Some(state.renewed_ns).filter(|ns| ns + 2 * TROUBLE_NS < self.now_ns());
        Report {
            synced_ns: Some(state.backlog.synced_ns().min(confirmed_ns.unwrap_or(NO_WRITE)))
                .filter(|ns| *ns != UNKNOWN),
            pending: state.backlog.pending() + state.in_flight,
            copied: state.copied,
            deleted: state.deleted,
            scans: state.scans,
            scanned: state.scanned,
            evicted: state.evicted,
            refused: state.refused.len() + state.refused_definitions.len(),
            first_refused: key.or_else(|| state.refused_definitions.first().cloned()),
            refused_definitions: state.refused_definitions.clone(),
            trouble: state.feed_trouble.clone().or_else(|| Some(state.copy_trouble.as_ref()?.0.clone())),
            drift: state.drift.clone(),
            slowest: slowest.filter(|it| self.now_ns().saturating_sub(it.0) > SECOND_NS).map(|it| it.1.clone()),
        }
    }

    /// Waits, while [`Mirror::run`] goes on, until all writes that were acknowledged by now are at the target.
    pub async fn catch_up(&self) {
        let goal_ns = self.now_ns();
        if self.has_lossy_feed || self.state.lock().drift.is_some() {
            self.state.lock().backlog.add_scan(self.scope.clone(), goal_ns);
        }
        let has_arrived = || {
            let mut state = self.state.lock();
            let has_keys = state.backlog.synced_ns() > goal_ns;
            if state.copy_trouble.is_none() {
                state.resting.clear();
            }
            state.is_urgent = has_keys && state.definitions_ns <= goal_ns;
            has_keys && !state.is_urgent
        };
        while !has_arrived() {
            (self.env.sleep)(POLL_PERIOD).await;
        }
    }

    /// Copies until it is dropped, or returns why it must not go on.
    pub async fn run<S: Store, T: Sink>(&self, feed: &mut impl Feed, source: &mut S, target: &mut T) -> String {
        let (scan, audit, definitions, ticked_ns) = Default::default();
        let copier = Copier { mirror: self, source, target, scan, audit, definitions, ticked_ns, fastest_ns: u64::MAX };
        tokio::select! {
            biased;
            reason = self.poll(feed) => reason,
            reason = copier.run() => reason,
        }
    }

    async fn poll(&self, feed: &mut impl Feed) -> String {
        let started_ns = self.now_ns();
        loop {
            let (begun_ns, mut period) = (self.now_ns(), IDLE_PERIOD);
            let trouble = match feed.poll().await {
                Ok(changes) => {
                    let mut state = self.state.lock();
                    if !changes.keys.is_empty() || !changes.scans.is_empty() {
                        period = POLL_PERIOD;
                        self.work.notify_one();
                    }
                    changes.keys.iter().for_each(|key| _ = state.suspects.remove(key));
                    state.backlog.add_changes(changes, &self.scope, begun_ns);
                    let is_stuck = begun_ns > state.backlog.polled_ns.max(started_ns) + TROUBLE_NS;
                    is_stuck.then(|| "a part of the source does not report its changes".to_owned())
                }
                Err(error) => match self.survive(error) {
                    Ok(reason) => Some(reason),
                    Err(reason) => return reason,
                },
            };
            self.state.lock().feed_trouble = trouble;
            (self.env.sleep)(period.saturating_sub(Duration::from_nanos(self.now_ns() - begun_ns))).await;
        }
    }

    /// The reason of an error, as `Err` if it ends the mirror.
    fn survive(&self, error: Error) -> std::result::Result<String, String> {
        match error {
            Error::Transient(reason) => Ok(reason),
            Error::Reset(reason) => {
                self.state.lock().backlog.add_scan(self.scope.clone(), UNKNOWN);
                Ok(reason)
            }
            Error::Fatal(reason) => Err(reason),
        }
    }
}

/// Fails if another mirror writes to `source`: two in opposite directions would echo for ever.
pub async fn check_echo(source: &mut impl Store) -> Result<()> {
    match source.read(&[Key::new(0, LEASE_KEY.as_bytes())]).await?.first() {
        Some(Read::Present(_)) => Err(Error::Fatal(format!(
            "the source is itself the target of a mirror, so changes could echo. Finish that one first; if it was \
             killed, its key {LEASE_KEY} expires within seconds"
        ))),
        Some(Read::Unreadable(reason)) => Err(Error::Fatal(format!("the source's keys cannot be read: {reason}"))),
        _ => Ok(()),
    }
}

/// Where the next audit takes its samples, and when the last one or the last scan ended.
#[derive(Default)]
struct Audit<S, T> {
    source_cursor: S,
    target_cursor: T,
    at_ns: u64,
    /// The evictions for which a scan was ordered.
    evicted: u64,
}

struct Copier<'a, S: Store, T: Sink> {
    mirror: &'a Mirror,
    source: &'a mut S,
    target: &'a mut T,
    scan: Option<(Scan<S, T>, u64)>,
    audit: Audit<S::Cursor, T::Cursor>,
    /// The definitions that the target was last given.
    definitions: Option<Definitions>,
    ticked_ns: Option<u64>,
    /// The shortest round, which is about that of the network.
    fastest_ns: u64,
}

impl<S: Store, T: Sink> Copier<'_, S, T> {
    async fn run(mut self) -> String {
        let mirror = self.mirror;
        self.audit.at_ns = mirror.now_ns();
        loop {
            match self.round().await.map_err(|error| mirror.survive(error)) {
                Ok(has_advanced) => {
                    mirror.state.lock().copy_trouble.take_if(|(_, at_ns)| *at_ns + TROUBLE_NS < mirror.now_ns());
                    if !has_advanced {
                        mirror.env.timeout(POLL_PERIOD, mirror.work.notified()).await;
                    }
                }
                Err(Ok(reason)) => {
                    mirror.state.lock().copy_trouble = Some((reason, mirror.now_ns()));
                    (mirror.env.sleep)(IDLE_PERIOD).await;
                }
                Err(Err(reason)) => return reason,
            }
        }
    }

    /// Returns whether it has done anything.
    async fn round(&mut self) -> Result<bool> {
        let is_urgent = std::mem::take(&mut self.mirror.state.lock().is_urgent);
        if is_urgent || self.ticked_ns.is_none_or(|at_ns| at_ns + SECOND_NS <= self.mirror.now_ns()) {
            let ticked = self.tick().await;
            self.ticked_ns = Some(self.mirror.now_ns());
            ticked?;
        }
        let has_advanced = self.copy().await? | self.scan().await?;
        for _ in 1..SOURCE_PAGES {
            if self.scan.as_ref().is_some_and(|(scan, _)| !scan.is_at_target()) {
                self.scan().await?;
            }
        }
        Ok(has_advanced)
    }

    /// The work of each second.
    async fn tick(&mut self) -> Result<()> {
        let (begun_ns, evicted) = (self.mirror.now_ns(), self.target.keep_alive().await?);
        self.mirror.state.lock().evicted = evicted;
        self.mirror.state.lock().renewed_ns = begun_ns;
        check_echo(self.source).await?;
        let definitions =
            Definitions { libraries: self.source.libraries().await?, indexes: self.source.indexes().await? };
        if self.definitions.as_ref() != Some(&definitions) {
            self.definitions = None;
            let refused = self.target.set_definitions(&definitions).await?;
            (self.mirror.state.lock().refused_definitions, self.definitions) = (refused, Some(definitions));
        }
        self.mirror.state.lock().definitions_ns = begun_ns;
        if self.is_audit_due() { self.audit().await } else { Ok(()) }
    }

    /// Concludes the last audit, and orders a scan if the target has changed by itself.
    fn is_audit_due(&mut self) -> bool {
        let (mirror, mut state) = (self.mirror, self.mirror.state.lock());
        let has_evicted = state.evicted > self.audit.evicted;
        if has_evicted {
            state.drift = Some("the target evicts keys: raise its maxmemory".into());
        }
        if self.scan.is_some() || state.backlog.has_scans() || state.backlog.polled_ns <= self.audit.at_ns {
            return false;
        }
        let is_due = self.audit.at_ns + AUDIT_NS <= mirror.now_ns();
        state.drift.take_if(|_| is_due && !has_evicted);
        if let Some(key) = state.suspects.pop_first() {
            state.drift = Some(format!("{key} has changed at the target: do clients write there?"));
        } else if !is_due || !has_evicted && !mirror.has_lossy_feed {
            return is_due;
        }
        state.backlog.add_scan(mirror.scope.clone(), NO_WRITE);
        self.audit.evicted = state.evicted;
        false
    }

    /// Compares a page of each side's keys. A difference counts unless the feed explains it by its next complete poll.
    async fn audit(&mut self) -> Result<()> {
        async fn page<S: Store>(store: &mut S, scope: &Scope, cursor: &mut S::Cursor) -> Result<Vec<Key>> {
            let (keys, more) = store.scan(scope, cursor).await?;
            if !more {
                *cursor = S::Cursor::default();
            }
            Ok(keys)
        }
        let Mirror { scope, env, state, .. } = self.mirror;
        (self.audit.at_ns, self.definitions) = (self.mirror.now_ns(), None);
        let mut keys = page(self.source, scope, &mut self.audit.source_cursor).await?;
        keys.extend(page(self.target, scope, &mut self.audit.target_cursor).await?);
        let found = differing(&mut keys, self.source, self.target, env.unix_ms() + SKEW_MS).await?;
        let State { suspects, backlog, refused, .. } = &mut *state.lock();
        suspects.extend(found.into_iter().filter(|key| backlog.since(key).is_none() && !refused.contains_key(key)));
        self.audit.at_ns = self.mirror.now_ns();
        Ok(())
    }

    async fn scan(&mut self) -> Result<bool> {
        let mirror = self.mirror;
        if self.scan.is_none() {
            let mut state = mirror.state.lock();
            let Some((scope, since_ns)) = state.backlog.take_scan() else { return Ok(false) };
            // The scan finds those again that still exist.
            state.refused.retain(|key, _| !scope.contains(key));
            state.suspects.retain(|key| !scope.contains(key));
            (state.scans, state.definitions_ns) = (state.scans + 1, 0);
            (self.scan, self.definitions) = (Some((Scan::new(scope), since_ns)), None);
        }
        let Some((scan, since_ns)) = &mut self.scan else { return Ok(false) };
        if !scan.is_at_target() && mirror.state.lock().backlog.count_of(*since_ns) > 4 * BATCH_KEYS {
            let mut state = mirror.state.lock();
            // A waiting scan may be that of a flush, which would make room at a full target.
            if state.copy_trouble.is_some() && state.backlog.has_scans() {
                state.backlog.add_scan(mirror.scope.clone(), *since_ns);
                state.backlog.finish(*since_ns);
                self.scan = None;
            }
            return Ok(false);
        }
        let keys = scan.step(self.source, self.target).await?;
        let mut state = mirror.state.lock();
        state.scanned += std::mem::take(&mut scan.visited);
        for key in keys {
            state.resting.remove(&key);
            state.backlog.add_key(key, *since_ns);
        }
        if scan.is_done() {
            state.backlog.finish(*since_ns);
            if *since_ns == NO_WRITE || *since_ns == UNKNOWN {
                self.audit.at_ns = mirror.now_ns();
            }
            self.scan = None;
        }
        Ok(true)
    }

    async fn copy(&mut self) -> Result<bool> {
        let begun_ns = self.mirror.now_ns();
        let (times, keys): (Vec<_>, Vec<_>) = {
            let State { backlog, resting, .. } = &mut *self.mirror.state.lock();
            resting.retain(|_, until_ns| *until_ns > begun_ns);
            backlog.take_keys(BATCH_KEYS, |key| !resting.contains_key(key)).into_iter().unzip()
        };
        if keys.is_empty() {
            return Ok(false);
        }
        self.mirror.state.lock().in_flight = keys.len();
        let done = self.transfer(&keys, begun_ns).await;
        let mut state = self.mirror.state.lock();
        state.in_flight = 0;
        for (at, (key, since_ns)) in keys.into_iter().zip(times).enumerate() {
            if !done.as_ref().map_or(planted(Bug::MirrorDropsFailedWrites), |done| done[at]) {
                state.backlog.add_key(key, since_ns);
            }
            state.backlog.finish(since_ns);
        }
        Ok(done?.contains(&true))
    }

    /// Returns for each key whether it is done.
    async fn transfer(&mut self, keys: &[Key], begun_ns: u64) -> Result<Vec<bool>> {
        let (mut items, mut places, mut done) = (Vec::new(), Vec::new(), vec![false; keys.len()]);
        for (at, read) in self.source.read(keys).await?.into_iter().enumerate() {
            let (item, unreadable) = match read {
                Read::Deferred => continue,
                Read::Present(item) => (Some(item), None),
                Read::Absent | Read::Omitted => (None, None),
                Read::Unreadable(reason) => (None, Some(reason)),
            };
            items.push((keys[at].clone(), item));
            places.push((at, unreadable));
        }
        if items.is_empty() {
            return Ok(done);
        }
        let written = self.target.write(&items).await?;
        let (now_ns, mut state) = (self.mirror.now_ns(), self.mirror.state.lock());
        let size = |item: &Option<Item>| item.as_ref().map_or(0, |item| item.payload.len());
        let bytes = items.iter().map(|(_, item)| size(item)).sum::<usize>().max(1) as u64;
        if bytes < LARGE_BYTES as u64 {
            self.fastest_ns = self.fastest_ns.min(now_ns - begun_ns);
        }
        let network_ns = if self.fastest_ns == u64::MAX { 0 } else { self.fastest_ns };
        let byte_ns = (now_ns - begun_ns).saturating_sub(network_ns).div_ceil(bytes).min(BYTE_NS_MAX);
        for (((key, item), (at, unreadable)), written) in items.into_iter().zip(places).zip(written) {
            if size(&item) >= LARGE_BYTES {
                state.resting.insert(key.clone(), now_ns + REST_FACTOR * byte_ns * size(&item) as u64);
            }
            done[at] = !matches!(written, Written::Deferred(_));
            match (written, unreadable) {
                (Written::Deferred(reason), _) => {
                    state.copy_trouble = Some((format!("the target: {reason}"), now_ns));
                    // Otherwise such keys would fill every read, ahead of the deletes that make room.
                    state.resting.entry(key).or_insert(now_ns + SECOND_NS);
                }
                (Written::Refused(reason), _) | (_, Some(reason)) => drop(state.refused.insert(key, reason)),
                (Written::Done, None) => {
                    state.refused.remove(&key);
                    state.copied += 1;
                    state.deleted += u64::from(item.is_none());
                }
            }
        }
        Ok(done)
    }
}
