//! The eviction rules under which a restore loads its keys, and whether the keys fit into the cluster's memory.
//!
//! The estimate is a lower bound, so that no restore is refused that could succeed.

use super::Archive;
use super::archive::ArchivedKey;
use super::client::ClusterClient;
use super::preflight::Existing;
use crate::parts::{ARGUMENT_LIMITS, LargeValue, Parts};
use crate::{ExitError, Outcome, failed};
use larder_base::feature_level::FeatureLevel;
use larder_commands::cluster::larder::{NodeStatus, Status};
use larder_commands::generic::restore;
use larder_config::protection::{self, SETTING as PROTECT};
use larder_config::{CACHE_LRU, DatabaseLimit, database_limits};
use larder_engine::node::plan::size;
use larder_keyspace::collections::limits::Limits;
use larder_keyspace::collections::listpack::Text;
use larder_keyspace::{HashSeed, Keyspace, ProtectionRules, ValueRef};
use larder_protocol::SLOTS;
use larder_rdb::{Reader, module};
use std::collections::BTreeMap;
use std::sync::Arc;

const POLICY: &str = "maxmemory-policy";
const QUOTAS: &str = "maxmemory-databases";
/// Values are compressed together in chunks of this size, which saves more than a node can.
const CHUNK_BYTES: usize = 4 << 20;
/// No node compresses a larger hash.
const COMPRESSED_HASH_BYTES_MAX: usize = 64 << 10;

/// The settings that decide which keys stay, as they are while a restore loads the keys.
pub struct MemoryRules {
    /// The backup's settings that are applied before the keys, in this order.
    early: Vec<(String, String)>,
    policy: String,
    quotas: Vec<DatabaseLimit>,
    protected: Option<Arc<ProtectionRules>>,
    queues: Option<Arc<ProtectionRules>>,
}

/// The more keys a policy keeps, the higher.
fn strictness(policy: &str) -> u8 {
    match policy {
        "noeviction" => 3,
        CACHE_LRU => 1,
        _ if policy.starts_with("volatile") => 2,
        _ => 0,
    }
}

fn rules_of(patterns: &str) -> Result<Option<Arc<ProtectionRules>>, ExitError> {
    protection::parse(patterns).map(ProtectionRules::new).map_err(|reason| failed(format!("{PROTECT}: {reason}")))
}

impl MemoryRules {
    /// Combines the settings of a backup with those of the cluster. A merge must not expose the cluster's keys to
    /// eviction, so it adds the cluster's patterns to `settings`, and loads under the stricter policy.
    pub async fn new(
        client: &mut ClusterClient,
        settings: &mut BTreeMap<String, String>,
        existing: Existing,
    ) -> Result<Self, ExitError> {
        let (patterns, mut policy) = (client.setting(PROTECT).await?, client.setting(POLICY).await?);
        if let Some(saved) = settings.get_mut(PROTECT).filter(|_| existing == Existing::Merge) {
            let others = patterns.split_whitespace().filter(|word| !saved.split_whitespace().any(|it| it == *word));
            *saved = Vec::from_iter(saved.split_whitespace().chain(others)).join(" ");
        }
        let is_early = |name: &str, value: &str| match name {
            POLICY => existing != Existing::Merge || strictness(value) >= strictness(&policy),
            _ => [PROTECT, QUOTAS].contains(&name) || name.contains("-max-listpack-") || name.contains("-max-intset-"),
        };
        let mut early = Vec::from_iter(settings.clone().into_iter().filter(|(name, value)| is_early(name, value)));
        early.sort_by_key(|(name, _)| name != PROTECT);
        let saved = |name: &str| early.iter().find(|it| it.0 == name).map(|it| it.1.clone());
        policy = saved(POLICY).unwrap_or(policy);
        let quotas = saved(QUOTAS).unwrap_or(client.setting(QUOTAS).await?);
        let quotas = database_limits::parse(&quotas).map_err(|reason| failed(format!("{QUOTAS}: {reason}")))?;
        let (protected, queues) = (rules_of(&saved(PROTECT).unwrap_or(patterns))?, rules_of(protection::SPARED)?);
        Ok(Self { early, policy, quotas, protected, queues })
    }

