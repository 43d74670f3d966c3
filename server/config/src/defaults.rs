//! Defaults that are derived from other settings, or from the cluster's feature level.
//!
//! Their rows in the table have an empty default. A default that clients or peers can see changes when the upgrade is
//! finished, so that they see no mixture of old and new, and the older program can come back until then.

use super::store::Settings;
use super::table::{NO_EVICTION, SETTINGS};
use crate::setting;
use std::sync::atomic::Ordering;

impl Settings {
    /// The value of row `index` while it is not set.
    pub(super) fn default_at(&self, index: usize) -> &'static str {
        match SETTINGS[index].name {
            "maxmemory-policy" => self.default_policy(),
            _ => SETTINGS[index].default,
        }
    }

    fn default_policy(&self) -> &'static str {
        let is_limited = self.number(setting!("maxmemory")) > 0 || self.is_limited_elsewhere.load(Ordering::Relaxed);
        if is_limited { "allkeys-lru" } else { NO_EVICTION }
    }
}
