//! The commands with which keys migrate between partitions (decision 0040). A step is a distributed transaction:
//!
//! ```text
//! source:   PREPARE, LOCKRANGE -> LISTRANGE -> EXPORT ----------------------------> APPLY: REMOVEMOVED, SETMAP
//! targets:                                            PREPARE: IMPORT, LOCKRANGE -> APPLY: SETMAP
//! ```
//! None of them causes a notification, or counts as a use of a key. EXPORT, IMPORT and REMOVEMOVED take several keys
//! from [`FeatureLevel::BATCHED_MIGRATION`] on.

use super::transaction::{MALFORMED, UNLOCKED, id_of};
use crate::exec::cost::{Cost, Estimator, Work};
use crate::exec::encoded_batch::{CommandOptions, encode_words};
use crate::exec::events::Event;
use crate::{CommandError, CommandSpec, Context, Family, Handler};
use bytes::BytesMut;
use larder_base::byte_reader::ByteReader;
use larder_base::clock::{self, Tick, UnixMs};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::DatabaseNo;
use larder_base::layout::{Pattern, find_rule};
use larder_base::planted::{Bug, planted};
use larder_base::varint::{put_bytes, put_number};
use larder_keyspace::key_map::{END, Ownership};
use larder_keyspace::{Extent, Keyspace, Scope, clock_step};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer, hash_tag};

/// How many items LISTRANGE visits, in all databases together, and RULESIZES in each.
const LISTED_ITEMS: usize = 1024;
const SAMPLED_ITEMS: usize = 4096;
/// The cost of visiting an item.
const ITEM_COST: Cost = 100;

pub(super) const WRITE: CommandSpec = CommandSpec {
    level: FeatureLevel::KEY_MAP,
    arity: Arity::Exactly(2),
    flags: Flags::WRITE,
    family: Family::Generic,
    since: "internal",
    event: Event::Silent,
    ..CommandSpec::BASE
};
pub(super) const READ: CommandSpec = CommandSpec { flags: Flags::READONLY, ..WRITE };

/// LOCKRANGE id last-change ownership. Fails if the partition's last change is not the expected one.
pub static LOCK_RANGE: CommandSpec = CommandSpec {
    name: "lockrange",
    id: 0xFF16,
    arity: Arity::Exactly(4),
    summary: "Lock the keys that would enter or leave the partition under another key map.",
    handler: Handler::Write(lock_range),
    ..WRITE
};

/// LISTRANGE id position. Replies with a [`Listing`], or null while an earlier transaction has a key of the range.
pub static LIST_RANGE: CommandSpec = CommandSpec {
    name: "listrange",
    id: 0xFF17,
    arity: Arity::Exactly(3),
    summary: "List the first items of the locked range.",
    handler: Handler::Read(list_range),
    ..READ
};

/// EXPORT key [key ...]. Replies with the item for IMPORT, or for several keys with an array of those.
pub static EXPORT: CommandSpec = CommandSpec {
    name: "export",
    id: 0xFF18,
    arity: Arity::AtLeast(2),
    summary: "Encode an item with its deadline and its last use.",
    work: Work::Own(Estimator(estimate_cost)),
    returns_value: true,
    handler: Handler::Read(export),
    ..READ
};

/// IMPORT key item [key item ...]
pub static IMPORT: CommandSpec = CommandSpec {
    name: "import",
    id: 0xFF19,
    arity: Arity::AtLeast(3),
    summary: "Store an item that has migrated.",
    handler: Handler::Write(import),
    ..WRITE
};

/// BEGINRESTORE ownership. From then on, only a repair to that map or a later one changes the partition's own. Another
/// migrator may not know of it, and its steps would leave the restored keys behind as stale copies.
pub static BEGIN_RESTORE: CommandSpec = CommandSpec {
    name: "beginrestore",
    id: 0xFF38,
    level: FeatureLevel::RECORDED_RESTORES,
    summary: "Record the key map under which saved items are restored.",
    handler: Handler::Write(begin_restore),
    ..WRITE
};

/// RESTOREMOVED key item last-change. Fails unless the partition's last change is the expected one, so that it cannot
/// replace what a client has written since REPAIRMAP.
pub static RESTORE_MOVED: CommandSpec = CommandSpec {
    name: "restoremoved",
    id: 0xFF26,
    level: FeatureLevel::SAVED_KEYS,
    arity: Arity::Exactly(4),
    summary: "Store a saved item whose migration the partition has lost.",
    handler: Handler::Write(restore_moved),
    ..WRITE
};

/// REMOVEMOVED key [key ...]
pub static REMOVE_MOVED: CommandSpec = CommandSpec {
    name: "removemoved",
    id: 0xFF1A,
    arity: Arity::AtLeast(2),
    summary: "Remove an item that has migrated.",
    handler: Handler::Write(remove_moved),
    ..WRITE
};