    pub async fn apply(&self, client: &mut ClusterClient) -> Outcome {
        for (name, value) in &self.early {
            client.call(&[b"CONFIG", b"SET", name.as_bytes(), value.as_bytes()]).await?;
        }
        Ok(())
    }

    fn quota_of(&self, key: &ArchivedKey) -> Option<&DatabaseLimit> {
        self.quotas.iter().find(|quota| u64::from(quota.database.0) == key.database)
    }

    pub(super) fn may_evict(&self, key: &ArchivedKey) -> bool {
        let matches =
            |rules: &Option<Arc<ProtectionRules>>| rules.as_ref().is_some_and(|it| it.rule_of(&key.name).is_some());
        let is_cached = || key.expiry_ms.is_some() || !is_collection(&key.payload);
        match self.quota_of(key).map_or(self.policy.as_str(), |quota| quota.policy) {
            _ if key.is_blessed || matches(&self.protected) => false,
            "noeviction" => false,
            CACHE_LRU => is_cached() && !matches(&self.queues),
            policy => key.expiry_ms.is_some() || !policy.starts_with("volatile"),
        }
    }
}

/// Whether a payload is of a type that `cache-lru` spares.
fn is_collection(payload: &[u8]) -> bool {
    let mut reader = Reader::new(payload);
    match reader.byte() {
        Ok(module::TYPE) => reader.length().is_ok_and(|id| module::TypeId(id).name() != module::BLOOM),
        kind => kind != Ok(larder_rdb::TYPE_STRING),
    }
}

/// The memory of some keys.
#[derive(Default)]
struct Tally {
    bytes: u64,
    /// Compressible bytes, whose savings are not deducted yet.
    chunk: Vec<u8>,
}

impl Tally {
    fn add(&mut self, bytes: usize, compressible: Option<ValueRef<'_>>) {
        self.bytes += bytes as u64;
        match compressible {
            Some(ValueRef::String(value)) => self.chunk.extend_from_slice(value),
            Some(ValueRef::Hash(hash)) if bytes <= COMPRESSED_HASH_BYTES_MAX => {
                let mut text = Text::default();
                let words = hash.pairs().flat_map(<[_; 2]>::from);
                words.for_each(|word| self.chunk.extend_from_slice(word.bytes(&mut text)));
            }
            _ => {}
        }
        if self.chunk.len() >= CHUNK_BYTES {
            self.deduct_savings();
        }
    }

    fn deduct_savings(&mut self) {
        let mut compressed = Vec::with_capacity(zstd_safe::compress_bound(self.chunk.len()));
        let length = zstd_safe::compress(&mut compressed, &self.chunk, zstd_safe::CLEVEL_DEFAULT).unwrap_or(0);
        self.bytes = self.bytes.saturating_sub(self.chunk.len().saturating_sub(length) as u64);
        self.chunk.clear();
    }
}

/// Keys that count against the same limits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Class {
    /// Their database, if it has a quota or a policy of its own.
    database: Option<u16>,
    may_evict: bool,
}

/// The least memory that one replica of a file's keys takes.
pub struct Demand(BTreeMap<Class, Tally>);

