//! Cluster-wide settings on one node. The metadata group's value applies; if it has none, the node's own value does.

use super::store::Settings;
use super::table::{SETTINGS, find};
use larder_base::feature_level::FeatureLevel;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

/// Canonical values of settings, by name.
pub type Values = BTreeMap<String, String>;

/// The default of the setting `name`; empty if this version does not know it.
pub fn default_of(name: &str) -> &'static str {
    find(name).map_or("", |(_, setting)| setting.default)
}

/// The cluster-wide settings among `rows`, which has a value or none for each row of the table.
pub(super) fn cluster_wide(rows: &[Option<String>]) -> Values {
    let rows = SETTINGS.iter().zip(rows).filter(|(setting, _)| setting.change.is_cluster_wide());
    rows.filter_map(|(setting, value)| Some((setting.name.to_owned(), value.clone()?))).collect()
}

impl Settings {
    /// The cluster-wide settings in this node's file and flags.
    pub fn configured(&self) -> Values {
        self.configured.read().clone()
    }

    /// The values other than defaults that this node uses while the cluster has none.
    pub fn own(&self) -> Values {
        let mut own = cluster_wide(&self.values.read());
        own.retain(|name, value| value != default_of(name));
        own
    }

    /// Applies the values of the metadata group. Returns whether they changed.
    pub fn adopt(&self, cluster: &Values) -> bool {
        let rows = SETTINGS.iter().map(|row| cluster.get(row.name).filter(|_| row.change.is_cluster_wide()).cloned());
        let rows: Vec<Option<String>> = rows.collect();
        if *self.cluster.read() == rows {
            return false;
        }
        *self.cluster.write() = rows;
        self.refresh();
        true
    }

    /// Applies the cluster's feature level, on which some defaults depend. Returns whether it has risen.
    pub fn adopt_level(&self, level: FeatureLevel) -> bool {
        let has_risen = self.live().level.fetch_max(level.0, Ordering::Relaxed) < level.0;
        if has_risen {
            self.refresh();
        }
        has_risen
    }

    /// Records whether another node has a memory limit, on which the default of `maxmemory-policy` depends.
    pub fn set_limited_elsewhere(&self, is_limited: bool) {
        if self.is_limited_elsewhere.swap(is_limited, Ordering::Relaxed) != is_limited {
            self.refresh();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setting;

    fn values(list: &[(&str, &str)]) -> Values {
        list.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn the_value_of_the_cluster_wins_over_that_of_the_node() {
        let settings = Settings::from_text("timeout = 60\nmaxclients = 7\n").unwrap();
        assert!(settings.adopt(&values(&[("timeout", "9"), ("maxclients", "8"), ("of-a-later-version", "1")])));
        assert_eq!((settings.live().timeout_seconds(), settings.live().maxclients()), (9, 7));
        assert!(!settings.adopt(&values(&[("timeout", "9")])));
        assert_eq!(settings.own(), values(&[("timeout", "60")]));
        assert!(settings.adopt(&Values::new()));
        assert_eq!(settings.live().timeout_seconds(), 60);
    }

    #[test]
    fn the_default_policy_evicts_if_any_node_has_a_limit() {
        let settings = Settings::from_text("maxmemory-policy = \"volatile-ttl\"\n").unwrap();
        settings.adopt(&values(&[("maxmemory-policy", "")]));
        assert!(!settings.is_given(setting!("maxmemory-policy")));
        assert_eq!(settings.live().policy(), "noeviction");
        settings.set_limited_elsewhere(true);
        settings.adopt_level(FeatureLevel::FIFTH);
        assert_eq!(settings.live().policy(), "allkeys-lru");
        assert!(settings.adopt_level(FeatureLevel::SPARED_KEYS) && !settings.adopt_level(FeatureLevel::FIFTH));
        assert_eq!(settings.live().policy(), "cache-lru");
    }

    #[test]
    fn a_rewrite_stores_the_values_of_the_cluster_and_flags_still_win() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("larder.toml");
        std::fs::write(&path, "timeout = 1\n").unwrap();
        let settings = Settings::load(Some(&path), &[("slowlog-max-len".into(), "5".into())]).unwrap();
        assert_eq!(settings.configured(), values(&[("timeout", "1"), ("slowlog-max-len", "5")]));
        settings.adopt(&values(&[("timeout", "2"), ("slowlog-max-len", "6"), ("maxmemory-policy", "")]));
        settings.rewrite().unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "timeout = 2\nslowlog-max-len = 6\n");
        assert_eq!(settings.configured(), values(&[("timeout", "2"), ("slowlog-max-len", "5")]));
    }
}
