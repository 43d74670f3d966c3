//! An endpoint that one mirror has claimed, and alone writes to.

mod counters;
mod fence;
pub mod fitness;
mod indexes;
mod ledger;
mod marker;
mod parts;
mod payload;
pub mod promotion;
mod tracking;
mod updates;
mod writes;

use self::counters::Counters;
use self::fence::Fence;
use self::ledger::{LONG_ABSENCE, Ledger, Objection};
use self::marker::{first_key, in_use};
use self::payload::Dialect;
use self::tracking::{TrackedCursor, Tracking};
use super::sink::{ABSENCE_MIN, Contact, Definitions, Health, Sink, Written};
use crate::endpoint::Endpoint;
use crate::endpoint::link::command;
use crate::endpoint::markers::{LEASE_KEY, MARKER_KEY};
use crate::endpoint::model::{Base, Error, Item, Key, Read, Result, Scope, Store, Tolerance, Update};
use crate::indexes::Indexes;
use crate::parts::Parts;
use bytes::Bytes;
use larder_base::clock;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

pub use marker::{Claim, Marker};

const CLAIM_TIMEOUT: Duration = Duration::from_secs(20);
const DOUBT_TIMEOUT: Duration = Duration::from_secs(3);
const CLAIM_PAUSE: Duration = Duration::from_millis(100);
/// Maximum bytes per write batch: half of Larder's lowest limit for a transaction.
const BATCH_BYTES_MAX: usize = 16 << 20;

/// Write calls that the counters show beyond the ledger. They are added to it once the source answers a later poll.
struct Excess {
    calls: Vec<(String, i64)>,
    read_at: Instant,
}

pub struct MirrorTarget {
    reader: Endpoint,
    fence: Fence,
    claim: Claim,
    dialect: Dialect,
    /// The generation of the fence's endpoint when the marker was last taken. `None` until the target is claimed.
    generation: Option<u64>,
    /// Whether keys may have been lost, and the caller does not know yet.
    owes_reset: bool,
    counters: Counters,
    excess: Option<Excess>,
    tracking: Tracking,
    /// Since when the source has been reachable again while the counters cannot rule out client writes.
    doubted: Option<Instant>,
    /// The rest of the large value that is being written.
    parts: Option<Parts>,
    /// The search indexes that this mirror has last copied.
    copied_indexes: Indexes,
}

impl MirrorTarget {
    fn new(endpoint: Endpoint, claim: Claim) -> Result<Self> {
        fitness::refusal(&endpoint).map_or(Ok(()), |reason| Err(Error::Fatal(reason)))?;
        let holder = format!("{:016x}", RandomState::new().hash_one(std::process::id()));
        Ok(Self {
            fence: Fence::new(endpoint.another(), holder),
            reader: endpoint,
            claim,
            dialect: Dialect::default(),
            generation: None,
            owes_reset: false,
            counters: Counters::default(),
            excess: None,
            tracking: Tracking::default(),
            doubted: None,
            parts: None,
            copied_indexes: Indexes::default(),
        })
    }

    /// Fails if the target's contents would make [`Self::claim()`] fail. Writes nothing.
    pub async fn check(endpoint: Endpoint, claim: Claim) -> Result<()> {
        let mut target = Self::new(endpoint, claim)?;
        target.fence.endpoint.open().await?;
        let found = target.fence.watch().await?;
        target.inspect().await?;
        target.admit(found.as_ref()).await
    }

    /// Writes the marker and takes the mirror lease. A refusal leaves the target untouched.
    pub async fn claim(endpoint: Endpoint, claim: Claim) -> Result<Self> {
        let mut target = Self::new(endpoint, claim)?;
        let notice = format!("waiting for {}: it has an earlier mirror's lease, is paused, or is busy", target.reader);
        let begun = Instant::now();
        let holding = async {
            loop {
                match target.hold().await {
                    Err(Error::Transient(_)) if begun.elapsed() < CLAIM_TIMEOUT => {
                        tokio::time::sleep(CLAIM_PAUSE).await
                    }
                    held => return held,
                }
            }
        };
        crate::with_notice(holding, notice).await.map(|()| target)
    }

