//! Applies the settings to the parts of a running node, at its start and after CONFIG SET.

use super::Node;
use larder_config::key_events::Classes;
use larder_config::{CACHE_LRU, DatabaseLimit, Settings, database_limits, setting};
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::services::observers::Observers;
use larder_keyspace::collections::limits::Limits;
use larder_keyspace::compression::CompressionMode;
use larder_keyspace::{EvictionPolicy, LfuParameters};
use larder_replication::partition::Quota;

impl Node {
    /// Applies the settings for the memory limit and the eviction policy.
    pub fn apply_memory_settings(&self) {
        let live = self.settings.live();
        let lfu = LfuParameters {
            log_factor: self.settings.number(setting!("lfu-log-factor")) as u32,
            decay_minutes: self.settings.number(setting!("lfu-decay-time")) as u32,
        };
        // A node without a limit still evicts items of partitions that it leads if a node with another replica has a
        // limit.
        let policy = if self.settings.is_given(setting!("maxmemory-policy")) || live.maxmemory() > 0 {
            policy_of(live.policy())
        } else {
            policy_of(self.settings.default_policy_under_limit())
        };
        let limits = self.database_limits();
        let quota = |limit: &DatabaseLimit| Quota {
            database: limit.database,
            limit_bytes: limit.bytes as usize,
            policy: policy_of(limit.policy),
        };
        // Before any limit that the same command has lowered.
        self.maintenance.protect(|| self.settings.get(setting!("maxmemory-protect")));
        self.maintenance.set_quotas(&limits.iter().map(quota).collect::<Vec<_>>());
        self.cluster.budget().compressor.set_mode(compression_mode(&self.settings));
        self.maintenance.configure(live.maxmemory() as usize, policy, lfu);
        self.maintenance.update_forecast();
        larder_keyspace::limit_freed_memory(live.maxmemory() as usize);
        self.clients.scripts.limit_memory(live.maxmemory() as usize);
        self.clients.scripts.limit_requests(request_bytes_max(live));
    }

    pub(super) fn database_limits(&self) -> Vec<DatabaseLimit> {
        database_limits::parse(&self.settings.get(setting!("maxmemory-databases"))).unwrap_or_default()
    }

    /// Applies the size limits of compact collection encodings.
    pub fn apply_limits(&self) {
        let limits = Limits::of(|name| self.settings.find(name));
        self.cluster
            .routes()
            .partitions()
            .configure("limits", move |state| _ = state.keyspace.set_limits(limits.at(state.level)));
    }

    /// Applies `min-replicas-to-write` and `follower-reads`.
    pub fn apply_replication(&self) {
        let number = |name| self.settings.number(name) as u32;
        let rule = &self.cluster.budget().min_replicas;
        rule.set(number(setting!("min-replicas-to-write")), number(setting!("min-replicas-max-lag")));
        let latency = std::time::Duration::from_millis(number(setting!("read-lease-max-latency")).into());
        self.cluster.follower_reads().set(self.settings.live().follower_reads(), latency);
        let threshold = std::time::Duration::from_millis(number(setting!("slow-node-threshold")).into());
        self.cluster.member().slowness.set_threshold(threshold);
    }

    /// Applies the thresholds of SLOWLOG, COMMANDLOG and LATENCY.
    pub fn apply_timing(&self) {
        let slow_us = self.settings.get(setting!("slowlog-log-slower-than")).parse().unwrap_or(-1);
        self.stats.timing.set(slow_us, self.settings.number(setting!("latency-monitor-threshold")));
        self.clients.command_logs.configure(&self.settings);
    }

    /// Applies the settings for statistics about keys.
    pub fn apply_key_use(&self) {
        let delimiter = self.settings.get(setting!("key-prefix-delimiter"));
        self.stats.key_use.configure(&delimiter, self.partitions().len());
    }

    /// Configures what the partitions record about commands.
    pub fn apply_observers(&self) {
        if self.settings.live().key_events().names_fields() {
            larder_keyspace::changes::enable_fields();
        }
        let observers = Observers::wanted(self);
        self.cluster.routes().partitions().configure("observers", move |state| state.observers = observers.clone());
        let live = self.settings.live();
        let notifies = live.key_events().are_wanted() || live.stores_notifications();
        self.maintenance.expire_promptly(notifies && live.key_events().has(Classes::EXPIRED));
    }
}

pub fn compression_mode(settings: &Settings) -> CompressionMode {
    match &*settings.get(setting!("compression")) {
        "auto" => CompressionMode::Auto,
        "always" => CompressionMode::Always,
        _ => CompressionMode::No,
    }
}

/// The policy that a value of `maxmemory-policy` names.
fn policy_of(word: &str) -> EvictionPolicy {
    match word {
        "allkeys-lru" => EvictionPolicy::AllKeysLru,
        CACHE_LRU => EvictionPolicy::CacheLru,
        "volatile-lru" => EvictionPolicy::VolatileLru,
        "allkeys-lrm" => EvictionPolicy::AllKeysLrm,
        "volatile-lrm" => EvictionPolicy::VolatileLrm,
        "allkeys-auto" => EvictionPolicy::AllKeysAuto,
        "volatile-ttl" => EvictionPolicy::VolatileTtl,
        "allkeys-lfu" => EvictionPolicy::AllKeysLfu,
        "volatile-lfu" => EvictionPolicy::VolatileLfu,
        "allkeys-gdsf" => EvictionPolicy::AllKeysGdsf,
        "volatile-gdsf" => EvictionPolicy::VolatileGdsf,
        "allkeys-random" => EvictionPolicy::AllKeysRandom,
        "volatile-random" => EvictionPolicy::VolatileRandom,
        _ => EvictionPolicy::NoEviction,
    }
}
