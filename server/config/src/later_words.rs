//! Values of cluster-wide settings that need a feature level, because an older node would misread them.

use super::live::Live;
use super::store::{SetError, Settings};
use super::table::{CACHE_LRU, find};
use larder_base::feature_level::FeatureLevel;

/// Checks a value of a setting for eviction.
pub(super) fn check(live: &Live, value: &str) -> Result<(), String> {
    refuse_below(FeatureLevel::SPARED_KEYS, &[CACHE_LRU, "@arq"], live, value)
}

/// Checks a value of `pipeline-order`.
pub(super) fn check_order(live: &Live, value: &str) -> Result<(), String> {
    refuse_below(FeatureLevel::CONNECTION_ORDER, &["connection"], live, value)
}

fn refuse_below(level: FeatureLevel, words: &[&str], live: &Live, value: &str) -> Result<(), String> {
    let is_later = |used: &&str| words.iter().any(|word| word.eq_ignore_ascii_case(used));
    match value.split_whitespace().find(is_later).filter(|_| live.level() < level) {
        Some(word) => Err(format!("'{word}' is available once the upgrade is finished (larder upgrade --finish)")),
        None => Ok(()),
    }
}

impl Settings {
    /// Checks the cluster-wide settings of the file and flags against the [level](Self::adopt_level) of the cluster.
    pub fn check_configured(&self) -> Result<(), SetError> {
        self.configured().into_iter().try_for_each(|(name, value)| {
            let Some(check) = find(&name).and_then(|(_, setting)| setting.check) else { return Ok(()) };
            check(self.live(), &value).map_err(|reason| SetError::Invalid { name, reason })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_words_are_refused_until_the_upgrade_is_finished() {
        for (name, value) in [
            ("maxmemory-policy", "cache-lru"),
            ("maxmemory-databases", "1 1mb CACHE-LRU"),
            ("maxmemory-protect", "a @arq"),
            ("pipeline-order", "connection"),
        ] {
            let pairs = [(name.to_owned(), value.to_owned())];
            let settings = Settings::load(None, &pairs).unwrap();
            settings.adopt_level(FeatureLevel::FIFTH);
            for refused in [settings.set(&pairs), settings.check_configured()] {
                let error = refused.unwrap_err().to_string();
                assert!(error.starts_with(name) && error.contains("larder upgrade --finish"), "{error}");
            }
            settings.adopt_level(FeatureLevel::NEWEST);
            assert_eq!((settings.set(&pairs), settings.check_configured()), (Ok(()), Ok(())));
        }
    }
}
