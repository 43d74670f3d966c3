//! The command executor: runs one data command on a locked partition. It builds the handler's context, limits the
//! reply and times the command.
//!
//! Connections, forwarded batches, log entries, blocked commands and the event stream all call
//! [`PartitionState::execute`]; [`Caller`] lists how they differ. The commands that a script calls run inside the
//! script's own context ([`Context::for_script_call`]). Reads under the [shared lock](super::shared_lock) build another
//! context, and have the rest in common.

use super::role::Role;
use super::state::PartitionState;
use larder_engine::Context;
use larder_engine::exec::cost;
use larder_engine::exec::invocation::{Caller, DataCommand, Execution, Invocation, ReplyLimit};
use larder_engine::exec::run::run_one;
use larder_keyspace::Deadline;
use larder_protocol::{Flags, ReplyBuffer};
use larder_telemetry::Timing;

impl PartitionState {
    /// Runs a command and appends its reply to `out`. Without `timing` it is not timed.
    // Always inlined: each call site has one kind of caller, so the branches on it disappear.
    #[inline(always)]
    pub fn execute(
        &mut self,
        command: DataCommand<'_>,
        invocation: Invocation<'_>,
        limit: ReplyLimit,
        timing: Option<&Timing>,
        out: &mut ReplyBuffer,
    ) -> Execution {
        let is_connection = matches!(invocation.caller, Caller::Connection);
        debug_assert!(
            !(is_connection && self.role == Role::Leader && self.has_uncommitted()) || self.panic_mark().is_some(),
            "a leader serves uncommitted effects outside the log"
        );
        let may_take_long = may_take_long(command, &invocation.caller);
        let profiled = self.profile.as_mut().and_then(|profile| profile.get_mut().begin(may_take_long));
        let context = self.context_for(invocation);
        let execution = run_timed(command, context, is_connection, may_take_long, limit, timing, out);
        if let (Some(begun), Some(profile)) = (profiled, &mut self.profile) {
            profile.get_mut().end(begun, may_take_long, command.spec, self.keyspace.database().0, command.args);
        }
        execution
    }

    /// Whether [`PartitionState::store_string`] may stand in for [`PartitionState::execute`]: nothing needs the
    /// command itself, as keyspace notifications, a solo partition's write-ahead log and HOTKEYS do, and no key is
    /// locked.
    #[inline]
    pub fn may_store_directly(&self) -> bool {
        !self.emits_events()
            && !self.logs_alone()
            && self.observers.hot_keys.is_none()
            && !self.keyspace.transactions().has_locks()
    }

    /// Stores one pair of an MSET. Unlike [`PartitionState::execute`] it needs no command of that pair alone.
    #[inline]
    pub fn store_string(&mut self, hash: u64, key: &[u8], value: &[u8], invocation: Invocation<'_>) {
        debug_assert!(self.role == Role::Solo, "a replicated partition is written outside the log");
        debug_assert!(self.may_store_directly(), "a write bypasses locks, notifications or the write-ahead log");
        let mut context = self.context_for(invocation);
        context.drop_expired_blessing(key);
        context.keyspace.set_string_hashed(hash, key, value, Deadline::Clear, context.touch);
        if let Some(sample) = context.sample {
            sample.take_keys(&mut context, std::iter::once(key));
        }
    }

    #[inline(always)]
    fn context_for<'a>(&'a mut self, invocation: Invocation<'a>) -> Context<'a> {
        let Invocation { caller, client, options, now, tick, seed, may_restart_offloaded } = invocation;
        let mut context = match caller {
            Caller::LogEntry { .. } => self.context_at(now, tick, options, seed),
            _ => self.context(now, tick, options, seed),
        };
        (context.client, context.may_restart_offloaded) = (client, may_restart_offloaded);
        match caller {
            Caller::Connection => {}
            Caller::Batch { is_full } => context.is_full |= is_full,
            Caller::LogEntry { replies, is_full, effects } => {
                context.effects = effects;
                context.is_full |= is_full;
                if !replies {
                    (context.events, context.messages, context.hot_keys, context.sample) = (None, None, None, None);
                }
            }
            Caller::EventStream => (context.events, context.hot_keys, context.sample) = (None, None, None),
        }
        context
    }
}

