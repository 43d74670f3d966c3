//! The state that a node's connections, replicas and bus share with its [gap detector](crate::services::gaps).

use super::channels::Channels;
use super::message::Topic;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// See the [module](self).
#[derive(Debug, Default)]
pub struct GapState {
    /// The channels of the messages in the log entries that this node has lately applied as a follower: those of the
    /// current period, and of the one before. Their leader was to send them.
    committed: Mutex<[Channels; 2]>,
    has_unsent_commits: AtomicBool,
    /// Whether this node has been without a quorum of responsive nodes for some seconds.
    pub(crate) is_cut_off: AtomicBool,
}

impl GapState {
    /// Notes the channel of a committed message that another node sends.
    pub(crate) fn note_committed(&self, topic: Topic, channel: &[u8]) {
        self.committed.lock()[0].add(topic, channel);
    }

    /// Whether any such channel is remembered.
    pub fn has_committed(&self) -> bool {
        self.committed.lock().iter().any(|channels| !channels.is_empty())
    }

    /// Forgets the channels of the earlier period, and begins a new one.
    pub(crate) fn begin_period(&self) {
        let mut committed = self.committed.lock();
        committed[1] = std::mem::take(&mut committed[0]);
    }

    /// Takes the channels of both periods.
    pub(crate) fn take_committed(&self) -> Channels {
        let [mut current, earlier] = std::mem::take(&mut *self.committed.lock());
        current.merge(&earlier);
        current
    }

    /// Notes that some node may have committed a log entry without sending its messages.
    pub(crate) fn note_unsent_commits(&self) {
        self.has_unsent_commits.store(true, Ordering::Release);
    }

    /// Returns and clears the flag that [`GapState::note_unsent_commits`] sets.
    pub(crate) fn take_unsent_commits(&self) -> bool {
        self.has_unsent_commits.swap(false, Ordering::AcqRel)
    }
}
