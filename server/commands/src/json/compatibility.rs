//! Where version 0.3 writes other data, or knows fewer options. Until the upgrade is finished, all replicas do as it
//! does.

use larder_base::feature_level::FeatureLevel;
use larder_engine::CommandError;
use larder_json::{Change, Dialect, Kind, Match, Value};

/// From this level on, filters, merges, arithmetic and JSON.MSET follow Redis 8.8, a path's budget grows with the path,
/// and commands take FORMAT.
pub(super) const REVISED: FeatureLevel = FeatureLevel(4);

pub(super) fn dialect(level: FeatureLevel) -> Dialect {
    if level < REVISED { Dialect::Third } else { Dialect::Current }
}

pub(super) fn admit_format(level: FeatureLevel) -> Result<(), CommandError> {
    (level >= REVISED)
        .then_some(())
        .ok_or(CommandError::text("ERR FORMAT is not available until the upgrade is finished"))
}

/// Version 0.3 removes a member into which null is merged.
pub(super) fn removal_by_null(level: FeatureLevel, found: &Match<'_>, patch: Value<'_>) -> Option<Change<'static>> {
    (level < REVISED && patch.kind() == Kind::Null && found.at.has_key()).then(|| Change::remove(found.at.clone(), 1))
}
