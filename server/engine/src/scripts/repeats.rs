//! Cluster clients send FUNCTION LOAD, DELETE and RESTORE to every primary, and expect the same reply from each. Here
//! the first one changes all nodes. So a node notes which libraries other nodes have just changed, and accepts each
//! such change once more.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How long after a change its repetition is accepted.
const WINDOW: Duration = Duration::from_secs(60);

/// The libraries whose last change was not acknowledged by this node.
#[derive(Debug, Default)]
pub struct Repeats(Mutex<RecentChanges>);

#[derive(Debug, Default)]
struct RecentChanges {
    at: HashMap<Vec<u8>, Instant>,
    /// The number of entries at which expired ones are removed.
    prune_at: usize,
}

impl Repeats {
    pub fn changed(&self, library: &[u8]) {
        let mut changed = self.0.lock();
        if changed.at.len() >= changed.prune_at {
            changed.at.retain(|_, at| at.elapsed() < WINDOW);
            changed.prune_at = 2 * changed.at.len() + 16;
        }
        changed.at.insert(library.to_vec(), Instant::now());
    }

    pub fn is_expected(&self, library: &[u8]) -> bool {
        self.0.lock().at.get(library).is_some_and(|at| at.elapsed() < WINDOW)
    }

    /// Called when this node answers a command that has changed these libraries; `None` stands for all.
    pub fn acknowledged(&self, libraries: Option<&[Vec<u8>]>) {
        let at = &mut self.0.lock().at;
        match libraries {
            Some(names) => names.iter().for_each(|name| _ = at.remove(name)),
            None => at.clear(),
        }
    }
}
