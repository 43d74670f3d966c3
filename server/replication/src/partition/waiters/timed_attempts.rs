//! Timed attempts for blocked commands: XREADGROUP with CLAIM takes entries once they have been idle for long enough.

use crate::partition::{Partition, PartitionState, Replies, Role, SubBatchOutcome};
use larder_base::clock;
use larder_engine::exec::encoded_batch::{BatchReader, CommandOptions};
use larder_engine::spec::blocking;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

/// Interval at which the command is checked after an attempt, and while one is in flight.
const POLL_PERIOD: Duration = Duration::from_millis(10);
/// The longest time between two checks.
const POLL_PERIOD_MAX: Duration = Duration::from_secs(3600);

/// Makes an attempt for the command with this id whenever the passing of time may unblock it.
pub(super) async fn attend(partition: &Arc<Partition>, id: u64) -> Infallible {
    loop {
        let (pause, env) = {
            let mut state = partition.locked().await;
            (ripen(&mut state, id), *state.waiters.env)
        };
        match pause {
            Some(pause) => (env.sleep)(pause.min(POLL_PERIOD_MAX)).await,
            None => std::future::pending().await,
        }
    }
}

/// Makes an attempt for a command if one is worthwhile now. Returns when to check again; `None` for never.
fn ripen(state: &mut PartitionState, id: u64) -> Option<Duration> {
    let Some(wanted) = state.waiters.wanted(id) else { return Some(POLL_PERIOD) };
    let ripens = wanted.blocking.ripens?;
    let now = state.waiters.env.unix_ms().max(state.clock);
    let batch = super::awaited_command(&wanted.batch);
    let mut reader = BatchReader::new(&batch);
    let command = reader.next_command().ok()??;
    let options = CommandOptions { no_touch: true, ..command.options };
    let at = ripens(&mut state.context(now, clock::tick_of(now), options, 0), command.args)?;
    if at > now {
        return Some(Duration::from_millis(at - now));
    }
    match state.role {
        Role::Solo if wanted.is_locked(state) => {}
        Role::Solo => {
            let reply = wanted.attempt(state, now, (state.waiters.env.boot_ns)());
            if !blocking::is_null(&reply) {
                state.waiters.answer(id, SubBatchOutcome::Applied(Replies::one(reply)), &mut state.keyspace);
            }
        }
        Role::Leader => {
            state.waiters.postpone(id);
            state.waiters.wake();
        }
        Role::Follower(_) | Role::Absent => {}
    }
    Some(POLL_PERIOD)
}
