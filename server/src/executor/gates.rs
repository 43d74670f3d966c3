//! The gates: admission checks that every command passes before it is run or queued, in the order in which clients see
//! their errors.
//!
//! The order is that of Redis's `processCommand`: unknown command, arity, MULTI, authentication, permissions, slots,
//! memory, the cluster's state. Whether this node serves the slot is checked last, when the command runs (under the
//! same lock) or is queued.

use super::runs_inside_multi;
use super::transaction::Transaction;
use crate::dispatch::rejection::Rejection;
use crate::dispatch::{Dispatcher, key_positions};
use larder_base::ids::PartitionId;
use larder_engine::acl::denials::Origin;
use larder_engine::acl::{Call, Refused, User};
use larder_engine::client::client_memory::LARGE_BYTES;
use larder_engine::client::session::{PortKind, Session};
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::{Control, Family, Handler, acl};
use larder_protocol::{Args, Flags, KeySpec, Slot, slot_of};
use larder_replication::partition::{Partition, Role};
use std::sync::Arc;

/// A command on its way through the gates.
pub(super) struct Candidate<'a> {
    pub entry: &'static CommandEntry,
    pub args: Args<'a>,
    /// Slot and hash of its key, if it has exactly one and [`ahead`](super::prefetch) has computed them.
    pub key: Option<(Slot, u64)>,
    pub keys: Keys,
    /// Whether it needs keys of several slots, counting the commands of its transaction and the watched keys. Not set
    /// for scripts, nor while keys are not merged, where such a command is refused.
    pub needs_several: bool,
    /// Whether memory is full, so that its script may not store more.
    pub is_full: bool,
}

/// Where the keys of a command are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    /// The command has none.
    None,
    /// All in one partition; the slot of the first key.
    OnePartition(Slot),
    /// In several partitions: the command is split.
    SeveralPartitions,
}

/// The connection state that the gates need.
pub(super) struct GateState<'a> {
    pub dispatcher: &'a Dispatcher,
    pub session: &'a Session,
    pub transaction: Option<&'a Transaction>,
    /// The slot of the keys that WATCH named.
    pub watched: Option<Slot>,
    /// Whether the keys are merged, so that a command may use any of them together.
    pub together: bool,
    /// Whether the keys could be merged; [`Rejection::CrossSlot`] then requests the merge.
    pub may_merge: bool,
    /// Whether keyspace notifications are stored in a stream, which makes every write span several slots.
    pub stores_events: bool,
}

/// Position of the number of keys in EVAL, FCALL and their variants.
const KEYS_OF_SCRIPTS: usize = 2;

type Gate = fn(&GateState<'_>, &mut Candidate<'_>) -> Result<(), Rejection>;

/// All gates after the lookup, in order.
const GATES: [Gate; 10] =
    [room, known, arity, transaction, authentication, permissions, slots, memory, subscriber, place];

pub(super) fn admit(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    GATES.iter().try_for_each(|gate| gate(state, candidate))
}

/// On a connection beyond `maxclients`, only lets through what `larder status` and similar tools send.
fn room(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    if !state.session.operator_commands_only || candidate.entry.spec.beyond_maxclients {
        return Ok(());
    }
    Err(Rejection::TooManyClients)
}

/// Refuses commands above the cluster's feature level: during an upgrade, older nodes do not know them.
fn known(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    let level = candidate.entry.spec.level;
    if level.is_first() || state.dispatcher.node.level() >= level { Ok(()) } else { Err(Rejection::UnknownCommand) }
}

fn arity(_: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    let entry = candidate.entry;
    let container = matches!(entry.spec.handler, Handler::Container(_));
    if entry.spec.arity.allows(candidate.args.len()) && !container {
        return Ok(());
    }
    Err(Rejection::Arity(entry.name))
}

fn transaction(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    let Some(transaction) = state.transaction else { return Ok(()) };
    // Commands that need network round trips cannot be part of one log entry.
    if candidate.entry.has(Flags::NO_MULTI) || candidate.entry.spec.keys == KeySpec::Migrate {
        return Err(Rejection::NotInTransaction);
    }
    if candidate.entry.is_data() && transaction.is_closed_to_data() {
        return Err(Rejection::TransactionOrder);
    }
    Ok(())
}

fn authentication(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    if state.session.authenticated || candidate.entry.has(Flags::NO_AUTH) {
        return Ok(());
    }
    Err(Rejection::NoAuth)
}

fn permissions(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    let Some(user) = state.session.user().filter(|_| state.session.is_limited) else { return Ok(()) };
    let call = Call { entry: candidate.entry, args: candidate.args, database: state.session.database };
    let origin = if state.transaction.is_some() { Origin::Multi } else { Origin::TopLevel };
    if user.check(&call).is_ok() {
        return Ok(());
    }
    // ACL LOG has the client's line of CLIENT LIST, and names this command there.
    let name = |command| std::mem::replace(&mut state.session.client.labels.lock().last_command, command);
    let before = name(candidate.entry.name);
    let checked = check(state.dispatcher, state.session, user, &call, origin);
    name(before);
    checked
}

