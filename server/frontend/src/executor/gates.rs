//! The gates: admission checks that every command passes before it is run or queued, in the order in which clients see
//! their errors.
//!
//! The order is that of Redis's `processCommand`: unknown command, arity, MULTI, authentication, permissions, slots,
//! memory, the cluster's state. [`admission`](super::admission) has the steps before and after the gates.

use super::transaction::queue::Transaction;
use larder_base::feature_level::FeatureLevel;
use larder_config::OomCause;
use larder_dispatch::rejection::Rejection;
use larder_dispatch::{Dispatcher, Durability, key_positions};
use larder_engine::acl::denials::Origin;
use larder_engine::acl::{Call, Refused, User};
use larder_engine::client::PortKind;
use larder_engine::client::client_memory::LARGE_BYTES;
use larder_engine::node::session::Session;
use larder_engine::services::access;
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::{Control, Family, Handler, sentinel};
use larder_keyspace::key_map::{KeyMap, Place};
use larder_protocol::{Args, Flags, KeySpec};
use larder_replication::partition::{Partition, Role};
use std::num::NonZeroU64;

/// A command on its way through the gates.
pub(super) struct Candidate<'a> {
    pub entry: &'static CommandEntry,
    pub args: Args<'a>,
    /// Place and hash of its only key, as far as [`prefetch`](super::prefetch) has computed them.
    pub key: Option<(Place, Option<NonZeroU64>)>,
    pub keys: Keys,
    /// Whether it needs keys of several slots, counting the commands of its transaction and the watched keys. Not set
    /// for a script in single-partition mode, nor for keys of one partition in sharded mode.
    pub needs_several: bool,
    /// Whether it needs a distributed transaction: its keys, with those of its transaction and the watched ones, may be
    /// in several partitions.
    pub spans: bool,
    /// Whether memory is full, so that its script may not store more.
    pub is_full: bool,
    /// Whether it is a read that may run before the pending commands of its partition.
    pub overtakes: bool,
}

impl<'a> Candidate<'a> {
    #[inline]
    pub fn new(entry: &'static CommandEntry, args: Args<'a>) -> Self {
        Self {
            entry,
            args,
            key: None,
            keys: Keys::None,
            needs_several: false,
            spans: false,
            is_full: false,
            overtakes: false,
        }
    }
}

/// Where the keys of a command are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Keys {
    /// The command has none.
    None,
    /// All in one partition; the place of the first key.
    OnePartition(Place),
    /// In several partitions: the command is split.
    SeveralPartitions,
}

/// The connection state that the gates need.
pub(super) struct GateState<'a> {
    pub dispatcher: &'a Dispatcher,
    pub session: &'a Session,
    pub map: &'a KeyMap,
    pub transaction: Option<&'a Transaction>,
    /// The slot of the keys that WATCH named.
    pub watched: Option<Place>,
    /// Whether the cluster is in single-partition mode, so that a command may use any keys together.
    pub merged: bool,
}

impl GateState<'_> {
    /// Whether keys may be used together without a merge: those of one slot, or of one partition of affinity groups.
    #[inline]
    fn are_together(&self, one: Place, other: Place) -> bool {
        one.slot == other.slot
            || one.partition == other.partition
                && self.session.port == PortKind::Client
                && self.map.holds_groups(one.partition)
    }

    /// Whether a command on several slots may run as a distributed transaction.
    pub fn may_distribute(&self) -> bool {
        self.session.port == PortKind::Client && !self.merged
    }
}

/// Position of the number of keys in EVAL, FCALL and their variants.
const KEYS_OF_SCRIPTS: usize = 2;

type Gate = fn(&GateState<'_>, &mut Candidate<'_>) -> Result<(), Rejection>;

/// All gates after the lookup, in order.
const GATES: [Gate; 11] = [
    max_clients,
    feature_level,
    arity,
    transaction,
    authentication,
    permissions,
    slots,
    durability,
    memory,
    subscriber,
    membership,
];

pub(super) fn admit(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    GATES.iter().try_for_each(|gate| gate(state, candidate))
}

