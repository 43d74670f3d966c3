//! Partitions with items that are not in the log, since they came from another node. The log is of no use for them until they are
//! saved.

use super::writer::Journal;
use crate::ids::PartitionId;

impl Journal {
    /// Takes note that a partition has items that are not in the log: they have to be saved.
    pub fn note_gap(&self, partition: PartitionId) {
        self.gaps.lock().entry(partition).or_default().0 += 1;
    }

    /// How often that has happened to a partition.
    pub fn gaps_of(&self, partition: PartitionId) -> u64 {
        self.gaps.lock().get(&partition).map_or(0, |gaps| gaps.0)
    }

    /// Takes note that the items of a partition are saved, with all that was missing when there were so many gaps.
    pub fn mend(&self, partition: PartitionId, gaps: u64) {
        self.gaps.lock().entry(partition).or_default().1 = gaps;
    }

    /// Whether the items of a partition have to be saved so that the log is of use for them.
    pub fn has_gap(&self, partition: PartitionId) -> bool {
        self.gaps.lock().get(&partition).is_some_and(|(all, mended)| all > mended)
    }

    /// Whether that is so for any partition.
    pub fn has_gaps(&self) -> bool {
        self.gaps.lock().values().any(|(all, mended)| all > mended)
    }

    /// Says that somebody waits until the gaps are closed.
    pub fn ask_for_save(&self) {
        self.save_is_awaited.notify_one();
    }

    /// Resolves when somebody has said so.
    pub async fn until_save_is_asked_for(&self) {
        self.save_is_awaited.notified().await;
    }
}
