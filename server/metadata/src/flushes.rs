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

impl MetadataState {
    pub(super) fn set_delayed_flush(&mut self, flush: Option<DelayedFlush>) -> MetadataResponse {
        self.require(FeatureLevel::STRING_FLUSHES)?;
        self.delayed_flush = flush;
        Ok(Applied::Done)
    }

    /// Forgets a flush that has run, unless another one has replaced it meanwhile.
    pub(super) fn end_delayed_flush(&mut self, flush: DelayedFlush) -> MetadataResponse {
        self.set_delayed_flush(self.delayed_flush.filter(|known| *known != flush))
    }
}