/// Whether the gates would admit another call of a command that they have just admitted, with one key.
/// Unlike [`admit`] it evicts nothing, so the caller may hold the partition's lock. It answers false
/// wherever a gate has to look at the arguments or make room; the command then goes through all gates.
#[inline]
pub(super) fn admits_again(state: &GateState<'_>, entry: &CommandEntry, args: Args<'_>, writes: bool) -> bool {
    let memory = &state.dispatcher.memory;
    entry.spec.arity_at(|| state.dispatcher.node.level()).allows(args.len())
        && state.transaction.is_none()
        && !state.session.is_limited
        && entry.spec.reaches.is_none()
        && (!writes
            || args.span_bytes() < LARGE_BYTES as usize
                && (entry.spec.pads_to.is_none() || !memory.limits_databases())
                && matches!(memory.durability(), Durability { is_disk_full: false, followers: 0, has_unsaved: false }))
        && (!entry.has(Flags::DENYOOM) || memory.has_memory() && memory.has_memory_in(state.session.database))
}

/// On a connection beyond `maxclients`, only lets through what `larder status` and similar tools send.
fn max_clients(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    if !state.session.operator_commands_only || candidate.entry.spec.beyond_maxclients {
        return Ok(());
    }
    Err(Rejection::TooManyClients)
}

/// Refuses commands above the cluster's feature level: during an upgrade, older nodes do not know them.
fn feature_level(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    let level = candidate.entry.spec.level;
    let is_known = level <= FeatureLevel::OLDEST_LIVE || state.dispatcher.node.level() >= level;
    if is_known { Ok(()) } else { Err(Rejection::UnknownCommand) }
}

fn arity(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    let entry = candidate.entry;
    let container = matches!(entry.spec.handler, Handler::Container(_));
    if entry.spec.arity_at(|| state.dispatcher.node.level()).allows(candidate.args.len()) && !container {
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
    if state.session.authenticated {
        return Ok(());
    }
    unauthenticated(state, candidate)
}

/// Lets through the commands that log in, and on the Sentinel port those of a Sentinel.
#[cold]
fn unauthenticated(state: &GateState<'_>, candidate: &Candidate<'_>) -> Result<(), Rejection> {
    let entry = candidate.entry;
    if state.session.port == PortKind::Sentinel {
        if !sentinel::offers(entry.name) {
            return Err(match entry.name.split_once('|') {
                Some((container @ "client", _)) => Rejection::UnknownSubcommand(container),
                _ => Rejection::UnknownCommand,
            });
        }
        if candidate.args.iter().map(<[u8]>::len).sum::<usize>() > sentinel::COMMAND_BYTES_MAX {
            let text = format!("ERR a command on the Sentinel port has at most {} bytes", sentinel::COMMAND_BYTES_MAX);
            return Err(Rejection::Denied(text.into_bytes()));
        }
    }
    if entry.has(Flags::NO_AUTH) || access::admits_sentinel_client(&*state.dispatcher.node, state.session) {
        return Ok(());
    }
    Err(Rejection::NoAuth)
}

#[inline(always)]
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
        access::note(&*dispatcher.node, refused.denial(call, &user.name, origin), Some(&session.client));
        let prefix: &[u8] = if refused == Refused::AnyKey { b"ERR " } else { b"NOPERM " };
        Rejection::Denied([prefix, &refused.text(call, &user.name, false)].concat())
    })
}

#[inline(always)]
fn slots(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    match place_together(state, candidate) {
        Ok(()) => {}
        Err(Rejection::CrossSlot) if state.may_distribute() => place_anywhere(state, candidate),
        Err(rejection) => return Err(rejection),
    }
    Ok(())
}