impl Demand {
    /// Decodes each key as a node would. Fails for a value that the cluster does not take. `progress` is called with
    /// the number of keys so far.
    pub async fn of(
        client: &mut ClusterClient,
        archive: &Archive,
        rules: &MemoryRules,
        status: &Status,
        progress: impl Fn(u64),
    ) -> Result<Self, ExitError> {
        let (now_ms, compresses) = (client.now_ms().await?, client.setting("compression").await? != "no");
        let mut argument_bytes = usize::MAX;
        for name in ARGUMENT_LIMITS {
            argument_bytes = client.setting(name).await?.parse().unwrap_or(usize::MAX).min(argument_bytes);
        }
        let chosen = |name: &str| archive.manifest.settings.get(name).or(status.settings.values.get(name)).cloned();
        let limits = Limits::of(|name| Some(chosen(name).unwrap_or_else(|| larder_config::default_of(name).into())));
        let (mut keyspace, mut tallies) = (Keyspace::new(HashSeed::default()), BTreeMap::<_, Tally>::new());
        keyspace.set_limits(limits.at(FeatureLevel::NEWEST));
        for (key, done) in archive.read_keys().zip(0..) {
            let key = key?;
            if done % 1024 == 0 {
                progress(done);
            }
            if key.has_expired(now_ms) {
                continue;
            }
            let refused =
                |reason: String| failed(format!("key {} cannot be stored: {reason}", key.name.escape_ascii()));
            restore::load(&mut keyspace, &key.name, &key.payload).map_err(|error| refused(error.to_string()))?;
            let class =
                Class { database: rules.quota_of(&key).map(|it| it.database.0), may_evict: rules.may_evict(&key) };
            if let Some((item, bytes)) = keyspace.peek(&key.name, 0).zip(keyspace.item_bytes(&key.name)) {
                tallies.entry(class).or_default().add(bytes, compresses.then_some(item.read(&mut Vec::new()).value));
            }
            keyspace.remove(&key.name);
            if key.payload.len() > argument_bytes && !Parts::can_divide(&key.payload, argument_bytes) {
                return Err(refused(LargeValue::too_long(&key.payload, argument_bytes)));
            }
        }
        tallies.values_mut().for_each(Tally::deduct_savings);
        Ok(Self(tallies))
    }

    /// Fails if the keys exceed the memory of a node or a quota. With `allows_eviction`, only those count that cannot
    /// be evicted.
    pub fn check(&self, rules: &MemoryRules, status: &Status, allows_eviction: bool) -> Outcome {
        if let Some(shortage) = self.shortage(rules, status, false) {
            return Err(failed(format!(
                "under {POLICY} {}, the keys that cannot be evicted need {shortage}",
                rules.policy
            )));
        }
        match self.shortage(rules, status, true).filter(|_| !allows_eviction) {
            Some(shortage) => Err(failed(format!(
                "the keys need {shortage}. --allow-eviction restores the protected keys, and as many others as fit"
            ))),
            None => Ok(()),
        }
    }

    /// Describes the first limit that is too low.
    fn shortage(&self, rules: &MemoryRules, status: &Status, counts_evictable: bool) -> Option<String> {
        let bytes = |database: Option<u16>| -> u64 {
            let counts = |class: &Class| {
                (counts_evictable || !class.may_evict) && (database.is_none() || class.database == database)
            };
            self.0.iter().filter(|(class, _)| counts(class)).map(|(_, tally)| tally.bytes).sum()
        };
        status.nodes.iter().find_map(|node| {
            let share = |database| bytes(database) / u64::from(SLOTS) * slots_of(node, status);
            let limit = node.load.as_ref().map_or(0, |load| load.budget_bytes);
            let quotas = rules.quotas.iter().map(|quota| (Some(quota.database.0), quota.bytes));
            let mut limits = std::iter::once((None, limit)).chain(quotas);
            let (database, limit) = limits.find(|(database, limit)| *limit > 0 && share(*database) > *limit)?;
            let (needed, limit, at) = (size(share(database)), size(limit), &node.client);
            Some(match database {
                None => format!("at least {needed} at {at}, which has {limit}: raise maxmemory, or add nodes"),
                Some(database) => format!(
                    "at least {needed} in database {database} at {at}, and its quota in {QUOTAS} is {limit}: add nodes"
                ),
            })
        })
    }
}

/// The number of slots of which a node holds a replica.
fn slots_of(node: &NodeStatus, status: &Status) -> u64 {
    let held = status.partitions.iter().filter(|partition| partition.replicas.contains(&node.no));
    held.map(|partition| u64::from((partition.last_slot + 1).saturating_sub(partition.first_slot))).sum()
}