/// Checks a user's permission for a command, and records a denial in the ACL log.
pub(super) fn check(
    dispatcher: &Dispatcher,
    session: &Session,
    user: &User,
    call: &Call<'_>,
    origin: Origin,
) -> Result<(), Rejection> {
    user.check(call).map_err(|refused| {
        acl::note(&*dispatcher.node, refused.denial(call, &user.name, origin), Some(&session.client));
        let prefix: &[u8] = if refused == Refused::AnyKey { b"ERR " } else { b"NOPERM " };
        Rejection::Denied([prefix, &refused.text(call, &user.name, false)].concat())
    })
}

fn slots(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    let entry = candidate.entry;
    if let Some((slot, _)) = candidate.key {
        candidate.keys = Keys::OnePartition(slot);
    } else if entry.single_key != 0 {
        let key = candidate.args.get(entry.single_key).ok_or(Rejection::BadKeys)?;
        candidate.keys = Keys::OnePartition(slot_of(key));
    } else if entry.spec.keys != KeySpec::None {
        if matches!(entry.spec.handler, Handler::Connection(_)) {
            // Shard channels. They are in no partition; cluster clients expect one slot in each command.
            let is_bound = state.session.port == PortKind::Cluster;
            return if is_bound { where_keys_are(state, candidate).map(drop) } else { Ok(()) };
        }
        candidate.keys = where_keys_are(state, candidate)?;
    }
    let has_no_key = entry.spec.runs_scripts && candidate.args.get(KEYS_OF_SCRIPTS) == Some(b"0");
    if has_no_key && state.session.port == PortKind::Cluster {
        // A script without keys runs on the node that received it, as in Redis Cluster.
        let led = |partition: &&Arc<Partition>| matches!(partition.role(), Role::Solo | Role::Leader);
        let partitions = state.dispatcher.routes.partitions();
        if let Some(partition) = partitions.iter().find(led) {
            candidate.keys = Keys::OnePartition(partition.id().first_slot(partitions.len() as u16));
        }
    }
    // All keys of a transaction, and those it watches, are in one slot unless keys are merged.
    let bound = match state.transaction {
        Some(transaction) => transaction.slot.or(state.watched),
        None => state.watched.filter(|_| entry.controls(Control::Watch)),
    };
    let is_elsewhere = matches!((bound, candidate.keys), (Some(bound), Keys::OnePartition(slot)) if bound != slot);
    let reaches = || entry.spec.reaches.is_some_and(|reaches| reaches(candidate.args));
    if state.together {
        candidate.needs_several |= is_elsewhere || !entry.spec.runs_scripts && reaches();
        // With merged keys, a transaction may also contain a command on all keys. SCAN is excluded, since its cursors
        // need more than the partition knows.
        if state.transaction.is_some() && matches!(entry.spec.handler, Handler::ReadAll(..) | Handler::WriteAll(..)) {
            candidate.keys = Keys::OnePartition(0);
        }
        return Ok(());
    }
    if is_elsewhere {
        return Err(Rejection::CrossSlot);
    }
    if state.may_merge && (state.stores_events && entry.is_write() || reaches()) {
        return Err(Rejection::CrossSlot);
    }
    Ok(())
}

