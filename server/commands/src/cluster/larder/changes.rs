//! LARDER CHANGES, and the internal commands that `dispatch::changes` sends to the partitions for it.
//!
//! Each reply has the count of losses that the answering node knows. A node learns of a loss before it serves the
//! partition's new generation, so no reply has data from after a loss with a count from before it.

use super::LARDER_ROW;
use crate::cluster::ADMIN;
use crate::generic::dump::{outline, payload};
use larder_base::byte_reader::ByteReader;
use larder_base::feature_level::FeatureLevel;
use larder_base::random::mix;
use larder_base::varint::put_number;
use larder_engine::exec::cost::{Cost, Estimator};
use larder_engine::exec::events::Event;
use larder_engine::internal::{LIST_CHANGES_ID, MARK_CHANGES_ID};
use larder_engine::node::{NodePort, node_of};
use larder_engine::{CommandError, CommandSpec, Context, Control, Family, Fanout, Handler, Work};
use larder_keyspace::cache::Annotation;
use larder_keyspace::change_log::{self, ChangeLog, Position};
use larder_keyspace::collections::stream::Group;
use larder_keyspace::value_cursors::{self, Output, Progress, Step};
use larder_keyspace::{Keyspace, ValueRef};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use std::sync::Arc;

/// The change logs of a node take at most this fraction of `maxmemory`, and each at most so many bytes.
const MEMORY_DIVISOR: usize = 64;
const LOG_BYTES_MAX: usize = 8 << 20;
/// The cost of serializing a byte of an item's memory.
const BYTE_COST: Cost = 4;
/// Strings of these lengths are not compressed, unlike by DUMP: that would save little, and be much of the work.
const PLAIN_BYTES: std::ops::Range<usize> = 21..512;

/// In place of an item in the reply to READ: it must be read again, or has tags.
pub const DEFERRED: i64 = 0;
pub const OMITTED: i64 = 1;
/// In the reply to FETCH: it must be read by SLICE, and is not protected, or is.
pub const LARGE: i64 = 2;
pub const LARGE_AND_PROTECTED: i64 = 3;
/// The cursors of SLICE that begin with the first slice: for one read, and for patches afterwards.
pub const READ_ONCE: u64 = 0;
pub const READ_AND_FOLLOW: u64 = 1;
/// The first byte of a value's slices.
pub const STRING: u8 = b's';
pub const COLLECTION: u8 = b'c';

/// The size of a slice, and of the largest item that FETCH returns.
const SLICE_BYTES: usize = 256 << 10;
/// A value cursor takes at most this fraction of `maxmemory`, and at most so many bytes.
const CURSOR_MEMORY_DIVISOR: usize = 32;
const CURSOR_BYTES_MAX: usize = 16 << 20;
/// Each patch of a stream has all of its pending entries.
const PENDING_MAX: usize = 20_000;

pub(super) static CHANGES: CommandSpec = CommandSpec {
    name: "changes",
    arity: Arity::AtLeast(3),
    since: "0.4.0",
    usage: "<POLL cursor | <READ | FETCH> [database key [database key ...]] | SLICE database key cursor | ADVANCE mirror position>",
    flags: ADMIN.union(Flags::NO_MULTI),
    summary: "List the keys that have changed since a cursor, which begins as 0, or read keys with their deadlines; FETCH leaves large values to SLICE. ADVANCE shows whether the cluster has returned to older files. `larder export` and `larder compare` send these; the format of the replies is internal.",
    complexity: "O(N), N partitions and bytes",
    handler: Handler::Control(Control::Changes),
    ..LARDER_ROW
};

const STEP: CommandSpec = CommandSpec {
    level: FeatureLevel::MIRRORS,
    arity: Arity::AtLeast(3),
    flags: Flags::READONLY,
    family: Family::Generic,
    since: "internal",
    event: Event::Silent,
    ..CommandSpec::BASE
};

/// LISTCHANGES positions mark-period. Replies with a [`Listing`]. Like DBSIZE, it waits for the distributed
/// transactions that may have been acknowledged before it.
pub static LIST_CHANGES: CommandSpec = CommandSpec {
    name: "listchanges",
    id: LIST_CHANGES_ID,
    summary: "Read the change log of each region.",
    handler: Handler::ReadAll(list, Fanout::Sum),
    ..STEP
};

/// MARKCHANGES id
pub static MARK_CHANGES: CommandSpec = CommandSpec {
    name: "markchanges",
    id: MARK_CHANGES_ID,
    arity: Arity::Exactly(2),
    flags: Flags::WRITE,
    summary: "Add a mark to the change logs of all replicas.",
    handler: Handler::Write(mark),
    ..STEP
};

