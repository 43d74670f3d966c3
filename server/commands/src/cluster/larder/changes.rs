//! LARDER CHANGES, and the internal commands that `dispatch::changes` sends to the partitions for it.
//!
//! Each reply has the count of losses that the answering node knows. A node learns of a loss before it serves the
//! partition's new generation, so no reply has data from after a loss with a count from before it.

use super::LARDER_ROW;
use crate::cluster::ADMIN;
use crate::generic::dump::payload;
use larder_base::byte_reader::ByteReader;
use larder_base::feature_level::FeatureLevel;
use larder_base::varint::put_number;
use larder_engine::exec::cost::{Cost, Estimator};
use larder_engine::exec::events::Event;
use larder_engine::internal::{LIST_CHANGES_ID, MARK_CHANGES_ID};
use larder_engine::node::{NodePort, node_of};
use larder_engine::{CommandError, CommandSpec, Context, Control, Family, Fanout, Handler, Work};
use larder_keyspace::cache::Annotation;
use larder_keyspace::change_log::{self, ChangeLog, Position};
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

pub(super) static CHANGES: CommandSpec = CommandSpec {
    name: "changes",
    arity: Arity::AtLeast(3),
    since: "0.4.0",
    usage: "<POLL cursor | READ [database key [database key ...]]>",
    flags: ADMIN.union(Flags::NO_MULTI),
    summary: "List the keys that have changed since a cursor, which begins as 0, or read keys with their deadlines. `larder export` and `larder compare` send these; the format of the replies is internal.",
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
    work: Work::Own(Estimator(|_, args, keyspace| fitting(args, keyspace).1 as Cost * BYTE_COST)),
    returns_value: true,
    handler: Handler::Read(dump),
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
    let limit_bytes = match node.settings().live().maxmemory() as usize {
        0 => LOG_BYTES_MAX,
        bytes => {
            (bytes / MEMORY_DIVISOR / node.topology().owners.len().max(keyspace.regions().into())).min(LOG_BYTES_MAX)
        }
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

/// How many keys of a DUMPITEMS are answered, and their memory.
fn fitting(args: Args<'_>, keyspace: &Keyspace) -> (usize, usize) {
    let (mut count, mut bytes) = (0, 0);
    for more in args.from(3).iter().map(|key| keyspace.item_bytes(key).unwrap_or(0)) {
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

fn dump(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (losses, keyspace, mut buffer) = (node(context)?.losses(), &*context.keyspace, Vec::new());
    let (count, _) = fitting(args, keyspace);
    reply.array_header(1 + count);
    reply.bulk(&losses.to_le_bytes());
    for key in args.from(3).iter().take(count) {
        let annotation = keyspace.annotation(key);
        let annotation = Annotation::of(&annotation);
        match keyspace.peek(key, context.now) {
            None => reply.null(),
            Some(_) if annotation.has_tags() => reply.integer(OMITTED),
            Some(item) => {
                reply.array_header(4);
                reply.bulk(&serialize(item.read(&mut buffer).value));
                reply.integer(item.deadline.map_or(-1, |ms| ms as i64));
                reply.integer(annotation.client().flags.into());
                reply.integer(keyspace.is_blessed(key).into());
            }
        }
    }
    Ok(())
}