fn where_keys_are(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<Keys, Rejection> {
    let args = candidate.args;
    let splits = matches!(candidate.entry.spec.handler, Handler::ReadFanout(..) | Handler::WriteFanout(..))
        || candidate.entry.spec.keys == KeySpec::Migrate;
    if state.together && candidate.entry.spec.keys != KeySpec::Migrate {
        let mut slots = key_positions(candidate.entry.spec.keys, args).map(|at| slot_of(&args[at]));
        let Some(first) = slots.next() else { return Ok(Keys::None) };
        let may_split = splits && state.transaction.is_none();
        candidate.needs_several = !may_split && !candidate.entry.spec.runs_scripts && slots.any(|slot| slot != first);
        return Ok(Keys::OnePartition(first));
    }
    let may_split = splits && state.session.port == PortKind::Client && state.transaction.is_none();
    let mut first: Option<Slot> = None;
    let partitions = state.dispatcher.routes.partitions().len() as u16;
    for position in key_positions(candidate.entry.spec.keys, args) {
        let slot = slot_of(&args[position]);
        match first {
            None => first = Some(slot),
            Some(other) if other == slot => {}
            Some(_) if !may_split => return Err(Rejection::CrossSlot),
            Some(other) if PartitionId::of_slot(slot, partitions) == PartitionId::of_slot(other, partitions) => {}
            Some(_) => return Ok(Keys::SeveralPartitions),
        }
    }
    Ok(first.map_or(Keys::None, Keys::OnePartition))
}

fn memory(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    let dispatcher = state.dispatcher;
    if candidate.entry.controls(Control::Exec) {
        let growing = state.transaction.filter(|queued| queued.denyoom);
        let may_grow = |queued: &Transaction| {
            !dispatcher.memory.limits_databases()
                || queued
                    .growing_databases(state.session.database)
                    .all(|database| dispatcher.memory.may_grow(database, 0))
        };
        if !growing.is_none_or(may_grow) {
            return Err(Rejection::OutOfMemory);
        }
        return match growing.and_then(|queued| queued.slot) {
            Some(slot) if !dispatcher.memory.admit(dispatcher.routes.partition_of(slot)) => Err(Rejection::OutOfMemory),
            _ => Ok(()),
        };
    }
    let bytes = candidate.args.span_bytes();
    let is_long = bytes >= LARGE_BYTES as usize;
    let grows = candidate.entry.has(Flags::DENYOOM);
    // Scripts may write, too. The changes of one would wait for space on the disk, and block everything behind them.
    let writes =
        candidate.entry.has(Flags::WRITE) || candidate.entry.spec.runs_scripts && !candidate.entry.has(Flags::READONLY);
    if writes && !dispatcher.memory.has_disk() {
        return Err(Rejection::DiskFull);
    }
    if is_long && (grows || state.transaction.is_some()) && !dispatcher.memory.may_ever_hold(bytes) {
        return Err(Rejection::OutOfMemory);
    }
    // As in Redis, this holds for any queued command: a transaction could take all memory before any of it was
    // executed.
    if state.transaction.is_some() && !runs_inside_multi(candidate.entry) && !dispatcher.memory.admit_queued() {
        return Err(Rejection::OutOfMemory);
    }
    if candidate.entry.spec.runs_scripts
        && let Keys::OnePartition(slot) = candidate.keys
    {
        // The script runs all the same, since it may be one that frees memory.
        candidate.is_full = !dispatcher.memory.admit(dispatcher.routes.partition_for(slot, state.together))
            || !dispatcher.memory.may_grow(state.session.database, 0);
    }
    if !grows {
        return Ok(());
    }
    if dispatcher.memory.limits_databases() && state.transaction.is_none() {
        let database = candidate.entry.spec.databases.grown(candidate.args, state.session.database);
        // Log entries carry `maxmemory` for this, but not the limits of databases.
        let padded = candidate.entry.spec.pads_to.and_then(|pads_to| pads_to(candidate.args));
        if padded.is_some_and(|bytes| !dispatcher.memory.may_ever_hold_in(database, bytes))
            || !dispatcher.memory.may_grow(database, if is_long { bytes } else { 0 })
        {
            return Err(Rejection::OutOfMemory);
        }
    }
    let partition = |slot| dispatcher.routes.partition_of(slot);
    let admitted = match candidate.keys {
        Keys::None => true,
        Keys::OnePartition(slot) if is_long => dispatcher.memory.admit_long(partition(slot), bytes),
        Keys::OnePartition(slot) => dispatcher.memory.admit(partition(slot)),
        Keys::SeveralPartitions if !is_long && dispatcher.memory.has_room() => true,
        Keys::SeveralPartitions => {
            let mut slots =
                key_positions(candidate.entry.spec.keys, candidate.args).map(|at| slot_of(&candidate.args[at]));
            let mut rest = bytes;
            // The first call makes room for the whole command.
            slots.all(|slot| match std::mem::take(&mut rest) {
                bytes if is_long && bytes > 0 => dispatcher.memory.admit_long(partition(slot), bytes),
                _ => dispatcher.memory.admit(partition(slot)),
            })
        }
    };
    if admitted { Ok(()) } else { Err(Rejection::OutOfMemory) }
}

/// In RESP2 messages look like replies, so a subscriber may send only commands whose replies it can distinguish from
/// them.
fn subscriber(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    if !state.session.only_messages() || candidate.entry.spec.for_subscribers {
        return Ok(());
    }
    Err(Rejection::Subscribed(candidate.entry.name))
}

/// Refuses data commands until this node has joined a cluster.
///
/// The error is that of Redis Cluster without a majority, and of a node of this cluster that lost the majority while it
/// was running. LOADING promises that the state ends by itself.
fn place(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    let spec = candidate.entry.spec;
    let needs_none = matches!(spec.handler, Handler::Connection(_))
        || spec.family == Family::Transactions && spec.keys == KeySpec::None;
    if needs_none || !state.dispatcher.node.is_waiting() {
        return Ok(());
    }
    Err(if state.dispatcher.node.is_loading() { Rejection::Loading } else { Rejection::Down })
}