#[inline(always)]
pub(super) fn may_take_long(DataCommand { spec, args, .. }: DataCommand<'_>, caller: &Caller<'_>) -> bool {
    let is_entry = matches!(caller, Caller::LogEntry { .. });
    spec.runs_scripts || cost::depends_on_keys(spec) || !is_entry && args.len() > cost::ARGUMENTS_MANY
}

/// The part of [`PartitionState::execute`] that is the same under the shared lock.
#[inline(always)]
pub(super) fn run_timed(
    DataCommand { spec, handler, args, key_hash }: DataCommand<'_>,
    mut context: Context<'_>,
    is_connection: bool,
    may_take_long: bool,
    limit: ReplyLimit,
    timing: Option<&Timing>,
    out: &mut ReplyBuffer,
) -> Execution {
    context.key_hash = key_hash;
    let mark = out.len();
    let begun = timing.and_then(|timing| timing.begin(may_take_long));
    let outcome = run_one(spec, handler, context, args, out, limit.bytes());
    let is_abandoned =
        outcome.again || outcome.cut && matches!(limit, ReplyLimit::Abandon(_)) || outcome.rolled_back && is_connection;
    if is_abandoned {
        out.truncate(mark);
    }
    let slow_us = match (timing, begun) {
        // A connection reports only the attempt that it answers.
        _ if is_abandoned && is_connection => None,
        (Some(timing), Some(begun)) => timing.end(begun, spec.flags.contains(Flags::FAST)),
        _ => None,
    };
    Execution { outcome, is_abandoned, slow_us }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::testing::{encode, partition};
    use larder_base::ids::ClientId;
    use larder_engine::exec::encoded_batch::BatchReader;

    const CONNECTION: Caller<'static> = Caller::Connection;

    fn run(state: &mut PartitionState, words: &[&str], caller: Caller<'_>, limit: ReplyLimit) -> (Execution, Vec<u8>) {
        let encoded = encode(words);
        let mut reader = BatchReader::new(&encoded);
        let read = reader.next_command().unwrap().unwrap();
        let handler = read.spec.handler.data().unwrap();
        let command = DataCommand { spec: read.spec, handler, args: read.args, key_hash: None };
        let invocation = Invocation {
            caller,
            client: ClientId::NONE,
            options: read.options,
            now: 5,
            tick: 50_000,
            seed: 1,
            may_restart_offloaded: false,
        };
        let (timing, mut out) = (Timing::default(), ReplyBuffer::default());
        timing.set(0, 0);
        let execution = state.execute(command, invocation, limit, Some(&timing), &mut out);
        (execution, out.as_slice().to_vec())
    }

    #[test]
    fn a_reply_beyond_its_limit_fails_or_is_abandoned() {
        let partition = partition(Role::Solo);
        let mut state = partition.lock();
        let (set, reply) = run(&mut state, &["set", "k", &"v".repeat(1000)], CONNECTION, ReplyLimit::on_core(true));
        assert_eq!((set.outcome.changes, set.slow_us.is_some(), &reply[..]), (1, true, &b"+OK\r\n"[..]));

        let (failed, reply) = run(&mut state, &["mget", "k", "k"], CONNECTION, ReplyLimit::Fail(100));
        assert!(failed.outcome.cut && !failed.is_abandoned && reply.starts_with(b"-"));

        let (abandoned, reply) = run(&mut state, &["mget", "k", "k"], CONNECTION, ReplyLimit::Abandon(100));
        assert!(abandoned.is_abandoned && abandoned.slow_us.is_none() && reply.is_empty());
    }

    #[test]
    fn only_the_replica_that_replies_emits_notifications() {
        let partition = partition(Role::Follower(None));
        let mut state = partition.lock();
        assert!(state.may_store_directly());
        state.observers.events = true;
        assert!(!state.may_store_directly());
        let mut emits = |caller| {
            run(&mut state, &["set", "k", "v"], caller, ReplyLimit::on_core(true));
            !std::mem::take(&mut state.events).is_empty()
        };
        let entry = |replies| Caller::LogEntry { replies, is_full: false, effects: None };
        assert!(emits(CONNECTION) && emits(entry(true)));
        assert!(!emits(entry(false)) && !emits(Caller::EventStream));
    }
}
