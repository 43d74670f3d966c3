//! An endpoint that one mirror has claimed, and alone writes to.

mod evictions;
mod fence;
mod indexes;
mod marker;
mod payload;
mod writes;

use self::evictions::Evictions;
use self::fence::Fence;
use self::marker::{Marker, first_key};
use self::payload::Dialect;
use super::model::{Definitions, Error, Item, Key, LEASE_KEY, MARKER_KEY, Read, Result, Scope, Sink, Store, Written};
use crate::endpoint::info;
use crate::endpoint::link::{command, text_of};
use crate::endpoint::{Cursor, Endpoint};
use crate::indexes::Indexes;
use bytes::Bytes;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

pub use marker::Claim;

const CLAIM_TIMEOUT: Duration = Duration::from_secs(20);
const NOTICE_DELAY: Duration = Duration::from_secs(4);
const CLAIM_PAUSE: Duration = Duration::from_millis(100);
/// Half of what Larder permits a transaction at the least.
const BATCH_BYTES_MAX: usize = 16 << 20;

pub struct Target {
    reader: Endpoint,
    fence: Fence,
    claim: Claim,
    marker: Marker,
    dialect: Dialect,
    /// The generation of the fence's endpoint when the marker was last written. `None` until it is claimed.
    generation: Option<u64>,
    /// Whether keys may have been lost, and the caller does not know yet.
    owes_reset: bool,
    warnings: Vec<String>,
    evictions: Evictions,
    /// The search indexes that this mirror has last copied.
    copied_indexes: Indexes,
}

impl Target {
    /// Writes the marker and takes the lease. A refusal leaves the target untouched.
    pub async fn claim(endpoint: Endpoint, claim: Claim) -> Result<Self> {
        if endpoint.instance().is_replica() {
            return Err(Error::Fatal(format!(
                "{endpoint} is a replica. Give its primary, or send it REPLICAOF NO ONE"
            )));
        }
        if endpoint.instance().major_version("redis_version").is_some_and(|major| major < 7) {
            return Err(Error::Fatal(format!("{endpoint} is too old: a target needs Redis 7.0 or later")));
        }
        let holder = format!("{:016x}", RandomState::new().hash_one(std::process::id()));
        let mut target = Self {
            fence: Fence::new(endpoint.another()),
            reader: endpoint,
            claim,
            marker: Marker { holder, ..Marker::default() },
            dialect: Dialect::default(),
            generation: None,
            owes_reset: false,
            warnings: Vec::new(),
            evictions: Evictions::default(),
            copied_indexes: Indexes::default(),
        };
        let notice = format!("waiting for {}: it has an earlier mirror's lease, is paused, or is busy", target.reader);
        let (begun, mut notifier) = (Instant::now(), tokio::task::JoinSet::new());
        notifier.spawn(async move {
            tokio::time::sleep(NOTICE_DELAY).await;
            crate::report_warning(notice);
        });
        loop {
            match target.hold().await {
                Err(Error::Transient(_)) if begun.elapsed() < CLAIM_TIMEOUT => tokio::time::sleep(CLAIM_PAUSE).await,
                held => return held.map(|()| target),
            }
        }
    }

    pub fn warnings(&self) -> Vec<String> {
        self.warnings.clone()
    }

    /// Ends the lease. Without the marker, the target belongs to its clients. May be repeated after an error.
    pub async fn release(&mut self, keeps_marker: bool) -> Result<()> {
        self.fence.endpoint.open().await?;
        match self.fence.watch().await? {
            Some(found) if found.holder != self.marker.holder => return Ok(()),
            // A write may still be under way.
            Some(_) => self.take().await?,
            None => {}
        }
        self.fence.release(keeps_marker).await
    }

    pub fn into_endpoint(self) -> Endpoint {
        self.reader
    }

    /// Makes sure that this session alone can write. Reads need that, too: a write in doubt could outdate them.
    async fn hold(&mut self) -> Result<()> {
        self.fence.endpoint.open().await?;
        if !self.fence.is_held() || self.generation != Some(self.fence.endpoint.generation) {
            Box::pin(self.acquire()).await?;
        }
        if std::mem::take(&mut self.owes_reset) {
            self.copied_indexes = Indexes::default();
            return Err(Error::Reset(format!("{} has restarted, failed over or lost keys", self.reader)));
        }
        Ok(())
    }