    /// Ends the mirror lease. Without the marker, the target belongs to its clients. May be repeated after an error.
    pub async fn release(&mut self, keeps_marker: bool) -> Result<()> {
        self.fence.endpoint.open().await?;
        match self.fence.watch().await? {
            Some(found) if found.holder != self.fence.marker.holder => Ok(()),
            Some(found) => {
                // A write may still be under way.
                self.fence.marker.writes = found.writes;
                self.fence.take().await?;
                self.fence.release(keeps_marker).await
            }
            None => self.fence.release(false).await,
        }
    }

    pub fn into_endpoint(self) -> Endpoint {
        self.reader
    }

    /// Ensures that only this session can write. Reads need that, too: a delayed write could make their results stale.
    async fn hold(&mut self) -> Result<()> {
        self.fence.endpoint.open().await?;
        if !self.fence.is_held() || self.generation != Some(self.fence.endpoint.generation) {
            Box::pin(self.acquire()).await?;
        }
        let has_gap = self.track().await?;
        if std::mem::take(&mut self.owes_reset) {
            self.copied_indexes = Indexes::default();
            return Err(Error::Reset(format!("{} has restarted, failed over or lost keys", self.reader)));
        }
        if has_gap { Err(Error::Reset(format!("the connection to {} was interrupted", self.reader))) } else { Ok(()) }
    }

    async fn acquire(&mut self) -> Result<()> {
        let found = self.fence.watch().await?;
        let (generation, is_claimed) = (self.fence.endpoint.generation, self.generation.is_some());
        let has_changed = self.generation != Some(generation);
        if is_claimed {
            // The reader may still be connected to the server that has just failed.
            self.reader.close();
            self.counters.forget_queries();
            (self.excess, self.parts) = (None, None);
            self.owes_reset |= has_changed || found.is_none();
        }
        self.inspect().await?;
        match found {
            Some(found) if found.holder == self.fence.marker.holder => self.fence.marker.writes = found.writes,
            None if is_claimed => {
                self.check_emptied(has_changed).await?;
                self.fence.marker.writes = Ledger::new(self.counters.read(&mut self.reader, true).await?);
            }
            Some(_) if !has_changed => return Err(Error::Fatal(format!("another mirror has taken {}", self.reader))),
            // After a restart, the marker may also be that of an earlier mirror.
            found => {
                self.fence.outwait_lease().await?;
                // The earlier mirror may have written until its lease has ended.
                let found = if found.is_some() { self.fence.watch().await? } else { None };
                self.admit(found.as_ref()).await?;
            }
        }
        self.fence.take().await?;
        // `--replace` and `--accept-loss` apply only to the target as it was at the first claim.
        (self.generation, self.claim.replace, self.claim.accept_loss) = (Some(generation), false, false);
        Ok(())
    }

    async fn admit(&mut self, found: Option<&Marker>) -> Result<()> {
        let reading = self.counters.read(&mut self.reader, true).await?;
        let admitted = self.claim.admit(&mut self.reader, found, reading).await?;
        let Marker { holder, fences, .. } = std::mem::take(&mut self.fence.marker);
        self.fence.marker = Marker { holder, fences, ..admitted };
        Ok(())
    }

