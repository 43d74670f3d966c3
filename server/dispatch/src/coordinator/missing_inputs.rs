//! What a run of a coordinator-run transaction has lacked, and must be fetched before the next.

use crate::watched_keys::Name;
use larder_base::ids::PartitionId;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(crate) struct MissingInputs {
    pub keys: BTreeSet<Name>,
    /// Keys whose values are needed even if they are large.
    pub whole: BTreeSet<Name>,
    /// The calls whose replies each partition's [preview](super::workspace::Workspace::preview) yields.
    pub calls: BTreeMap<PartitionId, Vec<u64>>,
    /// Locks of whole partitions.
    pub exclusive: bool,
    /// Just another run.
    pub rerun: bool,
    pub is_too_large: bool,
}

impl MissingInputs {
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.whole.is_empty() && self.calls.is_empty() && !self.ends_run()
    }

    /// Drops the costly needs if they followed a guess. The next run shows whether they are real.
    pub fn certain(mut self) -> Self {
        if !self.keys.is_empty() || !self.calls.is_empty() {
            self.exclusive = false;
            if std::mem::take(&mut self.is_too_large) {
                self.whole.clear();
            }
        }
        self
    }

    pub(crate) fn ends_run(&self) -> bool {
        self.exclusive || self.rerun || self.is_too_large
    }
}
