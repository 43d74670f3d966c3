//! The loops of a mirror. One polls the feed into the backlog. One takes keys from it, reads their present state and
//! writes that to the target (`transfer`). A third reads large values meanwhile (`large`).
//!
//! A key at the target never reverts to an older state, since a write ends before the next read begins, and a failed
//! write is never repeated: its keys are read again.

use super::backlog::{Backlog, NO_WRITE, UNKNOWN};
use super::large::{Assembly, Lane};
use super::scan::{Scan, differing};
use super::sink::{ABSENCE_MIN, Contact, Definitions, Health, Sink};
use super::touched::Withheld;
use crate::endpoint::markers::LEASE_KEY;
use crate::endpoint::model::{Error, Feed, Key, Position, Read, Result, Scope, Store};
use larder_base::env::Env;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::Notify;

pub(super) const SECOND_NS: u64 = 1_000_000_000;
pub(super) const BATCH_KEYS: usize = 4096;
/// Pages of the source that are scanned per round, enough to fill a batch.
const SOURCE_PAGES: usize = 4;
/// Poll intervals: while keys change, and while the source is idle.
pub(super) const POLL_PERIOD: Duration = Duration::from_millis(20);
pub(super) const IDLE_PERIOD: Duration = Duration::from_millis(50);
/// A copy error is reported until it has not recurred for this long.
const TROUBLE_NS: u64 = 2 * SECOND_NS;
/// Interval from a scan or an audit to the next audit, which compares a sample of both sides' keys.
const AUDIT_NS: u64 = 60 * SECOND_NS;
/// Clocks differ, so a key that expires this soon is no suspect.
pub(super) const SKEW_MS: u64 = 5000;

const CROWDED: &str = "the target is full, so only protected keys are kept current: raise its maxmemory";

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
    /// Number of keys and definitions that the target has refused, and the first of them with its reason.
    pub refused: usize,
    pub first_refused: Option<String>,
    /// The refused function libraries and search indexes.
    pub refused_definitions: Vec<String>,
    /// Why the mirror cannot proceed.
    pub trouble: Option<String>,
    /// Why the target may differ from the source even without lag.
    pub drift: Option<String>,
    /// The large key that has waited longest, if that is more than a second.
    pub slowest: Option<Key>,
}

#[derive(Default)]
pub(super) struct State {
    pub backlog: Backlog,
    /// Throttled keys, each with the time before which it is not copied again.
    pub resting: BTreeMap<Key, u64>,
    /// Whether the next tick is due at once.
    is_urgent: bool,
    /// Keys that an audit has found to differ, and that the feed has not named since.
    suspects: BTreeSet<Key>,
    /// The same of the keys that clients have touched at the target, each with the time of its comparison.
    pub touched: BTreeMap<Key, u64>,
    pub refused: BTreeMap<Key, String>,
    refused_definitions: Vec<String>,
    /// When the last comparison of the definitions began.
    definitions_ns: u64,
    feed_trouble: Option<String>,
    pub copy_trouble: Option<(String, u64)>,
    drift: Option<String>,
    pub copied: u64,
    pub deleted: u64,
    /// How many keys are being copied.
    pub in_flight: usize,
    /// Start time of the last successful renewal of the mirror lease.
    renewed_ns: u64,
    scans: u64,
    scanned: u64,
    pub health: Health,
    /// The mirror's start time, and the longest gap between complete polls since the mirror lease was last renewed.
    started_ns: u64,
    absence_ns: u64,
    pub lane: Lane,
    /// Whether the source has protected keys, or rules for them.
    pub has_protection: bool,
    /// The `maxmemory` at which the target was full, while only protected keys are copied for that reason.
    pub crowded_at: Option<u64>,
    /// Whether a protected key waits for memory at the target.
    pub needs_room: bool,
}

impl State {
    fn silence_ns(&self, now_ns: u64) -> u64 {
        now_ns.saturating_sub(self.backlog.polled_ns.max(self.started_ns))
    }
}

