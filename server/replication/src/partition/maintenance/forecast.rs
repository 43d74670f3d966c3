//! Connects the partitions that a node leads to its shadow caches, which forecast the hit ratio at other sizes.

use super::Maintenance;
use crate::partition::Role;
use larder_engine::node::{HitForecast, HitForecastPoint};
use larder_keyspace::miss_ratio::{SCALES, ShadowCaches};
use larder_keyspace::{EvictionOrder, EvictionPolicy};
use parking_lot::Mutex;
use std::sync::Arc;

/// The half-life of the counts of reads.
const HALF_LIFE_NS: f64 = 600e9;

pub(super) struct Forecaster {
    caches: Arc<Mutex<ShadowCaches>>,
    /// The limit and the policy that the counts are valid for.
    settings: (usize, EvictionPolicy),
    updated_ns: u64,
}

impl Maintenance {
    /// Brings the shadow caches up to date. To be called several times a second, and after a change of the settings.
    pub fn update_forecast(&self) {
        let (settings, now_ns) = ((self.limit_bytes(), self.policy()), (self.env.boot_ns)());
        // Under the other policies, followers do not report all reads.
        let is_wanted = settings.0 > 0
            && !matches!(settings.1.order(), None | Some(EvictionOrder::Random | EvictionOrder::Deadline));
        let mut forecaster = self.forecaster.lock();
        if forecaster.is_none() && !is_wanted {
            return;
        }
        forecaster.take_if(|old| old.settings != settings || old.caches.lock().is_starved());
        if is_wanted && forecaster.is_none() {
            *forecaster = Some(Forecaster {
                caches: Arc::new(Mutex::new(ShadowCaches::new(settings.0))),
                settings,
                updated_ns: now_ns,
            });
        }
        let (mut led_plain_bytes, mut item_bytes, mut protected_bytes, mut is_complete) = (0, 1, 0, true);
        for partition in self.partitions.iter().filter(|partition| !partition.is_absent()) {
            let Some(mut state) = partition.enter() else {
                is_complete = false;
                continue;
            };
            let caches =
                forecaster.as_ref().map(|it| &it.caches).filter(|_| matches!(state.role, Role::Solo | Role::Leader));
            led_plain_bytes += state.keyspace.feed_shadow_caches(caches) * usize::from(caches.is_some());
            protected_bytes += caches.map_or(0, |_| partition.protected.lock().plain_bytes);
            item_bytes += partition.memory_bytes();
        }
        let Some(Forecaster { caches, updated_ns, .. }) = &mut *forecaster else { return };
        let room = (settings.0 + item_bytes).saturating_sub(self.used_bytes() + self.budget.reserve_bytes());
        let mut caches = caches.lock();
        if is_complete {
            caches.set_capacity(room as f64 * led_plain_bytes as f64 / item_bytes as f64, protected_bytes as f64);
        }
        caches.expire(self.env.unix_ms());
        caches.decay(0.5f64.powf(now_ns.saturating_sub(std::mem::replace(updated_ns, now_ns)) as f64 / HALF_LIFE_NS));
    }

    /// The forecast for the keys that this node leads, once enough of them were read.
    pub fn forecast(&self) -> Option<HitForecast> {
        let policy = self.policy();
        let curve = self.forecaster.lock().as_ref()?.caches.lock().curve(policy)?;
        let hits = |ratio: f64| (ratio * curve.reads) as u64;
        let point = |at: usize| HitForecastPoint {
            memory_percent: (100.0 * SCALES[at]) as u64,
            lru_hits: hits(curve.lru[at]),
            auto_hits: hits(curve.auto[at]),
        };
        Some(HitForecast {
            reads: curve.reads as u64,
            hits: hits(curve.hit_ratio),
            is_auto: policy.order() == Some(EvictionOrder::HitDensity),
            points: (0..SCALES.len()).map(point).collect(),
        })
    }
}