/// Finds the keys of a command. Fails if it cannot use them together without the coordinator.
#[inline]
fn place_together(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    let entry = candidate.entry;
    if let Some((place, _)) = candidate.key {
        candidate.keys = Keys::OnePartition(place);
    } else if entry.single_key != 0 {
        let key = candidate.args.get(entry.single_key).ok_or(Rejection::BadKeys)?;
        candidate.keys = Keys::OnePartition(state.map.place(key));
    } else if entry.spec.keys != KeySpec::None {
        if matches!(entry.spec.handler, Handler::Connection(_)) {
            // Shard channels. They are in no partition; cluster clients expect one slot in each command. But Lettuce
            // renews all subscriptions of a connection in one, and would lose them.
            let is_bound = state.session.port.is_cluster()
                && (candidate.args.len() <= 2
                    || entry.name != "ssubscribe"
                    || !state.session.client.is_library("Lettuce"));
            return if is_bound { where_keys_are(state, candidate).map(drop) } else { Ok(()) };
        }
        candidate.keys = where_keys_are(state, candidate)?;
    }
    if state.session.port.is_cluster() && is_script_without_keys(candidate) {
        // It has the keys of the node that received it, as in Redis Cluster.
        let topology = state.dispatcher.routes.topology();
        let here = state.session.port.endpoint(topology.me);
        let mut firsts = topology.shown().ranges().into_iter().map(|(slots, _)| slots.start);
        if let Some(slot) = firsts.find(|slot| topology.has_slot(here, *slot)) {
            let partition = state.map.holder(state.map.layout.slots.partition_of(slot));
            candidate.keys = Keys::OnePartition(Place { slot, partition });
        }
    }
    // All keys of a transaction, and those it watches, are in one slot in sharded mode.
    let bound = match state.transaction {
        Some(transaction) => {
            whole_database(state, transaction, candidate)?;
            transaction.place.or(state.watched)
        }
        None => state.watched.filter(|_| entry.controls(Control::Watch)),
    };
    let (is_elsewhere, is_divided) = match (bound, candidate.keys) {
        (Some(bound), Keys::OnePartition(place)) => {
            (!state.are_together(bound, place), bound.partition != place.partition)
        }
        _ => (false, false),
    };
    let reaches = || entry.spec.reaches.is_some_and(|reaches| reaches(candidate.args));
    if state.merged {
        candidate.needs_several |= is_elsewhere || !entry.spec.runs_scripts && reaches();
        return Ok(());
    }
    if is_elsewhere {
        return Err(Rejection::CrossSlot);
    }
    candidate.spans |= is_divided;
    if reaches() && !is_tentative(state, entry) && state.may_distribute() {
        return Err(Rejection::CrossSlot);
    }
    Ok(())
}

#[inline]
pub(super) fn is_script_without_keys(candidate: &Candidate<'_>) -> bool {
    candidate.entry.spec.runs_scripts && candidate.args.get(KEYS_OF_SCRIPTS) == Some(b"0")
}

/// Places a command that needs several slots in sharded mode.
#[cold]
fn place_anywhere(state: &GateState<'_>, candidate: &mut Candidate<'_>) {
    let (spec, args) = (candidate.entry.spec, candidate.args);

    let mut places = key_positions(spec.keys, args).map(|at| state.map.place(&args[at]));
    let first = places.next().unwrap_or(Place::FIRST);
    let bound = match state.transaction {
        Some(transaction) => transaction.place.or(state.watched),
        None => state.watched.filter(|_| candidate.entry.controls(Control::Watch)),
    };
    candidate.keys = Keys::OnePartition(first);
    candidate.spans = places.chain(bound).any(|place| place.partition != first.partition)
        || spec.reaches.is_some_and(|reaches| reaches(args))
        || candidate.entry.is_everywhere()
        || state.transaction.is_some_and(|transaction| transaction.has_left_out());
    candidate.needs_several = candidate.spans;
}

/// In single-partition mode, a command on the whole database is part of its transaction's sub-batch. Otherwise this
/// fails when a transaction has both such a command and keys, watched ones included.
fn whole_database(
    state: &GateState<'_>,
    transaction: &Transaction,
    candidate: &mut Candidate<'_>,
) -> Result<(), Rejection> {
    let needs_several = if candidate.entry.is_everywhere() {
        if state.merged {
            candidate.keys = Keys::OnePartition(Place::FIRST);
        }
        transaction.place.or(state.watched).is_some()
    } else {
        candidate.keys != Keys::None && transaction.place.is_none() && transaction.has_left_out()
    };
    if needs_several && state.may_distribute() { Err(Rejection::CrossSlot) } else { Ok(()) }
}

/// Whether a command is a script that runs in the partition of its keys, and is rolled back if it needs more.
pub(super) fn is_tentative(state: &GateState<'_>, entry: &CommandEntry) -> bool {
    entry.spec.runs_scripts && !state.merged && state.transaction.is_none()
}

