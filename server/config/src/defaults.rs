//! Defaults that are derived from other settings, or from the cluster's feature level.
//!
//! Their rows in the table have an empty default. A default that clients or peers can see changes when the upgrade is
//! finished, so that they see no mixture of old and new, and the older program can come back until then.

use super::live::OomCause;
use super::store::Settings;
use super::table::{CACHE_LRU, NO_EVICTION, SETTINGS};
use crate::setting;
use larder_base::feature_level::FeatureLevel;
use std::sync::atomic::Ordering;

impl Settings {
    /// The value of row `index` while it is not set.
    pub(super) fn default_at(&self, index: usize) -> &'static str {
        match SETTINGS[index].name {
            "maxmemory-policy" => self.default_policy(),
            "pipeline-order" if self.live().level() >= FeatureLevel::CONNECTION_ORDER => "connection",
            "pipeline-order" => "queues",
            "cluster-discovery" => self.default_discovery(),
            "sentinel-replica-role" => self.default_replica_role(),
            "tls-cluster" => self.default_peer_tls(),
            _ => SETTINGS[index].default,
        }
    }

    /// A node that does not know the level yet shows no slots either: a client that probes it would keep to its answer.
    fn default_discovery(&self) -> &'static str {
        if self.awaits_level(FeatureLevel::STANDALONE_CLIENT_PORT) { "yes" } else { "sentinel" }
    }

    /// Without Sentinel clients, a client behind a load balancer might refuse to write to a replica.
    fn default_replica_role(&self) -> &'static str {
        let has_port = self.number(setting!("sentinel-port")) != 0;
        if has_port && self.live().level() >= FeatureLevel::STANDALONE_CLIENT_PORT { "slave" } else { "master" }
    }

    fn default_peer_tls(&self) -> &'static str {
        match self.text(setting!("tls-cert-file")) {
            None => "no",
            Some(_) if self.live().has_tls_record.load(Ordering::Relaxed) => "yes",
            Some(_) => "optional",
        }
    }

    /// Applies the cluster's record of whether its members have reached each other over TLS.
    pub fn adopt_tls_record(&self, is_recorded: bool) {
        self.live().has_tls_record.store(is_recorded, Ordering::Relaxed);
    }

    /// Whether a change that comes with `level` waits for the end of an upgrade. At an unknown level it does not.
    pub fn awaits_level(&self, level: FeatureLevel) -> bool {
        (FeatureLevel::FIRST..level).contains(&self.live().level())
    }

    fn default_policy(&self) -> &'static str {
        if self.is_any_node_limited() { self.default_policy_under_limit() } else { NO_EVICTION }
    }

    /// The default of `maxmemory-policy` once any node has a `maxmemory`.
    pub fn default_policy_under_limit(&self) -> &'static str {
        if self.live().level() >= FeatureLevel::SPARED_KEYS { CACHE_LRU } else { "allkeys-lru" }
    }

    /// Whether this node refuses growing writes near the memory limit of its container, if it has one.
    pub fn heeds_container(&self) -> bool {
        self.live().level() >= FeatureLevel::MEMORY_CEILING && !self.is_given(setting!("maxmemory"))
    }

    pub(super) fn oom_cause(&self, policy: &str) -> OomCause {
        match self.is_any_node_limited() {
            true if policy == CACHE_LRU => OomCause::SparedKeys,
            false if self.heeds_container() && self.text(setting!("maxmemory-databases")).is_none() => {
                OomCause::Container
            }
            _ => OomCause::Limit,
        }
    }

    fn is_any_node_limited(&self) -> bool {
        self.number(setting!("maxmemory")) > 0 || self.is_limited_elsewhere.load(Ordering::Relaxed)
    }
}
