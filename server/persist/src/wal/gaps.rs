//! WAL gaps: partitions whose items came in a snapshot, and so are not in the WAL. Their WAL records are useless until
//! the next checkpoint.

use super::writer::Wal;
use larder_base::ids::PartitionId;

impl Wal {
    /// Records a gap in a partition, which only a checkpoint closes.
    pub fn note_gap(&self, partition: PartitionId) {
        self.gaps.lock().entry(partition).or_default().0 += 1;
    }

    /// The number of gaps that a partition has had.
    pub fn gaps_of(&self, partition: PartitionId) -> u64 {
        self.gaps.lock().get(&partition).map_or(0, |gaps| gaps.0)
    }

    /// Records that a checkpoint has closed a partition's first `gaps` gaps.
    pub fn close_gaps(&self, partition: PartitionId, gaps: u64) {
        self.gaps.lock().entry(partition).or_default().1 = gaps;
    }

    /// Whether a partition has an open gap.
    pub fn has_gap(&self, partition: PartitionId) -> bool {
        self.gaps.lock().get(&partition).is_some_and(|(all, mended)| all > mended)
    }

    /// Whether any partition has an open gap.
    pub fn has_gaps(&self) -> bool {
        self.gaps.lock().values().any(|(all, mended)| all > mended)
    }

    /// Requests a checkpoint, to close the gaps.
    pub fn request_checkpoint(&self) {
        self.checkpoint_requested.notify_one();
    }

    /// Resolves when a checkpoint is requested.
    pub async fn until_checkpoint_requested(&self) {
        self.checkpoint_requested.notified().await;
    }
}