fn where_keys_are(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<Keys, Rejection> {
    let args = candidate.args;
    let splits = candidate.entry.fans_out() || candidate.entry.spec.keys == KeySpec::Migrate;
    if state.merged && candidate.entry.spec.keys != KeySpec::Migrate {
        let mut places = key_positions(candidate.entry.spec.keys, args).map(|at| state.map.place(&args[at]));
        let Some(first) = places.next() else { return Ok(Keys::None) };
        let may_split = splits && state.transaction.is_none();
        candidate.needs_several =
            !may_split && !candidate.entry.spec.runs_scripts && places.any(|place| place != first);
        return Ok(Keys::OnePartition(first));
    }
    let may_split = splits && state.session.port == PortKind::Client && state.transaction.is_none();
    let mut first: Option<Place> = None;

    for position in key_positions(candidate.entry.spec.keys, args) {
        let place = state.map.place(&args[position]);
        match first {
            None => first = Some(place),
            Some(other) if may_split && other.partition != place.partition => return Ok(Keys::SeveralPartitions),
            Some(other) if !may_split && !state.are_together(other, place) => return Err(Rejection::CrossSlot),
            // A migration or a rule may divide a slot.
            Some(other) => candidate.spans |= other.partition != place.partition,
        }
    }
    Ok(first.map_or(Keys::None, Keys::OnePartition))
}

/// Refuses writes while the disk has no space for the write-ahead log, or a partition has too few replicas, or those
/// fail to save.
fn durability(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    let entry = candidate.entry;
    // Scripts may write, too. The changes of one would wait for space on the disk, and block everything behind them.
    let writes = entry.has(Flags::WRITE) || entry.spec.runs_scripts && !entry.has(Flags::READONLY);
    if !writes {
        return Ok(());
    }
    let needs = state.dispatcher.memory.durability();
    if needs.followers > 0 && lacks_followers(state, candidate.keys, needs.followers) {
        return Err(Rejection::TooFewReplicas);
    }
    if needs.has_unsaved && may_write_unsaved(state, candidate) {
        return Err(Rejection::Unsaved);
    }
    if needs.is_disk_full { Err(Rejection::DiskFull) } else { Ok(()) }
}

/// Whether a command may write to a partition that fails to save, given that there is one.
#[cold]
fn may_write_unsaved(state: &GateState<'_>, candidate: &Candidate<'_>) -> bool {
    match candidate.keys {
        Keys::OnePartition(place) if !candidate.spans && !candidate.entry.spec.runs_scripts => {
            state.dispatcher.memory.is_unsaved(place.partition)
        }
        _ => true,
    }
}

/// Whether a partition that a command may write to has fewer than `wanted` followers. The leader of a Raft group checks
/// that they answer; a solo partition has no proposer that could.
#[cold]
fn lacks_followers(state: &GateState<'_>, keys: Keys, wanted: usize) -> bool {
    let routes = &state.dispatcher.routes;
    let lacks = |partition: &Partition| match partition.role() {
        Role::Solo => true,
        Role::Leader | Role::Follower(_) => false,
        Role::Absent => {
            let topology = routes.topology();
            topology.owners.get(usize::from(partition.id().0)).is_some_and(|owners| owners.replicas.len() <= wanted)
        }
    };
    match keys {
        Keys::OnePartition(place) => lacks(state.dispatcher.partition(place.partition)),
        Keys::None | Keys::SeveralPartitions => {
            routes.partitions()[..state.map.partition_count().into()].iter().any(|partition| lacks(partition))
        }
    }
}

/// Refuses a command for which there is no memory, after evicting what may be evicted.
fn memory(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    let dispatcher = state.dispatcher;
    if candidate.entry.controls(Control::Exec) {
        return if has_memory_for_exec(state) { Ok(()) } else { Err(dispatcher.router.out_of_memory()) };
    }
    let bytes = candidate.args.span_bytes();
    let is_long = bytes >= LARGE_BYTES as usize;
    let grows = candidate.entry.has(Flags::DENYOOM);
    if is_long && (grows || state.transaction.is_some()) && !dispatcher.memory.may_ever_hold(bytes) {
        return Err(Rejection::OutOfMemory(OomCause::Limit));
    }
    // As in Redis, this holds for any queued command: a transaction could take all memory before any of it was
    // executed.
    if state.transaction.is_some() && !candidate.entry.spec.runs_in_multi && !dispatcher.memory.admit_queued() {
        return Err(dispatcher.router.out_of_memory());
    }
    if candidate.entry.spec.runs_scripts
        && let Keys::OnePartition(place) = candidate.keys
    {
        // The script runs all the same, since it may be one that frees memory.
        candidate.is_full = !dispatcher.memory.admit(dispatcher.partition(place.partition))
            || !dispatcher.memory.may_grow(state.session.database, 0);
    }
    if !grows || fits_database(state, candidate, bytes) && fits_partitions(state, candidate, bytes) {
        return Ok(());
    }
    Err(dispatcher.router.out_of_memory())
}

/// Whether there is memory for the commands that were queued.
fn has_memory_for_exec(state: &GateState<'_>) -> bool {
    let Some(queued) = state.transaction.filter(|queued| queued.denyoom) else { return true };
    let memory = &state.dispatcher.memory;
    memory.may_grow_all(queued.growing_databases(state.session.database))
        && queued.place.is_none_or(|place| memory.admit(state.dispatcher.partition(place.partition)))
}

/// Whether a command of `bytes` fits the quota of the database that it writes to. In a transaction, EXEC checks that.
#[inline]
fn fits_database(state: &GateState<'_>, candidate: &Candidate<'_>, bytes: usize) -> bool {
    let (memory, spec) = (&state.dispatcher.memory, candidate.entry.spec);
    if !memory.limits_databases() || state.transaction.is_some() {
        return true;
    }
    let database = spec.databases.grown(candidate.args, state.session.database);
    // Log entries carry `maxmemory` for this, but not the limits of databases.
    let padded = spec.pads_to.and_then(|pads_to| pads_to(candidate.args));
    padded.is_none_or(|bytes| memory.may_ever_hold_in(database, bytes))
        && memory.may_grow(database, if bytes >= LARGE_BYTES as usize { bytes } else { 0 })
}

/// Whether a command of `bytes` fits into `maxmemory`, in each partition that it writes to.
#[inline]
fn fits_partitions(state: &GateState<'_>, candidate: &Candidate<'_>, bytes: usize) -> bool {
    let memory = &state.dispatcher.memory;
    let is_long = bytes >= LARGE_BYTES as usize;
    let admit = |place: Place, is_long| match is_long {
        true => memory.admit_long(state.dispatcher.partition(place.partition), bytes),
        false => memory.admit(state.dispatcher.partition(place.partition)),
    };
    match candidate.keys {
        Keys::None => true,
        Keys::OnePartition(place) => admit(place, is_long),
        Keys::SeveralPartitions if !is_long && memory.has_memory() => true,
        // The first call makes room for the whole command.
        Keys::SeveralPartitions => key_positions(candidate.entry.spec.keys, candidate.args)
            .enumerate()
            .all(|(number, at)| admit(state.map.place(&candidate.args[at]), is_long && number == 0)),
    }
}

/// In RESP2 messages look like replies, so a subscriber may send only commands whose replies it can distinguish from
/// them.
fn subscriber(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    if !state.session.only_messages() || candidate.entry.spec.for_subscribers {
        return Ok(());
    }
    Err(Rejection::Subscribed(candidate.entry.name))
}

/// Refuses data commands until this node has joined a cluster, and messages too once another cluster has displaced it.
///
/// The error is that of Redis Cluster without a majority, and of a node of this cluster that lost the majority while it
/// was running. LOADING promises that the state ends by itself.
fn membership(state: &GateState<'_>, candidate: &mut Candidate<'_>) -> Result<(), Rejection> {
    let spec = candidate.entry.spec;
    // A script that is loaded now would be gone when the node has joined, and it knows no indexes yet.
    let needs_none = matches!(spec.handler, Handler::Connection(_))
        && !matches!(candidate.entry.name, "script|load" | "larder|indexes")
        && spec.family != Family::Search
        || spec.family == Family::Transactions && spec.keys == KeySpec::None;
    if (!needs_none || spec.family == Family::PubSub)
        && let Some(reason) = state.dispatcher.node.displacement()
    {
        return Err(Rejection::Denied(format!("CLUSTERDOWN {reason}").into_bytes()));
    }
    if needs_none || !state.dispatcher.node.is_waiting() {
        return Ok(());
    }
    Err(if state.dispatcher.node.is_loading() { Rejection::Loading } else { Rejection::Down })
}
