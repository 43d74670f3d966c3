//! The settings that are read while commands run.

use super::key_events::Classes;
use super::table::POLICIES;
use larder_base::feature_level::FeatureLevel;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU32, AtomicU64, Ordering};

/// Output buffer limits, beyond which a slow client is disconnected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OutputLimit {
    /// Pending reply bytes at which the client is disconnected at once; 0: no limit.
    pub hard_bytes: u64,
    /// Pending reply bytes at which the client is disconnected after `soft_seconds`; 0: no limit.
    pub soft_bytes: u64,
    pub soft_seconds: u64,
}

/// Which pipelined commands on different partitions keep their order: `pipeline-order`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PipelineOrder {
    /// None.
    PerKey,
    /// Commands that can announce something follow the earlier writes.
    #[default]
    Queues,
    /// All.
    Strict,
    /// All on the client port. Cluster clients divide their pipelines among nodes, and so cannot rely on any order
    /// between slots.
    Connection,
}

impl PipelineOrder {
    /// The values of the setting, in the order of the variants.
    pub(super) const NAMES: &[&str] = &["per-key", "queues", "strict", "connection"];
    const ALL: [Self; 4] = [Self::PerKey, Self::Queues, Self::Strict, Self::Connection];

    /// The order with this name, in any case.
    pub fn named(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|order| name.eq_ignore_ascii_case(Self::NAMES[*order as usize].as_bytes()))
    }
}

/// What makes a write get `OOM`, as far as the settings tell.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OomCause {
    /// `maxmemory`, or a database's quota.
    Limit,
    /// `maxmemory`, under the policy that spares keys.
    SparedKeys,
    /// The memory limit of a container, since no other limit is set.
    Container,
}

impl OomCause {
    const ALL: [Self; 3] = [Self::Limit, Self::SparedKeys, Self::Container];

    /// The error. It begins as Redis's does, which clients look for, and names the remedy.
    pub const fn error(self) -> &'static str {
        match self {
            Self::Limit => "OOM command not allowed when used memory > 'maxmemory'.",
            Self::SparedKeys => {
                "OOM command not allowed when used memory > 'maxmemory'. The policy cache-lru spares job queues and \
                 collections without a TTL: maxmemory-policy allkeys-lru would evict them."
            }
            Self::Container => {
                "OOM command not allowed when used memory is near the limit of a node's container. Set maxmemory to \
                 evict keys, or give the container more memory."
            }
        }
    }
}

/// The settings that are read while commands run. They are plain loads without locks.
#[derive(Debug, Default)]
pub struct Live {
    pub(super) level: AtomicU8,
    pub(super) maxmemory: AtomicU64,
    pub(super) machine_bytes: AtomicU64,
    pub(super) policy: AtomicU8,
    pub(super) oom_cause: AtomicU8,
    /// `maxmemory-clients`, either in bytes or as a percentage.
    pub(super) clients_bytes: AtomicU64,
    pub(super) clients_percent: AtomicU64,
    pub(super) maxclients: AtomicU64,
    /// The highest `maxclients` that the machine allows; 0: not known.
    pub(super) clients_possible: AtomicU64,
    pub(super) timeout: AtomicU64,
    pub(super) tcp_keepalive: AtomicU64,
    pub(super) protected: AtomicBool,
    pub(super) bulk_bytes_max: AtomicU64,
    pub(super) command_bytes_max: AtomicU64,
    pub(super) item_bytes_max: AtomicU64,
    /// `client-output-buffer-limit` for subscribers, and for all others.
    pub(super) output: [[AtomicU64; 3]; 2],
    pub(super) shutdown_grace: AtomicU64,
    pub(super) shutdown_delay: AtomicU64,
    pub(super) databases: AtomicU16,
    pub(super) key_events: AtomicU32,
    pub(super) stores_notifications: AtomicBool,
    pub(super) tracked_keys_max: AtomicU64,
    pub(super) has_password: AtomicBool,
    pub(super) has_tls_record: AtomicBool,
    pub(super) pipeline_order: AtomicU8,
    pub(super) follower_reads: AtomicBool,
}

impl Live {
    /// The cluster's feature level, as far as this node knows it. It is below every level until the node has joined.
    #[inline]
    pub fn level(&self) -> FeatureLevel {
        FeatureLevel(self.level.load(Ordering::Relaxed))
    }

    /// The memory limit in bytes; 0: none.
    #[inline]
    pub fn maxmemory(&self) -> u64 {
        self.maxmemory.load(Ordering::Relaxed)
    }