/// DUMPITEMS bytes first-bytes key [key ...]. Replies with the losses and the first items that fit into `bytes`. The
/// very first need only fit into `first-bytes`.
pub static DUMP_ITEMS: CommandSpec = CommandSpec {
    name: "dumpitems",
    id: 0xFF29,
    arity: Arity::AtLeast(4),
    keys: KeySpec::Range { first: 3, last: -1, step: 1 },
    summary: "Serialize items with their deadlines, without counting as their use.",
    work: Work::Own(Estimator(|_, args, keyspace| fitting(args, keyspace, usize::MAX).1 as Cost * BYTE_COST)),
    returns_value: true,
    handler: Handler::Read(|context, args, reply| dump(context, args, usize::MAX, reply)),
    ..STEP
};

/// FETCHITEMS is DUMPITEMS, but only says of a large item that it is.
pub static FETCH_ITEMS: CommandSpec = CommandSpec {
    name: "fetchitems",
    id: 0xFF2E,
    level: FeatureLevel::VALUE_CURSORS,
    arity: Arity::AtLeast(4),
    keys: KeySpec::Range { first: 3, last: -1, step: 1 },
    summary: "Serialize the items that are not large, without counting as their use.",
    work: Work::Own(Estimator(|_, args, keyspace| fitting(args, keyspace, SLICE_BYTES).1 as Cost * BYTE_COST)),
    handler: Handler::Read(|context, args, reply| dump(context, args, SLICE_BYTES, reply)),
    ..STEP
};

/// READSLICE key cursor. Replies with the losses and an item, which is null if the cursor is closed. In place of its
/// payload it has a slice or a patch, and it ends with the next cursor, or 0, and whether more follows.
pub static READ_SLICE: CommandSpec = CommandSpec {
    name: "readslice",
    id: 0xFF2F,
    level: FeatureLevel::VALUE_CURSORS,
    arity: Arity::Exactly(3),
    keys: KeySpec::at(1),
    summary: "Take a step of a value cursor.",
    handler: Handler::Read(slice),
    ..STEP
};

/// The changes of a partition.
#[derive(Default)]
pub struct Listing<'a> {
    /// One for each region.
    pub positions: Vec<Position>,
    pub losses: u64,
    /// How many partitions its key map has; 0 before its first migration.
    pub partitions: u64,
    pub has_gap: bool,
    pub needs_mark: bool,
    pub records: &'a [u8],
}

impl<'a> Listing<'a> {
    fn encode(&self) -> Vec<u8> {
        let mut out = Position::encode(&self.positions);
        for number in [self.losses, self.partitions, self.has_gap.into(), self.needs_mark.into()] {
            put_number(&mut out, number);
        }
        out.extend_from_slice(self.records);
        out
    }

    pub fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = ByteReader::new(bytes);
        Some(Self {
            positions: Position::decode(&mut reader)?,
            losses: reader.varint()?,
            partitions: reader.varint()?,
            has_gap: reader.varint()? != 0,
            needs_mark: reader.varint()? != 0,
            records: reader.rest(),
        })
    }
}

fn number(word: &[u8]) -> u64 {
    ByteReader::new(word).u64().unwrap_or(0)
}

fn node(context: &Context<'_>) -> Result<Arc<dyn NodePort>, CommandError> {
    context.scripts.and_then(node_of).ok_or(CommandError::text("LOADING the node does not serve yet"))
}

fn logs<'a>(keyspace: &'a mut Keyspace, node: &dyn NodePort) -> impl Iterator<Item = &'a mut ChangeLog> + use<'a> {
    let in_use = keyspace.transactions().ownership().map(|own| own.map.partitions().len());
    let logs = in_use.unwrap_or_else(|| node.topology().owners.len()).max(keyspace.regions().into());
    let limit_bytes = match node.settings().live().maxmemory() as usize {
        0 => LOG_BYTES_MAX,
        bytes => (bytes / MEMORY_DIVISOR / logs).min(LOG_BYTES_MAX),
    };
    change_log::open(keyspace, limit_bytes, (node.env().boot_ns)())
}

fn list(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (node, mut records) = (node(context)?, Vec::new());
    let mut positions = Position::decode(&mut ByteReader::new(&args[1])).ok_or(CommandError::Syntax)?.into_iter();
    let partitions = context.keyspace.transactions().ownership().map_or(0, |own| own.map.partition_count().into());
    let mut listing = Listing { losses: node.losses(), partitions, ..Listing::default() };
    for log in logs(&mut context.keyspace, &*node) {
        let mut position = positions.next().unwrap_or_default();
        listing.has_gap |= !log.read(&mut position, context.seed, &mut records);
        listing.needs_mark |= log.needs_mark(number(&args[2]));
        listing.positions.push(position);
    }
    reply.bulk(&Listing { records: &records, ..listing }.encode());
    Ok(())
}

fn mark(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    context.changes = Some(0);
    // A replica without the mark can only make a reader scan.
    if let Ok(node) = node(context) {
        logs(&mut context.keyspace, &*node).for_each(|log| log.mark(number(&args[1]) | 1));
    }
    reply.ok();
    Ok(())
}