/// SETMAP ownership [feeds]. A partition that is new in the map also gets the change feeds.
pub static SET_MAP: CommandSpec = CommandSpec {
    name: "setmap",
    id: 0xFF1B,
    arity: Arity::AtLeast(2),
    summary: "Replace the key map.",
    handler: Handler::Write(set_map),
    ..WRITE
};

/// REPAIRMAP ownership. Does nothing unless the partition has lost a change in which it took part.
pub static REPAIR_MAP: CommandSpec = CommandSpec {
    name: "repairmap",
    id: 0xFF1C,
    summary: "Adopt a later key map, and remove the items that it puts elsewhere.",
    work: Work::Own(Estimator(estimate_cost)),
    handler: Handler::Write(repair_map),
    ..WRITE
};

/// GETMAP version. Replies null unless the partition has a later key map.
pub static GET_MAP: CommandSpec =
    CommandSpec { name: "getmap", id: 0xFF1D, summary: "Return the key map.", handler: Handler::Read(get_map), ..READ };

/// RULESIZES pattern [pattern ...], sorted, each behind a byte that is 1 for a prefix. Replies with the keys and bytes
/// of each, as numbers in one string.
pub static RULE_SIZES: CommandSpec = CommandSpec {
    name: "rulesizes",
    id: 0xFF1E,
    arity: Arity::AtLeast(2),
    summary: "Estimate the keys and the memory of affinity rules.",
    work: Work::Own(Estimator(estimate_cost)),
    handler: Handler::Read(rule_sizes),
    ..READ
};

pub struct ListedItem {
    pub database: DatabaseNo,
    pub bytes: usize,
    pub key: Vec<u8>,
}

/// Items of a locked range: all before the scan position `end`, and perhaps more.
pub struct Listing {
    pub end: u64,
    pub items: Vec<ListedItem>,
}

impl Listing {
    fn encode(&self) -> Vec<u8> {
        let mut out = self.end.to_le_bytes().to_vec();
        put_number(&mut out, self.items.len() as u64);
        for item in &self.items {
            put_number(&mut out, item.database.0.into());
            put_number(&mut out, item.bytes as u64);
            put_bytes(&mut out, &item.key);
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader::new(bytes);
        let item = |it: &mut ByteReader<'_>| {
            let database = DatabaseNo(it.varint()?.try_into().ok()?);
            Some(ListedItem { database, bytes: it.varint()?.try_into().ok()?, key: it.bytes()?.to_vec() })
        };
        Some(Self { end: reader.u64()?, items: reader.list(item)? })
    }
}

pub(super) fn number(word: &[u8]) -> Result<u64, CommandError> {
    ByteReader::new(word).u64().ok_or(MALFORMED)
}

pub(super) fn done(context: &mut Context<'_>, changes: u64, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    context.changes = Some(changes);
    reply.ok();
    Ok(())
}

/// Selects each database that has items in turn. `visit` also gets their number.
pub fn each_database(keyspace: &mut Keyspace, mut visit: impl FnMut(&mut Keyspace, usize)) {
    let (selected, all) = (keyspace.database(), keyspace.stats(0));
    for (database, _) in &all {
        keyspace.select(*database);
        visit(keyspace, all.len());
    }
    keyspace.select(selected);
}

/// Visits the keys of the selected database, which `visit` may remove.
pub fn each_key(keyspace: &mut Keyspace, mut visit: impl FnMut(&mut Keyspace, &[u8])) {
    let mut position = Some(0);
    while let Some(from) = position {
        let mut keys = Vec::new();
        let next = keyspace.scan(from, LISTED_ITEMS, 0, &mut |key, _| keys.push(key.to_vec()));
        keys.iter().for_each(|key| visit(keyspace, key));
        position = (next != 0).then_some(next);
    }
}

fn lock_range(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (next, locks) = (Ownership::decode(&args[3]).ok_or(MALFORMED)?, context.keyspace.transactions_mut());
    if locks.ownership().map_or(0, Ownership::last_change) != number(&args[2])? || !locks.lock_range(id_of(args)?, next)
    {
        return Err(CommandError::text(UNLOCKED));
    }
    done(context, 0, reply)
}

fn list_range(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (locks, from) = (context.keyspace.transactions(), number(&args[2])?);
    if locks.range_holder() != Some(id_of(args)?) {
        return Err(CommandError::text(UNLOCKED));
    }
    if locks.locked_keys().any(|key| locks.is_in_locked_range(key)) && !planted(Bug::MigrationPassesLocks) {
        reply.null();
        return Ok(());
    }
    let mut listing = Listing { end: END, items: Vec::new() };
    each_database(&mut context.keyspace, |keyspace, databases| {
        // Expired items move, too: their new leader removes them, with a notification.
        let next = keyspace.scan(from, (LISTED_ITEMS / databases).max(16), 0, &mut |key, _| {
            if keyspace.transactions().is_in_locked_range(key) {
                let bytes = keyspace.item_bytes(key).unwrap_or(0);
                listing.items.push(ListedItem { database: keyspace.database(), bytes, key: key.to_vec() });
            }
        });
        listing.end = listing.end.min(if next == 0 { END } else { next });
    });
    reply.bulk(&listing.encode());
    Ok(())
}

