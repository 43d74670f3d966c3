//! KEYS on a large partition: scans it in slices, so that other commands do not wait for long.
//!
//! As with SCAN, keys that exist from beginning to end are found, here exactly once. For those that come or go
//! meanwhile, the client's node consults the [key history](larder_keyspace::key_history).

use crate::clock::ClockReading;
use larder_commands::generic::keys::KeyFilter;
use larder_engine::CommandError;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_protocol::ReplyBuffer;
use larder_replication::partition::{Partition, Refusal, Replies, Role, SubBatchOutcome};
use std::sync::Arc;

/// Items that are visited under one lock hold: some tens of microseconds.
const SLICE_ITEMS: usize = 256;

/// The arguments of a KEYS command.
pub(crate) struct KeysScan {
    options: CommandOptions,
    pattern: Vec<u8>,
}

impl KeysScan {
    pub fn new(options: CommandOptions, pattern: &[u8]) -> Self {
        Self { options, pattern: pattern.to_vec() }
    }

    /// Finds the keys on a replica, with this role and term. If those or the order of scans change, the search
    /// is refused and begins again.
    ///
    /// This runs as a task on a core, between other tasks. A thread of its own would hold the lock nearly all the time,
    /// and every access to the partition would wait until the scheduler runs both threads.
    pub async fn find(
        self,
        partition: Arc<Partition>,
        role: Role,
        term: u64,
        reading: ClockReading,
    ) -> SubBatchOutcome {
        let filter = KeyFilter::new(&self.pattern);
        let mut keys = ReplyBuffer::new(self.options.version);
        let (mut count, mut position) = (0, 0);
        keys.bound(partition.locked().await.reply_bytes_max());
        let is_consolidating = partition.locked().await.keyspace.is_consolidating();
        loop {
            {
                let mut state = partition.locked().await;
                if (state.role, state.term, state.keyspace.is_consolidating()) != (role, term, is_consolidating) {
                    return SubBatchOutcome::Refused(Refusal::NotLeader(None));
                }
                state.keyspace.select(self.options.database);
                let now = reading.wall().max(state.clock);
                let _true_times = state.observers.held_ttls.then(larder_keyspace::held::TrueTimes::begin);
                position = state.keyspace.scan(position, SLICE_ITEMS, now, &mut |key, _| {
                    if filter.allows(key) {
                        keys.bulk(key);
                        count += 1;
                    }
                });
            }
            if position == 0 {
                break;
            }
            tokio::task::yield_now().await;
        }
        let mut out = ReplyBuffer::new(self.options.version);
        if keys.unbound() {
            out.error(&CommandError::ReplyTooLong.to_string());
        } else {
            out.array_header(count);
            out.append(keys);
        }
        let bytes = out.take();
        SubBatchOutcome::Applied(Replies::one(bytes))
    }
}
