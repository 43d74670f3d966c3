//! Mutual exclusion between leadership transfers and speculative execution.

use tokio::sync::{Mutex, MutexGuard};

/// Keeps leadership from being handed over between the run of a script and its entry, which would be refused then.
#[derive(Debug, Default)]
pub(super) struct Handover(Mutex<u64>);

impl Handover {
    /// To be called before leadership of `term` is handed over. The transfer has to be requested before the guard is
    /// dropped.
    pub async fn begin(&self, term: u64) -> MutexGuard<'_, u64> {
        let mut last = self.0.lock().await;
        *last = term.max(*last);
        last
    }

    /// Keeps a transfer from beginning. `None` if one has begun in `term`.
    pub async fn prevent(&self, term: u64) -> Option<MutexGuard<'_, u64>> {
        let last = self.0.lock().await;
        (*last < term).then_some(last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn leadership_is_not_handed_over_in_the_middle() {
        let handover = Handover::default();
        let stays = handover.prevent(3).await.expect("no transfer is in progress");
        assert!(handover.0.try_lock().is_err());
        drop(stays);
        drop(handover.begin(3).await);
        assert!(handover.prevent(3).await.is_none());
        assert!(handover.prevent(4).await.is_some());
    }
}
