//! The applied log position that a partition's leader reports to another node.

use larder_replication::partition::{Partition, PartitionState, Replies};

/// A leader's position at the time of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaderPosition {
    /// The leader had applied the entry with this index, in this term.
    At { term: u64, index: u64 },
    /// The leader had speculative, uncommitted changes. The request has to be repeated.
    Unsettled,
}

impl LeaderPosition {
    /// The current position of the local replica, which leads.
    pub fn of(partition: &Partition) -> Self {
        let settled =
            partition.read_or_summary(|state| (!state.has_uncommitted()).then(|| Self::applied(state)), |_| None);
        settled.unwrap_or(Self::Unsettled)
    }

    /// A replica's applied position, ignoring speculative changes.
    pub fn applied(state: &PartitionState) -> Self {
        Self::At { term: state.term, index: state.applied().map_or(0, |id| id.index) }
    }

    /// Encodes it as a reply to another node.
    pub fn reply(self) -> Replies {
        let line = match self {
            Self::At { term, index } => format!("+{term} {index}\r\n"),
            Self::Unsettled => "+-\r\n".to_owned(),
        };
        Replies::one(line.into())
    }

    /// Parses the result of `reply`.
    pub fn read(replies: &Replies) -> Option<Self> {
        let line = std::str::from_utf8(&replies.bytes).ok()?.strip_prefix('+')?.trim_end();
        if line == "-" {
            return Some(Self::Unsettled);
        }
        let (term, index) = line.split_once(' ')?;
        Some(Self::At { term: term.parse().ok()?, index: index.parse().ok()? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    #[test]
    fn positions_round_trip() {
        for progress in [LeaderPosition::At { term: 7, index: u64::MAX }, LeaderPosition::Unsettled] {
            assert_eq!(LeaderPosition::read(&progress.reply()), Some(progress));
        }
        let ok = Replies {
            bytes: Bytes::from_static(b"+OK\r\n"),
            ends: smallvec::SmallVec::from([5]),
            ..Replies::default()
        };
        assert_eq!(LeaderPosition::read(&ok), None, "it is no position");
    }
}
