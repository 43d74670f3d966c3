//! The pipeline limit: how many commands of a connection may wait at once for replies from other tasks or nodes.

use larder_base::limits::{BATCH_COMMANDS_MAX, FORWARDED_REPLY_BYTES};

/// An adaptive pipeline limit. The size of pending replies is unknown until all have arrived, so a connection starts
/// with a few commands and gets more while replies are small.
#[derive(Debug, Clone, Copy)]
pub(super) struct PipelineLimit(usize);

impl Default for PipelineLimit {
    fn default() -> Self {
        Self(Self::FIRST)
    }
}

impl PipelineLimit {
    const FIRST: usize = 8;

    /// The limit of a new connection whose replies may take about `bytes_max`.
    pub fn first(bytes_max: usize) -> Self {
        Self((Self::FIRST * bytes_max / FORWARDED_REPLY_BYTES).clamp(1, Self::FIRST))
    }

    /// The current limit; never 0.
    pub fn commands(self) -> usize {
        self.0
    }

    /// Adapts the limit after `commands` commands were answered with `reply_bytes` bytes, so that the next replies
    /// take about `bytes_max`.
    pub fn learn(&mut self, commands: usize, reply_bytes: usize, bytes_max: usize) {
        let mean = (reply_bytes / commands.max(1)).max(1);
        self.0 = (self.0 * 4).min(bytes_max / mean).clamp(1, BATCH_COMMANDS_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_starts_lower_if_many_share_little_memory() {
        assert_eq!([1 << 20, 1 << 18, 1 << 16].map(|bytes| PipelineLimit::first(bytes).commands()), [8, 2, 1]);
    }

    #[test]
    fn large_replies_come_one_by_one_and_small_ones_together() {
        let mut pipeline_limit = PipelineLimit::default();
        for _ in 0..5 {
            pipeline_limit.learn(pipeline_limit.commands(), 10 * pipeline_limit.commands(), 1 << 20);
        }
        assert_eq!(pipeline_limit.commands(), BATCH_COMMANDS_MAX);
        pipeline_limit.learn(2, 20 << 20, 1 << 20);
        assert_eq!(pipeline_limit.commands(), 1);
        pipeline_limit.learn(1, 64 * 1024, 1 << 20);
        assert_eq!(pipeline_limit.commands(), 4);
        pipeline_limit.learn(0, 0, 1 << 20);
        assert_eq!(pipeline_limit.commands(), 16);
    }
}
