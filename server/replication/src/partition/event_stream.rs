//! Appends keyspace notifications to the event stream (`exec::event_stream`), atomically with the changes that
//! caused them.
//!
//! A solo partition stores an event before its lock is released. A leader executes an entry's commands speculatively,
//! as it does for scripts ([`speculation`](super::speculation)), so that the entry contains the events, too.

use super::role::Role;
use super::state::PartitionState;
use larder_base::clock::{Tick, UnixMs, tick_of};
use larder_base::ids::ClientId;
use larder_base::limits::REPLY_BYTES_MAX;
use larder_engine::exec::effects::Effects;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::exec::invocation::{Caller, DataCommand, Invocation, ReplyLimit};
use larder_engine::spec::table;
use larder_protocol::{Args, ReplyBuffer};

/// Whether the event stream is enabled and is in this partition. In sharded mode, it may be in another one.
pub(crate) fn stores_events(state: &PartitionState) -> bool {
    state.observers.stream.is_some() && state.keyspace.holds_all()
}

/// Appends the matching events from position `from` on to the stream, and records the XADD commands in `effects`.
/// Returns whether there were any.
pub(super) fn store_events(
    state: &mut PartitionState,
    from: usize,
    now: UnixMs,
    tick: Tick,
    options: CommandOptions,
    mut effects: Option<&mut Effects>,
) -> bool {
    let Some(stream) = state.observers.stream.clone().filter(|_| stores_events(state)) else {
        return false;
    };
    let entries: Vec<_> = state.events[from..]
        .iter()
        .filter(|event| stream.takes(event))
        .map(|event| (event.database, stream.entry(event)))
        .collect();
    let xadd = table::by_name("xadd");
    let Some(handler) = xadd.handler.data().filter(|_| !entries.is_empty()) else { return false };
    for (database, (bytes, ranges)) in entries {
        let (options, args) = (CommandOptions { database, ..options }, Args::new(&bytes, &ranges));
        let seed = effects.as_ref().map_or(0, |effects| effects.seed());
        let command = DataCommand { spec: xadd, handler, args, key_hash: None };
        let invocation = Invocation {
            caller: Caller::EventStream,
            client: ClientId::NONE,
            options,
            now,
            tick,
            seed,
            may_restart_offloaded: false,
        };
        // If another type is stored at the stream's key, this fails, and changes nothing.
        state.execute(command, invocation, ReplyLimit::Fail(REPLY_BYTES_MAX), None, &mut ReplyBuffer::default());
        if let Some(effects) = &mut effects {
            effects.note(xadd, options, args);
        }
        state.events.push(stream.change(database));
    }
    true
}

/// Serves blocked commands and stores events, before a solo partition's lock is released. Either may cause more of
/// the other.
pub(super) fn serve_waiters_and_store_events(state: &mut PartitionState) {
    let mut kept = 0;
    loop {
        state.serve_blocked();
        if state.role != Role::Solo || state.observers.stream.is_none() || state.events.len() == kept {
            return;
        }
        let from = std::mem::replace(&mut kept, state.events.len());
        let now = state.waiters.env.unix_ms().max(state.clock);
        if !store_events(state, from, now, tick_of(now), CommandOptions::default(), None) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::Partition;
    use larder_base::ids::PartitionId;
    use larder_base::map_epoch::PartitionMapEpoch;
    use larder_commands::string::set::SET;
    use larder_config::Settings;
    use larder_engine::exec::event_stream::EventStream;
    use larder_engine::exec::run::run_one;
    use larder_engine::services::observers::Observers;
    use larder_keyspace::{HashSeed, Keyspace, KeyspaceShape, ValueRef};
    use std::sync::Arc;

    #[test]
    fn a_change_and_its_event_come_together() {
        let settings = Settings::default();
        let pairs = [("notify-keyspace-events", "A"), ("notify-keyspace-stream", "log")];
        settings.set(&pairs.map(|(name, value)| (name.to_owned(), value.to_owned()))).unwrap();
        let partition = Partition::new(PartitionId(0), HashSeed::default(), Role::Solo);
        let stream = EventStream::of(&settings).map(Arc::new);
        partition.observe(Observers { events: true, stream, ..Observers::default() });
        let set = |key: &str| {
            let mut state = partition.lock();
            let text = format!("set{key}v");
            let ranges = [(0, 3), (3, text.len() as u32 - 1), (text.len() as u32 - 1, text.len() as u32)];
            let context = state.context(5, tick_of(5), CommandOptions::default(), 1);
            let run = SET.handler.data().unwrap();
            run_one(&SET, run, context, Args::new(text.as_bytes(), &ranges), &mut ReplyBuffer::default(), 1000);
        };
        let entries = || {
            let mut state = partition.lock();
            match state.keyspace.get(b"log", 5, None).map(|item| item.value) {
                Some(ValueRef::Stream(stream)) => stream.len(),
                _ => 0,
            }
        };
        set("early");
        assert_eq!(entries(), 0, "the stream may be in another partition");
        let shape = KeyspaceShape { extent: larder_keyspace::Extent::All, map_epoch: PartitionMapEpoch(1), regions: 1 };
        partition.lock().keyspace = Keyspace::of_shape(HashSeed::default(), shape);
        set("k");
        set("log");
        // A string has replaced the stream; the command must still succeed.
        set("l");
        assert_eq!(entries(), 0);
        partition.lock().keyspace.remove(b"log");
        set("m");
        assert_eq!(entries(), 1);
    }
}