pub struct Mirror {
    pub(super) env: Env,
    pub(super) scope: Scope,
    /// Whether the feed misses some changes, so that full scans take the place of audits.
    has_lossy_feed: bool,
    pub(super) state: Mutex<State>,
    pub(super) work: Notify,
    pub(super) large_work: Notify,
}

impl Mirror {
    pub fn new(env: Env, scope: Scope, has_lossy_feed: bool) -> Self {
        Self { env, scope, has_lossy_feed, state: Mutex::default(), work: Notify::new(), large_work: Notify::new() }
    }

    /// Lets unprotected keys be dropped from a full target even before a protected key has been seen.
    pub fn expect_protected_keys(&self) {
        self.state.lock().has_protection = true;
    }

    pub(super) fn now_ns(&self) -> u64 {
        (self.env.boot_ns)()
    }

    pub fn report(&self) -> Report {
        let state = self.state.lock();
        let key = state.refused.first_key_value().map(|(key, reason)| format!("{key}: {reason}"));
        let resting = state.resting.keys().filter_map(|key| Some((state.backlog.since(key)?, key)));
        let slowest = resting.chain(state.lane.keys()).min();
        let crowded = state.crowded_at.map(|_| CROWDED.to_owned());
        // A target that does not answer may have lost its keys, even if the source is idle.
        let confirmed_ns = Some(state.renewed_ns).filter(|ns| ns + 2 * TROUBLE_NS < self.now_ns());
        Report {
            synced_ns: Some(state.backlog.synced_ns().min(confirmed_ns.unwrap_or(NO_WRITE)))
                .filter(|ns| *ns != UNKNOWN),
            pending: state.backlog.pending() + state.in_flight + state.lane.count(),
            copied: state.copied,
            deleted: state.deleted,
            scans: state.scans,
            scanned: state.scanned,
            evicted: state.health.evicted,
            refused: state.refused.len() + state.refused_definitions.len(),
            first_refused: key.or_else(|| state.refused_definitions.first().cloned()),
            refused_definitions: state.refused_definitions.clone(),
            trouble: state.feed_trouble.clone().or_else(|| Some(state.copy_trouble.as_ref()?.0.clone())),
            drift: crowded.or_else(|| state.drift.clone()),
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
                state.lane.end_rests();
            }
            state.is_urgent = has_keys && state.definitions_ns <= goal_ns;
            has_keys && !state.is_urgent
        };
        while !has_arrived() {
            (self.env.sleep)(POLL_PERIOD).await;
        }
    }

    /// Runs the mirror until the future is dropped, or returns the reason of a fatal error.
    pub async fn run<S: Store, T: Sink>(&self, feed: &mut impl Feed, sources: [&mut S; 2], target: &mut T) -> String {
        let [source, source_of_large] = sources;
        self.state.lock().started_ns = self.now_ns();
        let copier = Copier {
            mirror: self,
            source,
            target,
            scan: None,
            withheld: Withheld::default(),
            touched: Vec::new(),
            audit: Audit::default(),
            definitions: None,
            ticked_ns: None,
            fastest_ns: u64::MAX,
            assembly: None,
            shed_cursor: T::Cursor::default(),
            is_repairing: false,
            has_unexplained_change: false,
            advanced: None,
        };
        tokio::select! {
            biased;
            reason = self.poll(feed) => reason,
            reason = copier.run() => reason,
            reason = self.read_large_values(source_of_large) => reason,
        }
    }

    async fn poll(&self, feed: &mut impl Feed) -> String {
        loop {
            let (begun_ns, mut period) = (self.now_ns(), IDLE_PERIOD);
            let trouble = match feed.poll().await {
                Ok(changes) => {
                    let mut state = self.state.lock();
                    if !changes.keys.is_empty() || !changes.scans.is_empty() {
                        period = POLL_PERIOD;
                        self.work.notify_one();
                    }
                    for key in &changes.keys {
                        state.suspects.remove(key);
                        state.touched.remove(key);
                    }
                    state.absence_ns = state.absence_ns.max(state.silence_ns(self.now_ns()));
                    state.backlog.add_changes(changes, &self.scope, begun_ns);
                    let is_stuck = state.silence_ns(begun_ns) > TROUBLE_NS;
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

    /// An error's reason: `Ok` if the mirror can continue, `Err` if it is fatal. A reset queues a full scan.
    pub(super) fn survive(&self, error: Error) -> std::result::Result<String, String> {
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

/// The next page of a scan that wraps around at its end.
pub(super) async fn page<S: Store>(store: &mut S, scope: &Scope, cursor: &mut S::Cursor) -> Result<Vec<Key>> {
    let (keys, more) = store.scan(scope, cursor).await?;
    if !more {
        *cursor = S::Cursor::default();
    }
    Ok(keys)
}

/// Where the next audit takes its samples, and when the last one or the last scan ended.
#[derive(Default)]
struct Audit<S, T> {
    source_cursor: S,
    target_cursor: T,
    at_ns: u64,
    /// The target's eviction count when the last scan was queued to repair drift.
    evicted: u64,
}

pub(super) struct Copier<'a, S: Store, T: Sink> {
    pub mirror: &'a Mirror,
    pub source: &'a mut S,
    pub target: &'a mut T,
    scan: Option<(Scan<S, T>, u64)>,
    pub withheld: Withheld,
    /// Keys that clients have touched at the target, and that have yet to be compared.
    pub touched: Vec<Key>,
    audit: Audit<S::Cursor, T::Cursor>,
    /// The definitions that the target was last given.
    definitions: Option<Definitions>,
    ticked_ns: Option<u64>,
    /// The shortest read and write of a small batch so far, as an estimate of network latency.
    pub fastest_ns: u64,
    /// The large value that is being written.
    pub assembly: Option<Assembly>,
    /// Scan position in the target, for finding unprotected keys to delete when it is full.
    pub shed_cursor: T::Cursor,
    /// As in [`Contact`], until the target has confirmed the mirror's claim.
    pub is_repairing: bool,
    pub has_unexplained_change: bool,
    advanced: Option<Advance>,
}

/// The mirror's last advance of its source's position.
#[derive(Clone, Copy)]
struct Advance {
    position: Position,
    /// The session with the source, and the number of writes to the target, at that time.
    session: u64,
    copied: u64,
}

impl<S: Store, T: Sink> Copier<'_, S, T> {
    async fn run(mut self) -> String {
        let mirror = self.mirror;
        self.audit.at_ns = mirror.now_ns();
        loop {
            let advanced = self.round().await;
            if let Err(Error::Reset(_)) = advanced {
                // What the scan has found is out of date, and clients may have written since.
                self.restart_scan();
            }
            match advanced.map_err(|error| mirror.survive(error)) {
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

    /// Runs one round of copying and scanning. Returns whether it made progress.
    async fn round(&mut self) -> Result<bool> {
        let is_urgent = std::mem::take(&mut self.mirror.state.lock().is_urgent);
        if is_urgent || self.ticked_ns.is_none_or(|at_ns| at_ns + SECOND_NS <= self.mirror.now_ns()) {
            let ticked = self.tick().await;
            self.ticked_ns = Some(self.mirror.now_ns());
            ticked?;
        }
        self.judge_touched().await?;
        let has_advanced = self.copy().await? | self.write_large().await? | self.scan().await?;
        self.shed().await?;
        for _ in 1..SOURCE_PAGES {
            if self.scan.as_ref().is_some_and(|(scan, _)| !scan.is_at_target()) {
                self.scan().await?;
            }
        }
        Ok(has_advanced)
    }

    /// Checks that the source has not gone back, and that no clients use the target, where there is reason for doubt.
    /// Must be called between reading from the source and writing to the target.
    pub(super) async fn confirm_claim(&mut self) -> Result<()> {
        self.advance_source(false).await?;
        if self.is_repairing || self.contact().absence >= ABSENCE_MIN { self.renew().await } else { Ok(()) }
    }

    /// Advances the source's position, and records it at the target. That is due in each new session, since the source
    /// may have restarted from older files, and `after_writes` if there were any.
    async fn advance_source(&mut self, after_writes: bool) -> Result<()> {
        let Some(session) = self.source.session().await? else { return Ok(()) };
        let copied = self.mirror.state.lock().copied;
        let seen = match self.advanced {
            Some(last) if last.session == session && !(after_writes && last.copied < copied) => return Ok(()),
            Some(last) => last.position,
            None => self.renew().await.map(|()| self.mirror.state.lock().health.position)?,
        };
        self.advanced = Some(Advance { position: self.source.advance(seen).await?, session, copied });
        self.renew().await
    }

    fn contact(&self) -> Contact {
        let (now_ns, state) = (self.mirror.now_ns(), self.mirror.state.lock());
        let (silence_ns, synced_ns) = (state.silence_ns(now_ns), state.backlog.synced_ns());
        let has_refused = !state.refused.is_empty() || !state.refused_definitions.is_empty();
        Contact {
            silence: Duration::from_nanos(silence_ns),
            absence: Duration::from_nanos(silence_ns.max(state.absence_ns)),
            lag: (synced_ns != UNKNOWN).then(|| Duration::from_nanos(now_ns.saturating_sub(synced_ns))),
            is_incomplete: state.crowded_at.is_some() || state.drift.is_some() || has_refused,
            is_repairing: self.is_repairing,
            has_unexplained_change: self.has_unexplained_change,
            position: self.advanced.map(|last| last.position),
        }
    }

    pub(super) async fn renew(&mut self) -> Result<()> {
        let (mirror, begun_ns, contact) = (self.mirror, self.mirror.now_ns(), self.contact());
        let health = self.target.keep_alive(contact).await?;
        (self.is_repairing, self.has_unexplained_change) = (false, false);
        let mut state = mirror.state.lock();
        (state.health, state.renewed_ns) = (health, begun_ns);
        if Duration::from_nanos(state.absence_ns) <= contact.absence {
            state.absence_ns = 0;
        }
        if state.crowded_at.take_if(|maxmemory| *maxmemory != health.maxmemory).is_some() {
            state.backlog.add_scan(mirror.scope.clone(), UNKNOWN);
        }
        Ok(())
    }

    /// Runs once a second: renews the mirror lease, copies changed definitions, and audits if that is due.
    async fn tick(&mut self) -> Result<()> {
        let begun_ns = self.mirror.now_ns();
        self.renew().await?;
        check_echo(self.source).await?;
        self.advance_source(true).await?;
        self.compare_touched().await?;
        let definitions =
            Definitions { libraries: self.source.libraries().await?, indexes: self.source.indexes().await? };
        if self.definitions.as_ref() != Some(&definitions) {
            self.definitions = None;
            self.confirm_claim().await?;
            let refused = self.target.set_definitions(&definitions).await?;
            (self.mirror.state.lock().refused_definitions, self.definitions) = (refused, Some(definitions));
        }
        self.mirror.state.lock().definitions_ns = begun_ns;
        if self.is_audit_due() { self.audit().await } else { Ok(()) }
    }

    /// Whether a new audit is due. Queues a scan instead if the target has drifted, or the feed is lossy.
    fn is_audit_due(&mut self) -> bool {
        let (mirror, mut state) = (self.mirror, self.mirror.state.lock());
        let has_evicted = state.health.evicted > self.audit.evicted;
        if has_evicted {
            state.drift = Some("the target evicts keys: raise its maxmemory".into());
        }
        let is_scanning = self.scan.is_some() || state.backlog.has_scans();
        if is_scanning || state.crowded_at.is_some() || state.backlog.polled_ns <= self.audit.at_ns {
            return false;
        }
        let is_due = self.audit.at_ns + AUDIT_NS <= mirror.now_ns();
        state.drift.take_if(|_| is_due && !has_evicted);
        if let Some(key) = state.suspects.pop_first() {
            state.drift = Some(format!("{key} has changed at the target: do clients write there?"));
            self.has_unexplained_change = state.health.evicted == 0;
        } else if !is_due || !has_evicted && !mirror.has_lossy_feed {
            return is_due;
        }
        state.backlog.add_scan(mirror.scope.clone(), NO_WRITE);
        self.audit.evicted = state.health.evicted;
        false
    }

    /// Compares a page of each side's keys. A difference counts unless the feed explains it by its next complete poll.
    async fn audit(&mut self) -> Result<()> {
        let Mirror { scope, env, state, .. } = self.mirror;
        (self.audit.at_ns, self.definitions) = (self.mirror.now_ns(), None);
        let mut keys = page(self.source, scope, &mut self.audit.source_cursor).await?;
        keys.extend(page(self.target, scope, &mut self.audit.target_cursor).await?);
        let mut found = differing(&mut keys, self.source, self.target, env.unix_ms() + SKEW_MS).await?;
        let mut state = state.lock();
        found.keys.retain(|key| !state.is_waiting(key) && !state.refused.contains_key(key));
        state.suspects.extend(found.keys);
        self.audit.at_ns = self.mirror.now_ns();
        Ok(())
    }

    async fn scan(&mut self) -> Result<bool> {
        let mirror = self.mirror;
        if self.scan.is_none() {
            let mut state = mirror.state.lock();
            let Some((scope, since_ns)) = state.backlog.take_scan() else { return Ok(false) };
            // Forget per-key state in the scope: the scan finds the keys again if they still differ.
            state.refused.retain(|key, _| !scope.contains(key));
            state.suspects.retain(|key| !scope.contains(key));
            state.lane.bases.retain(|key, _| !scope.contains(key));
            // Requeue large values in flight: the scan would miss a key that was deleted at the source, and has not
            // reached the target yet.
            for key in Vec::from_iter(state.lane.keys().map(|(_, key)| key.clone()).filter(|key| scope.contains(key))) {
                state.backlog.add_key(key, since_ns);
            }
            (state.scans, state.definitions_ns) = (state.scans + 1, 0);
            (self.scan, self.definitions) = (Some((Scan::new(scope), since_ns)), None);
        }
        if self.withheld.keys.is_empty() && !self.step_scan().await? {
            return Ok(false);
        }
        if !self.withheld.keys.is_empty() && !self.is_untouched().await? {
            return Ok(false);
        }
        let Some((scan, since_ns)) = &mut self.scan else { return Ok(false) };
        self.is_repairing |= self.withheld.are_at_target && !self.withheld.keys.is_empty();
        let mut state = mirror.state.lock();
        state.scanned += std::mem::take(&mut scan.visited);
        for key in self.withheld.keys.drain(..) {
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

    /// Replaces the scan that is under way by one of all keys.
    fn restart_scan(&mut self) {
        if let Some((_, since_ns)) = self.scan.take() {
            let mut state = self.mirror.state.lock();
            state.backlog.add_scan(self.mirror.scope.clone(), since_ns);
            state.backlog.finish(since_ns);
            self.withheld = Withheld::default();
        }
    }

    /// Lets the scan find its next keys, unless too many of its earlier ones wait. Returns whether it has.
    async fn step_scan(&mut self) -> Result<bool> {
        let (mirror, Some((scan, since_ns))) = (self.mirror, &mut self.scan) else { return Ok(false) };
        if !scan.is_at_target() && mirror.state.lock().backlog.count_of(*since_ns) > 4 * BATCH_KEYS {
            // A waiting scan may be that of a flush, which would make room at a full target.
            let is_stuck = |state: &State| state.copy_trouble.is_some() && state.backlog.has_scans();
            if is_stuck(&mirror.state.lock()) {
                self.restart_scan();
            }
            return Ok(false);
        }
        let is_at_target = scan.is_at_target();
        self.withheld = Withheld::new(scan.step(self.source, self.target).await?, is_at_target);
        Ok(true)
    }
}
