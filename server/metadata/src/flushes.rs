//! The delayed `flush_all` of memcached clients. As in memcached there is at most one, which the next replaces.

use super::command::{Applied, MetadataResponse};
use super::state::MetadataState;
use larder_base::clock::UnixMs;
use larder_base::feature_level::FeatureLevel;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DelayedFlush {
    pub database: u16,
    pub due_ms: UnixMs,
}

pub(super) fn set(state: &mut MetadataState, flush: Option<DelayedFlush>) -> MetadataResponse {
    state.require(FeatureLevel::STRING_FLUSHES)?;
    state.delayed_flush = flush;
    Ok(Applied::Done)
}

/// Forgets a flush that has run, unless another one has replaced it meanwhile.
pub(super) fn end(state: &mut MetadataState, flush: DelayedFlush) -> MetadataResponse {
    set(state, state.delayed_flush.filter(|known| *known != flush))
}
