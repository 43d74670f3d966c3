//! The positions of mirrors. Only its own mirror advances a position, and the target keeps a copy of it. So a lower
//! position proves that the cluster's files were replaced by older ones, however many writes it has taken since.

use super::command::{Applied, MetadataResponse};
use super::state::MetadataState;
use larder_base::feature_level::FeatureLevel;

/// Beyond this many mirrors, the one that has rested longest is forgotten. It then needs `--accept-loss`.
const MIRRORS_MAX: usize = 256;

pub(super) fn advance(state: &mut MetadataState, mirror: u64, seen: u64) -> MetadataResponse {
    state.require(FeatureLevel::MIRROR_POSITIONS)?;
    let positions = &mut state.mirror_positions;
    let found = positions.iter().position(|(id, _)| *id == mirror);
    if found.map_or(0, |at| positions[at].1) < seen {
        return Ok(Applied::MirrorPosition(0));
    }
    let position = found.map_or(0, |at| positions.remove(at).1) + 1;
    positions.insert(0, (mirror, position));
    positions.truncate(MIRRORS_MAX);
    Ok(Applied::MirrorPosition(position))
}