    /// The memory of the machine, or the limit of the node's container if that is lower; 0: unknown.
    pub fn machine_bytes(&self) -> u64 {
        self.machine_bytes.load(Ordering::Relaxed)
    }

    #[inline]
    pub fn pipeline_order(&self) -> PipelineOrder {
        PipelineOrder::ALL[usize::from(self.pipeline_order.load(Ordering::Relaxed))]
    }

    /// `follower-reads`.
    pub fn follower_reads(&self) -> bool {
        self.follower_reads.load(Ordering::Relaxed)
    }

    /// The eviction policy: one of [`POLICIES`].
    pub fn policy(&self) -> &'static str {
        POLICIES[usize::from(self.policy.load(Ordering::Relaxed))]
    }

    pub fn oom_cause(&self) -> OomCause {
        OomCause::ALL[usize::from(self.oom_cause.load(Ordering::Relaxed))]
    }

    /// How many bytes of replies may wait for all clients together; 0: no limit. A percentage refers to `maxmemory`; if
    /// that is not set, any percentage means half of the machine's memory.
    pub fn clients_bytes_max(&self, machine_bytes: u64) -> u64 {
        match (self.clients_percent.load(Ordering::Relaxed), self.maxmemory()) {
            (0, _) => self.clients_bytes.load(Ordering::Relaxed),
            (_, 0) => machine_bytes / 2,
            (percent, limit) => (limit / 100 * percent).max(1),
        }
    }

    pub fn maxclients(&self) -> u64 {
        self.maxclients.load(Ordering::Relaxed)
    }

    /// Seconds after which an idle connection is closed; 0: never.
    pub fn timeout_seconds(&self) -> u64 {
        self.timeout.load(Ordering::Relaxed)
    }

    /// Idle seconds after which TCP keepalive probes begin; 0: no probes.
    pub fn tcp_keepalive_seconds(&self) -> u64 {
        self.tcp_keepalive.load(Ordering::Relaxed)
    }

    pub fn protected_mode(&self) -> bool {
        self.protected.load(Ordering::Relaxed)
    }

    /// Longest argument that a client may send.
    #[inline]
    pub fn bulk_bytes_max(&self) -> u64 {
        self.bulk_bytes_max.load(Ordering::Relaxed)
    }

    /// Longest command.
    #[inline]
    pub fn command_bytes_max(&self) -> u64 {
        if self.level() < FeatureLevel::SAFETY_SETTINGS {
            u64::MAX
        } else {
            self.command_bytes_max.load(Ordering::Relaxed)
        }
    }

    /// Longest value that memcached's clients may store.
    #[inline]
    pub fn item_bytes_max(&self) -> u64 {
        self.item_bytes_max.load(Ordering::Relaxed)
    }

    /// The output buffer limit of normal clients, or of pub/sub clients if `subscriber` is set.
    #[inline]
    pub fn output_limit(&self, subscriber: bool) -> OutputLimit {
        let output = &self.output[usize::from(subscriber)];
        let [hard_bytes, soft_bytes, soft_seconds] = output.each_ref().map(|number| number.load(Ordering::Relaxed));
        OutputLimit { hard_bytes, soft_bytes, soft_seconds }
    }

    /// Seconds that a shutdown may wait for leadership transfers.
    pub fn shutdown_grace_seconds(&self) -> u64 {
        self.shutdown_grace.load(Ordering::Relaxed)
    }

    /// Seconds during which clients are still served after a shutdown was requested.
    pub fn shutdown_delay_seconds(&self) -> u64 {
        self.shutdown_delay.load(Ordering::Relaxed)
    }

    #[inline]
    pub fn databases(&self) -> u16 {
        self.databases.load(Ordering::Relaxed)
    }

    /// The keyspace notifications that clients can subscribe to.
    pub fn key_events(&self) -> Classes {
        Classes(self.key_events.load(Ordering::Relaxed))
    }

    /// Whether keyspace notifications are stored in a stream.
    #[inline]
    pub fn stores_notifications(&self) -> bool {
        self.stores_notifications.load(Ordering::Relaxed)
    }

    /// Maximum number of keys tracked for client-side caching; 0: no limit.
    pub fn tracked_keys_max(&self) -> usize {
        self.tracked_keys_max.load(Ordering::Relaxed) as usize
    }

    /// Whether `requirepass` is set on this node.
    pub fn has_password(&self) -> bool {
        self.has_password.load(Ordering::Relaxed)
    }
}