/// How many keys of a DUMPITEMS are answered, and the memory of those up to `item_bytes_max`.
fn fitting(args: Args<'_>, keyspace: &Keyspace, item_bytes_max: usize) -> (usize, usize) {
    let (mut count, mut bytes) = (0, 0);
    for key in args.from(3).iter() {
        let more = keyspace.item_bytes(key).filter(|bytes| *bytes <= item_bytes_max).unwrap_or(0);
        if bytes + more > number(&args[if count == 0 { 2 } else { 1 }]) as usize {
            break;
        }
        (count, bytes) = (count + 1, bytes + more);
    }
    (count, bytes)
}

fn serialize(value: ValueRef<'_>) -> Vec<u8> {
    match value {
        ValueRef::String(bytes) if PLAIN_BYTES.contains(&bytes.len()) => {
            let mut writer = larder_rdb::Writer::new(larder_rdb::TYPE_STRING);
            writer.length(bytes.len() as u64);
            writer.raw(bytes);
            larder_rdb::seal(writer)
        }
        value => payload(value),
    }
}

fn write_metadata(keyspace: &Keyspace, key: &[u8], deadline: Option<u64>, reply: &mut ReplyBuffer) {
    reply.integer(deadline.map_or(-1, |ms| ms as i64));
    reply.integer(Annotation::of(&keyspace.annotation(key)).client().flags.into());
    reply.integer(keyspace.is_blessed(key).into());
    reply.integer(keyspace.is_protected(key).into());
}

fn has_tags(keyspace: &Keyspace, key: &[u8]) -> bool {
    Annotation::of(&keyspace.annotation(key)).has_tags()
}

fn dump(
    context: &mut Context<'_>,
    args: Args<'_>,
    item_bytes_max: usize,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let (losses, keyspace, mut buffer) = (node(context)?.losses(), &*context.keyspace, Vec::new());
    let (count, _) = fitting(args, keyspace, item_bytes_max);
    reply.array_header(1 + count);
    reply.bulk(&losses.to_le_bytes());
    for key in args.from(3).iter().take(count) {
        match keyspace.peek(key, context.now) {
            None => reply.null(),
            Some(_) if has_tags(keyspace, key) => reply.integer(OMITTED),
            Some(_) if keyspace.item_bytes(key) > Some(item_bytes_max) => {
                reply.integer(if keyspace.is_protected(key) { LARGE_AND_PROTECTED } else { LARGE });
            }
            Some(item) => {
                reply.array_header(5);
                reply.bulk(&serialize(item.read(&mut buffer).value));
                write_metadata(keyspace, key, item.deadline, reply);
            }
        }
    }
    Ok(())
}

fn slice(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (node, key, id) = (node(context)?, &args[1], number(&args[2]));
    let now_ns = (node.env().boot_ns)();
    let saved_bytes_max = match node.settings().live().maxmemory() as usize {
        0 => CURSOR_BYTES_MAX,
        bytes => CURSOR_BYTES_MAX.min(bytes / CURSOR_MEMORY_DIVISOR),
    };
    let next_id = mix(context.seed ^ now_ns ^ id) >> 1 | 2;
    let step = Step { next_id, now: context.now, now_ns, bytes: SLICE_BYTES, saved_bytes_max };
    let progress = match id {
        _ if has_tags(&context.keyspace, key) => None,
        READ_ONCE | READ_AND_FOLLOW => value_cursors::open(&mut context.keyspace, key, id == READ_AND_FOLLOW, step),
        _ => value_cursors::advance(&mut context.keyspace, key, id, step),
    };
    reply.array_header(2);
    reply.bulk(&node.losses().to_le_bytes());
    let found = progress.zip(context.keyspace.peek(key, context.now)).and_then(|(progress, item)| {
        let bytes = encode_output(&progress, id <= READ_AND_FOLLOW, item.read(&mut Vec::new()).value)?;
        Some((bytes, item.deadline, progress))
    });
    let Some((bytes, deadline, progress)) = found else {
        reply.null();
        return Ok(());
    };
    reply.array_header(7);
    reply.bulk(&bytes);
    write_metadata(&context.keyspace, key, deadline, reply);
    reply.integer(if progress.is_open { next_id as i64 } else { 0 });
    reply.integer(progress.has_more.into());
    Ok(())
}

/// The patch that brings a stream up to date is followed by its [outline].
fn encode_output(progress: &Progress, is_first: bool, value: ValueRef<'_>) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    match &progress.output {
        Output::Slice(slice) => {
            bytes.extend(is_first.then_some(if matches!(value, ValueRef::String(_)) { STRING } else { COLLECTION }));
            bytes.extend_from_slice(slice);
        }
        Output::Patch(patch) => patch.encode(&mut bytes),
    }
    if let (Output::Patch(_), false, ValueRef::Stream(stream)) = (&progress.output, progress.has_more, value) {
        if stream.groups().map(Group::pending_count).sum::<usize>() > PENDING_MAX {
            return None;
        }
        bytes.extend(outline(stream));
    }
    Some(bytes)
}