/// Marks the time at which an item was due, in place of its last access.
const IS_DUE: u64 = 1 << 63;

/// The argument for IMPORT.
fn encode_item(keyspace: &Keyspace, key: &[u8], now: Option<UnixMs>) -> Option<Vec<u8>> {
    append_uses(keyspace, key, now, keyspace.export(key)?)
}

/// Appends an item's last access and frequency. If the item or a field has expired at `now`, that time takes the place
/// of the last access: the clock of its new partition may be earlier.
pub(super) fn append_uses(
    keyspace: &Keyspace,
    key: &[u8],
    now: Option<UnixMs>,
    mut encoded: Vec<u8>,
) -> Option<Vec<u8>> {
    let item = keyspace.peek(key, 0)?;
    let due_at = now.filter(|now| keyspace.first_deadline_of(key).is_some_and(|deadline| deadline <= *now));
    encoded.extend_from_slice(&due_at.map_or(item.last_access, |now| IS_DUE | now).to_le_bytes());
    encoded.push(keyspace.frequency(key, item.last_access).unwrap_or(0));
    Some(encoded)
}

fn export(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args.len() > 2 {
        reply.array_header(args.len() - 1);
    }
    let now = (context.level >= FeatureLevel::CLOCK_STEPS).then_some(context.now);
    for key in args.from(1).iter() {
        reply.bulk(&encode_item(&context.keyspace, key, now).ok_or(CommandError::text(UNLOCKED))?);
    }
    Ok(())
}

/// A RESTOREMOVED for each of `items`, which the partition owns under `later`.
pub fn encode_restore(items: &mut Keyspace, later: &Ownership, last_change: u64, level: FeatureLevel) -> BytesMut {
    let (mut batch, options) = (BytesMut::new(), CommandOptions { scope: Scope::OwnOnly, ..CommandOptions::default() });
    if level >= BEGIN_RESTORE.level {
        encode_words(&mut batch, &BEGIN_RESTORE, options, [&later.encode()[..]]);
    }
    each_database(items, |items, _| {
        let options = CommandOptions { database: items.database(), ..options };
        each_key(items, |items, key| {
            if let Some(item) = encode_item(items, key, None) {
                encode_words(&mut batch, &RESTORE_MOVED, options, [key, &item, &last_change.to_le_bytes()]);
            }
        });
    });
    batch
}

fn begin_restore(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let later = Ownership::decode(&args[1]).ok_or(MALFORMED)?;
    if !needs_repair(&context.keyspace, &later) {
        return Err(CommandError::text(UNLOCKED));
    }
    context.keyspace.transactions_mut().begin_restore(later.map);
    done(context, 0, reply)
}

fn restore_moved(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let locks = context.keyspace.transactions();
    let is_unrepaired = locks.ownership().map_or(0, Ownership::last_change) == number(&args[3])?
        && (locks.restoring().is_some() || context.level < BEGIN_RESTORE.level);
    if !is_unrepaired || locks.range_holder().is_some() || context.keyspace.extent() != Extent::Own {
        return Err(CommandError::text(UNLOCKED));
    }
    import(context, args.between(0, 3), reply)
}

/// Loads the items of every `step`th argument into the CPU's cache, all at once.
fn prefetch(keyspace: &Keyspace, args: Args<'_>, step: usize) {
    let keys: Vec<_> = args.from(1).iter().step_by(step).map(|key| (0, keyspace.seed().hash(key))).collect();
    keyspace.prefetch_items(keys.iter().copied());
}

fn import(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    prefetch(&context.keyspace, args, 2);
    for at in (2..args.len()).step_by(2) {
        let (key, (exported, uses)) = (&args[at - 1], args[at].split_last_chunk().ok_or(MALFORMED)?);
        store_item(context, key, uses, |keyspace, touch| keyspace.import(key, exported, touch))?;
    }
    done(context, args.len() as u64 / 2, reply)
}