    /// Judges by the target's write counters whether clients have written there, or may have moved there while the
    /// source was unreachable.
    async fn judge_writes(&mut self, source: Contact) -> Result<Option<Objection>> {
        let was_away = source.absence >= ABSENCE_MIN;
        let marker = &mut self.fence.marker;
        let is_confirmed = |excess: &mut Excess| !was_away && excess.read_at.elapsed() > source.silence;
        if let Some(Excess { calls, .. }) = self.excess.take_if(is_confirmed) {
            calls.into_iter().for_each(|(process, calls)| marker.writes.add(process, calls));
            marker.writes.retain(|process| self.counters.is_present(process));
        }
        // A script's writes have moved between the nodes' counters, which only the complete reading below shows.
        self.excess.take_if(|_| self.fence.has_run_script);
        let waits = std::mem::take(&mut self.fence.has_run_script) || was_away || source.is_repairing;
        // Read through the writing connection, so that its node's counters are current, not from a background query.
        let reading = self.counters.read(&mut self.fence.endpoint, waits).await?;
        let has_writers = match marker.coverage.is_some() || reading.calls.is_empty() {
            true => source.has_unexplained_change,
            false => marker.writes.proves_foreign_writes(&reading),
        };
        if has_writers {
            return Ok(Some(Objection::Writes));
        }
        if !was_away {
            let calls = marker.writes.excess(&reading);
            self.excess.get_or_insert_with(|| Excess { calls, read_at: Instant::now() });
            return Ok(None);
        }
        Ok(marker.objection(&reading, source.absence >= LONG_ABSENCE))
    }

    /// Fails unless the marker has vanished together with the keys, rather than by a promotion.
    async fn check_emptied(&mut self, has_changed: bool) -> Result<()> {
        let is_shard_lost = has_changed
            && self.reader.instance().is_cluster()
            && self.fence.ask(vec![command!["DBSIZE"]]).await?.as_i64() == Some(0);
        if self.fence.lease().await?.is_none()
            && (is_shard_lost || first_key(&mut self.reader, &self.claim.scope, None).await?.is_none())
        {
            return Ok(());
        }
        Err(Error::Fatal(format!(
            "{} was promoted, or has lost the key {MARKER_KEY}. To overwrite it, start again with --replace",
            self.reader
        )))
    }

    /// Learns what the servers accept, and checks the permissions, without writing.
    async fn inspect(&mut self) -> Result<()> {
        let trial = vec![
            command!["MULTI"],
            command!["RESTORE", LEASE_KEY, "0", ""],
            command!["DUMP", LEASE_KEY],
            command!["DEL", LEASE_KEY],
            command!["BLESS", "CLEAR", LEASE_KEY, "NO-EVICT"],
            // GET without a key is invalid, so EXEC discards the transaction.
            command!["GET"],
            command!["EXEC"],
        ];
        self.reader.open().await?;
        let mut tried = self.reader.exchange_at(self.reader.shard_of(LEASE_KEY.as_bytes()), trial).await?;
        if let Some(error) = tried.drain(..4).filter_map(|reply| reply.err()).find(|error| !error.starts_with("OOM")) {
            return Err(self.reader.refusal(&error));
        }
        self.fence.is_sharded = fence::is_sharded(&mut self.reader).await?;
        let endpoint = &mut self.fence.endpoint;
        if let Some(only) = self.claim.scope.database
            && !endpoint.has_database(only).await?
        {
            return Err(Error::Fatal(format!("{endpoint} has no database {only}")));
        }
        let questions = vec![
            command!["CONFIG", "GET", "proto-max-bulk-len"],
            command!["CONFIG", "GET", "client-query-buffer-limit"],
            // Reads of the marker must update its access time, or it would be evicted first.
            command!["CLIENT", "NO-TOUCH", "OFF"],
        ];
        let answers = endpoint.exchange(vec![questions; endpoint.servers().len()]).await?;
        let least = |name: &str| -> Option<usize> {
            answers.iter().flatten().filter_map(|reply| reply.as_ref().ok()?.get(name)?.as_str()?.parse().ok()).min()
        };
        let buffer_bytes = least("client-query-buffer-limit").unwrap_or(1 << 30) / 2;
        self.dialect = Dialect {
            is_larder: endpoint.is_larder(),
            is_redis_6: endpoint.instance().is_before_redis_7() && !endpoint.is_larder(),
            is_valkey_9: endpoint.instance().major_version("valkey_version") >= Some(9),
            has_blessings: endpoint.is_larder() && tried[0].as_ref().err().is_none_or(|error| error.starts_with("OOM")),
            argument_bytes: least("proto-max-bulk-len").unwrap_or(usize::MAX).min(buffer_bytes),
            batch_bytes: BATCH_BYTES_MAX.min(buffer_bytes),
        };
        Ok(())
    }
}

