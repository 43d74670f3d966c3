//! Values of cluster-wide settings that need a feature level, because an older node would misread them.

use super::live::Live;
use super::store::{SetError, Settings};
use super::table::{CACHE_LRU, find};
use larder_base::feature_level::FeatureLevel;

const WORDS: &[(&str, FeatureLevel)] = &[(CACHE_LRU, FeatureLevel::SPARED_KEYS), ("@arq", FeatureLevel::SPARED_KEYS)];

/// Refuses a value with a word that the cluster's feature level lacks.
pub(super) fn check(live: &Live, value: &str) -> Result<(), String> {
    let is_used = |word: &str| value.split_whitespace().any(|other| other.eq_ignore_ascii_case(word));
    match WORDS.iter().find(|(word, level)| live.level() < *level && is_used(word)) {
        Some((word, _)) => Err(format!("'{word}' is available once the upgrade is finished (larder upgrade --finish)")),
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