/// Has `store` put an item that has migrated at `key`, and gives it the result of [`append_uses`].
pub(super) fn store_item(
    context: &mut Context<'_>,
    key: &[u8],
    &[last_access @ .., frequency]: &[u8; 9],
    store: impl FnOnce(&mut Keyspace, Option<Tick>) -> Option<()>,
) -> Result<(), CommandError> {
    store(&mut context.keyspace, context.touch.or(Some(clock::tick_of(context.now)))).ok_or(MALFORMED)?;
    context.keyspace.set_frequency(key, frequency);
    match u64::from_le_bytes(last_access) {
        tick if tick & IS_DUE == 0 => context.keyspace.set_last_access(key, tick),
        due if due & !IS_DUE > context.now => {
            clock_step::remove_due(&mut context.keyspace, key, due & !IS_DUE, &mut Default::default());
        }
        _ => {}
    }
    context.keyspace.invalidate_arrival(key, context.now);
    Ok(())
}

fn remove_moved(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    prefetch(&context.keyspace, args, 1);
    args.from(1).iter().for_each(|key| _ = context.keyspace.remove(key));
    done(context, args.len() as u64 - 1, reply)
}

fn set_ownership(context: &mut Context<'_>, ownership: Ownership) {
    context.keyspace.set_ownership(ownership);
    if context.level >= FeatureLevel::MIGRATED_INVALIDATIONS {
        context.keyspace.abandon_invalidations_of_migrated_keys(context.now);
    }
}

fn set_map(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    set_ownership(context, Ownership::decode(&args[1]).ok_or(MALFORMED)?);
    if let Some(feeds) = args.get(2) {
        context.keyspace.import_feeds(feeds).ok_or(MALFORMED)?;
    }
    done(context, 0, reply)
}

/// Whether a partition lacks a change that `later` records for it, and holds no lock that may still bring it. One with
/// restored keys needs their map, or any later one.
pub fn needs_repair(keyspace: &Keyspace, later: &Ownership) -> bool {
    let (version, last_change) = keyspace.ownership().map_or((0, 0), |own| (own.map.version, own.last_change()));
    let restoring = keyspace.transactions().restoring();
    keyspace.extent() == Extent::Own
        && keyspace.transactions().range_holder().is_none()
        && version < later.map.version
        && restoring.map_or(last_change != later.last_change(), |map| map.version <= later.map.version)
}

fn repair_map(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (later, mut removed) = (Ownership::decode(&args[1]).ok_or(MALFORMED)?, 0);
    if needs_repair(&context.keyspace, &later) {
        // Their owners may have changed or deleted them since.
        each_database(&mut context.keyspace, |keyspace, _| {
            each_key(keyspace, |keyspace, key| removed += u64::from(!later.owns(key) && keyspace.remove(key)));
        });
        set_ownership(context, later);
    }
    done(context, removed, reply)
}

fn get_map(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let known = number(&args[1])?;
    match context.keyspace.transactions().ownership().filter(|own| own.map.version > known) {
        Some(own) => reply.bulk(&own.map.encode()),
        None => reply.null(),
    }
    Ok(())
}

fn rule_sizes(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let rules = args
        .iter()
        .skip(1)
        .zip(0..)
        .map(|(text, at)| Some((Pattern { is_prefix: *text.first()? != 0, bytes: text[1..].to_vec() }, at)));
    let rules: Vec<(Pattern, usize)> = rules.collect::<Option<_>>().ok_or(MALFORMED)?;
    let mut sizes = vec![[0.0; 2]; rules.len()];
    each_database(&mut context.keyspace, |keyspace, _| {
        let scale = (keyspace.len() as f64 / SAMPLED_ITEMS as f64).max(1.0);
        let large_bytes = keyspace.plain_bytes_of(keyspace.database()) as f64 / scale / 16.0;
        let mut count = |at: usize, key: &[u8], scale: f64| {
            let Some(bytes) = keyspace.item_bytes(key).map(|bytes| bytes as f64) else { return };
            // An outlier, such as a queue among its jobs, stands only for itself.
            sizes[at] = [sizes[at][0] + scale, sizes[at][1] + if bytes > large_bytes { bytes } else { bytes * scale }];
        };
        rules.iter().filter(|(pattern, _)| !pattern.is_prefix).for_each(|(name, at)| count(*at, &name.bytes, 1.0));
        keyspace.scan(0, SAMPLED_ITEMS, 0, &mut |key, _| match find_rule(&rules, hash_tag(key)) {
            Some((pattern, at)) if pattern.is_prefix || pattern.bytes != key => count(*at, key, scale),
            _ => {}
        });
    });
    let mut encoded = Vec::new();
    sizes.as_flattened().iter().for_each(|number| put_number(&mut encoded, number.round() as u64));
    reply.bulk(&encoded);
    Ok(())
}

/// Estimates the cost of one of these commands.
fn estimate_cost(spec: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) -> Cost {
    match spec.id == EXPORT.id {
        true => {
            prefetch(keyspace, args, 1);
            args.from(1).iter().filter_map(|key| keyspace.item_bytes(key)).sum::<usize>() as Cost
        }
        false => keyspace.total_len() as Cost * ITEM_COST,
    }
}