impl Store for MirrorTarget {
    type Cursor = TrackedCursor;

    async fn scan(&mut self, scope: &Scope, cursor: &mut TrackedCursor) -> Result<(Vec<Key>, bool)> {
        self.hold().await?;
        self.scan_tracked(scope, cursor).await
    }

    async fn read(&mut self, keys: &[Key]) -> Result<Vec<Read>> {
        self.hold().await?;
        self.sift_candidates().await?;
        self.reader.read(keys).await
    }

    async fn read_large(&mut self, key: &Key, follows: bool) -> Result<(Read, Option<Base>)> {
        self.reader.read_large(key, follows).await
    }

    async fn has(&mut self, keys: &[Key]) -> Result<Vec<bool>> {
        self.hold().await?;
        self.reader.has(keys).await
    }

    fn tolerance(&self) -> Tolerance {
        self.reader.tolerance()
    }

    async fn libraries(&mut self) -> Result<Vec<Bytes>> {
        self.reader.libraries().await
    }

    async fn indexes(&mut self) -> Result<Indexes> {
        self.reader.indexes().await
    }
}

impl Sink for MirrorTarget {
    async fn write(&mut self, items: &[(Key, Option<Item>)]) -> Result<Vec<Written>> {
        self.hold().await?;
        self.write_items(items).await
    }

    async fn set_definitions(&mut self, definitions: &Definitions) -> Result<Vec<String>> {
        self.hold().await?;
        let refused = self.write_libraries(&definitions.libraries).await?;
        Ok([refused, Box::pin(self.write_indexes(&definitions.indexes)).await?].concat())
    }

    async fn write_part(&mut self, key: &Key, item: &Item, is_first: bool) -> Result<Option<Written>> {
        self.hold().await?;
        let parts = self.parts.take();
        self.write_next_part(key, item, parts.filter(|_| !is_first)).await
    }

    async fn update(&mut self, updates: &[(Key, Base, Update)]) -> Result<Vec<Option<u64>>> {
        self.hold().await?;
        self.write_updates(updates).await
    }

    async fn touched(&mut self) -> Result<Vec<Key>> {
        self.hold().await?;
        self.take_touched().await
    }

    async fn keep_alive(&mut self, source: Contact) -> Result<Health> {
        self.hold().await?;
        self.hear().await?;
        let objection = self.judge_writes(source).await?;
        // A server that has not answered may yet show that nobody has written.
        let is_pending = objection == Some(Objection::Doubt) && source.silence < ABSENCE_MIN;
        self.doubted = is_pending.then(|| self.doubted.unwrap_or_else(Instant::now));
        self.fence.marker.is_in_use = objection.is_some();
        if let Some(objection) = objection
            && (objection == Objection::Writes || self.doubted.is_some_and(|since| since.elapsed() > DOUBT_TIMEOUT))
        {
            // A promotion or a flush is a foreign write, too. After a flush, there is nothing to erase.
            if self.fence.ask(vec![command!["EXISTS", MARKER_KEY]]).await?.as_i64() == Some(0) {
                self.fence.marker.is_in_use = false;
                Box::pin(self.acquire()).await?;
                self.hold().await?;
                return Err(Error::Transient(format!("{} was flushed", self.reader)));
            }
            // A touched key may only have been read.
            let is_tracked = self.fence.marker.coverage.is_some();
            return Err(in_use(&self.reader, if is_tracked { Objection::Doubt } else { objection }));
        }
        // The counters may have come through a new session.
        self.hold().await?;
        self.fence.marker.synced_ms = source.lag.map(|lag| clock::unix_ms().saturating_sub(lag.as_millis() as u64));
        self.fence.marker.is_incomplete = source.is_incomplete;
        self.fence.marker.position = source.position.unwrap_or(self.fence.marker.position);
        self.fence.renew().await?;
        match objection {
            Some(_) => Err(Error::Transient(format!("{} does not show that no client has written there", self.reader))),
            None => Ok(Health { position: self.fence.marker.position, ..self.counters.health() }),
        }
    }
}