    async fn acquire(&mut self) -> Result<()> {
        let found = self.fence.watch().await?;
        let (generation, is_claimed) = (self.fence.endpoint.generation, self.generation.is_some());
        let has_changed = self.generation != Some(generation);
        if is_claimed {
            // It may be connected to the server that has just failed.
            self.reader.close();
            self.owes_reset |= has_changed || found.is_none();
        }
        self.inspect().await?;
        match found {
            Some(found) if found.holder == self.marker.holder => {}
            None if is_claimed => self.check_emptied(has_changed).await?,
            Some(_) if !has_changed => return Err(Error::Fatal(format!("another mirror has taken {}", self.reader))),
            // After a restart, the marker may also be that of an earlier mirror.
            found => {
                self.fence.outwait_lease().await?;
                self.evictions.count(&mut self.reader).await?;
                let admitted = self.claim.admit(&mut self.reader, found.as_ref()).await?;
                self.marker = Marker { holder: self.marker.holder.clone(), fences: self.marker.fences, ..admitted };
            }
        }
        self.take().await?;
        // The flags were given for the target as it was at the start.
        (self.generation, self.claim.replace, self.claim.accept_loss) = (Some(generation), false, false);
        Ok(())
    }

    async fn take(&mut self) -> Result<()> {
        self.marker.fences += 1;
        self.fence.take(&self.marker).await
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
            // It lacks its key, so that EXEC discards the transaction.
            command!["GET"],
            command!["EXEC"],
        ];
        self.reader.open().await?;
        let mut tried = self.reader.exchange_at(self.reader.shard_of(LEASE_KEY.as_bytes()), trial).await?;
        if let Some(error) = tried.drain(..4).filter_map(|reply| reply.err()).find(|error| !error.starts_with("OOM")) {
            return Err(self.reader.refusal(&error));
        }
        let endpoint = &mut self.fence.endpoint;
        if let Some(only) = self.claim.scope.database
            && !endpoint.has_database(only).await?
        {
            return Err(Error::Fatal(format!("{endpoint} has no database {only}")));
        }
        let questions = vec![
            command!["CONFIG", "GET", "proto-max-bulk-len", "client-query-buffer-limit"],
            command!["INFO", "memory"],
            // Reads of the marker must count as its use, or it would be evicted first.
            command!["CLIENT", "NO-TOUCH", "OFF"],
        ];
        let answers = endpoint.exchange(vec![questions; endpoint.servers().len()]).await?;
        let least = |name: &str| -> Option<usize> {
            answers.iter().filter_map(|shard| shard[0].as_ref().ok()?.get(name)?.as_str()?.parse().ok()).min()
        };
        let buffer_bytes = least("client-query-buffer-limit").unwrap_or(1 << 30) / 2;
        self.dialect = Dialect {
            is_larder: endpoint.is_larder(),
            is_valkey_9: endpoint.instance().major_version("valkey_version") >= Some(9),
            has_blessings: endpoint.is_larder() && tried[0].as_ref().err().is_none_or(|error| error.starts_with("OOM")),
            argument_bytes: least("proto-max-bulk-len").unwrap_or(usize::MAX).min(buffer_bytes),
            batch_bytes: BATCH_BYTES_MAX.min(buffer_bytes),
        };
        self.warnings = Vec::from_iter(answers.iter().find_map(|shard| {
            let memory = text_of(shard[1].as_ref().ok()?);
            let policy: String = info::field(&memory, "maxmemory_policy")?;
            (info::field::<u64>(&memory, "maxmemory")? > 0 && policy != "noeviction")
                .then(|| format!("{endpoint} evicts keys when it is full ({policy}), and then differs from the source"))
        }));
        Ok(())
    }
}

impl Store for Target {
    type Cursor = Cursor;

    async fn scan(&mut self, scope: &Scope, cursor: &mut Cursor) -> Result<(Vec<Key>, bool)> {
        self.hold().await?;
        self.reader.scan(scope, cursor).await
    }

    async fn read(&mut self, keys: &[Key]) -> Result<Vec<Read>> {
        self.hold().await?;
        self.reader.read(keys).await
    }

    async fn libraries(&mut self) -> Result<Vec<Bytes>> {
        self.reader.libraries().await
    }

    async fn indexes(&mut self) -> Result<Indexes> {
        self.reader.indexes().await
    }
}

impl Sink for Target {
    async fn write(&mut self, items: &[(Key, Option<Item>)]) -> Result<Vec<Written>> {
        self.hold().await?;
        self.write_items(items).await
    }

    async fn set_definitions(&mut self, definitions: &Definitions) -> Result<Vec<String>> {
        self.hold().await?;
        let refused = self.write_libraries(&definitions.libraries).await?;
        Ok([refused, Box::pin(self.write_indexes(&definitions.indexes)).await?].concat())
    }

    async fn keep_alive(&mut self) -> Result<u64> {
        self.hold().await?;
        let (renewed, evicted) = tokio::join!(self.fence.renew(), self.evictions.count(&mut self.reader));
        renewed.and(evicted)
    }
}
