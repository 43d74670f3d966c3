//! The record of a feed's progress, which it keeps in a key of Larder.
//!
//! The slot alone cannot show that changes were missed: it may have been recreated or advanced by hand, or a feed may
//! have died between creating it and invalidating. So the feed records each position before it confirms it. A record
//! that is lost or out of date only causes an invalidation of all tagged keys.

use crate::pgoutput::Lsn;

pub(crate) fn key(slot: &str) -> String {
    format!("larder:follow:{slot}")
}

pub(crate) struct Progress {
    /// Changes when Postgres may have lost commits that clients have read: by a crash, a failover or a restore.
    pub history: String,
    /// The fingerprint of the catalog and the mappings.
    pub fingerprint: String,
    pub position: Lsn,
}

impl Progress {
    pub fn encode(&self) -> String {
        format!("{} {} {}", self.history, self.fingerprint, self.position)
    }

    /// Why a stream that begins here does not continue the `recorded` one, if so. The log of Postgres ends at `end`.
    pub fn gap(&self, recorded: &str, end: Lsn) -> Option<&'static str> {
        let [history, fingerprint, position] = recorded.split(' ').collect::<Vec<_>>()[..] else {
            return Some("Larder has no record of this feed");
        };
        let position = position.parse().unwrap_or(0);
        if history != self.history || position > end {
            Some("Postgres has crashed, failed over or been restored")
        } else if position < self.position {
            Some("the slot is new, or has skipped changes")
        } else if fingerprint != self.fingerprint {
            Some("the publication, its tables or --tag have changed")
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_may_repeat_changes_but_not_skip_any() {
        let start = Progress { history: "h".into(), fingerprint: "f".into(), position: 10 };
        for recorded in [&*start.encode(), "h f 20"] {
            assert_eq!(start.gap(recorded, 20), None);
        }
        for recorded in ["", "h f 9", "h f 21", "h f x", "other f 10", "h other 10"] {
            assert!(start.gap(recorded, 20).is_some(), "{recorded}");
        }
    }
}
