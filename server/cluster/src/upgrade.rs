//! The finish of an upgrade, at which changed defaults take effect.

use crate::stats::AllStats;
use larder_base::feature_level::FeatureLevel;
use larder_metadata::{MetadataCommand, MetadataState};

const POLICY: &str = "maxmemory-policy";

/// Whether the default eviction policy is about to change, so that nodes have to report what it would spare.
pub(crate) fn changes_policy(state: &MetadataState) -> bool {
    state.level < FeatureLevel::SPARED_KEYS && !state.is_set(POLICY)
}

/// The highest share of a node's limit that the new default policy would spare, in percent. `None` unless the finish
/// would change the policy.
pub fn spared_percent(state: &MetadataState, all: &AllStats) -> Option<u64> {
    all.values().filter_map(|stats| stats.spared_percent).max().filter(|_| changes_policy(state))
}

/// The command that finishes the upgrade. A cache of collections keeps its policy: under the new one, it would soon
/// refuse writes.
pub(crate) fn finish(state: &MetadataState, all: &AllStats) -> MetadataCommand {
    let to = FeatureLevel::NEWEST;
    match spared_percent(state, all) {
        Some(percent) if percent > larder_engine::node::protection::SPARED_PERCENT_MAX => {
            MetadataCommand::RaiseLevelKeeping { to, defaults: [(POLICY.to_owned(), "allkeys-lru".to_owned())].into() }
        }
        _ => MetadataCommand::RaiseLevel { to },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stats::PeerStats;
    use larder_base::ids::NodeNo;

    /// The policy after the finish, and whether the finish has stored it.
    fn finished(named: Option<&str>, percents: [u64; 2]) -> (Option<String>, bool) {
        let mut state = MetadataState { level: FeatureLevel::FIFTH, ..MetadataState::default() };
        let settings = larder_metadata::Settings { partitions: 12, replicas: 3, hash_seed: [1; 16] };
        state.apply(MetadataCommand::CreateCluster { id: [9; 20], settings }).unwrap();
        state.shared_settings.extend(named.map(|policy| (POLICY.to_owned(), policy.to_owned())));
        let stats = |percent| PeerStats { spared_percent: Some(percent), ..PeerStats::default() };
        let all = [NodeNo(1), NodeNo(2)].into_iter().zip(percents.map(stats)).collect();
        state.apply(finish(&state, &all)).unwrap();
        assert_eq!(state.level, FeatureLevel::NEWEST);
        (state.shared_settings.get(POLICY).cloned(), state.declarations.kept_defaults.contains(POLICY))
    }

    #[test]
    fn only_a_cache_of_collections_without_a_policy_keeps_the_old_default() {
        assert_eq!(finished(None, [50, 3]), (None, false));
        assert_eq!(finished(None, [3, 51]), (Some("allkeys-lru".into()), true));
        assert_eq!(finished(Some(""), [90, 90]), (Some("allkeys-lru".into()), true));
        assert_eq!(finished(Some("noeviction"), [90, 90]), (Some("noeviction".into()), false));
    }
}
