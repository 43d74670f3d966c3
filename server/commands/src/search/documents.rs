//! FT.DROPINDEX, and the internal commands that touch, list and delete documents. None of them needs a built index.

use super::step::{INTERNAL, MALFORMED, node};
use super::{BASE, failed};
use bytes::Bytes;
use larder_base::byte_reader::ByteReader;
use larder_base::ids::PartitionId;
use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Control, Fanout, Handler};
use larder_keyspace::key_map::KeyMap;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use larder_search::document::Document;
use larder_search::index;
use larder_search::schema::Schema;
use std::collections::BTreeMap;

/// A listing ends at about this cost, in nanoseconds. It is checked after every few items.
const LISTING_COST: usize = 500_000;
const CHECKED_ITEMS: usize = 16;
const ITEM_COST: usize = 100;
const DOCUMENT_COST: usize = 1000;

pub static DROPINDEX: CommandSpec = CommandSpec {
    name: "ft.dropindex",
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE.union(Flags::NOSCRIPT).union(Flags::NO_MULTI),
    since: "2.0.0",
    usage: "index [DD]",
    summary: "Drop a search index and its aliases. DD deletes its documents first.",
    complexity: "O(1); with DD O(N), N keys in the database",
    differs: "DD is not atomic: after an error the index remains, and the command may be repeated. Not allowed in a transaction or script.",
    categories: &["@dangerous"],
    handler: Handler::Control(Control::Search),
    ..BASE
};

/// TOUCHDOCUMENTS key [key ...]. It declares no keys, since it need not wait for their locks.
pub static TOUCH_DOCUMENTS: CommandSpec = CommandSpec {
    name: "touchdocuments",
    id: 0xFF2B,
    arity: Arity::AtLeast(2),
    summary: "Mark keys as just used, without counting hits or misses.",
    handler: Handler::Read(touch),
    ..INTERNAL
};

/// LISTDOCUMENTS index-id position. Replies with the next position, the documents' type and their keys, or with
/// nothing if this node does not know the index.
pub static LIST_DOCUMENTS: CommandSpec = CommandSpec {
    name: "listdocuments",
    id: 0xFF2C,
    arity: Arity::Exactly(3),
    summary: "Scan a partition for the documents of an index.",
    handler: Handler::ReadAll(list, Fanout::Concat),
    ..INTERNAL
};

/// DELETEDOCUMENT key type. It does not name the index, since the replicas' catalogs may differ.
pub static DELETE_DOCUMENT: CommandSpec = CommandSpec {
    name: "deletedocument",
    id: 0xFF2D,
    arity: Arity::Exactly(3),
    flags: Flags::WRITE,
    keys: KeySpec::at(1),
    summary: "Delete a key unless its type has changed.",
    event: Event::Named("del"),
    handler: Handler::Write(delete),
    ..INTERNAL
};

/// The arguments of TOUCHDOCUMENTS for each partition.
pub fn by_partition<'a>(map: &KeyMap, keys: &'a [Bytes]) -> BTreeMap<PartitionId, Vec<&'a [u8]>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    keys.iter().for_each(|key| groups.entry(map.partition_of(key)).or_default().push(&key[..]));
    groups
}

fn touch(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    args.from(1).iter().for_each(|key| _ = context.keyspace.get(key, context.now, context.touch));
    reply.ok();
    Ok(())
}

fn list(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let number = |at: usize| ByteReader::new(&args[at]).u64().ok_or(MALFORMED);
    let Some(schema) = node(context)?.search_catalog().by_id(number(1)?).map(|record| Schema::of(record)) else {
        reply.array_header(0);
        return Ok(());
    };
    let (schema, keyspace, mut buffer) = (schema.map_err(failed)?, &*context.keyspace, Vec::new());
    let (mut position, mut cost, mut type_name, mut keys) = (number(2)?, 0, "", Vec::new());
    while cost == 0 || cost < LISTING_COST && position != 0 {
        cost += CHECKED_ITEMS * ITEM_COST;
        position = keyspace.scan(position, CHECKED_ITEMS, context.now, &mut |key, item| {
            if !schema.covers(key) {
                return;
            }
            cost += DOCUMENT_COST + 2 * keyspace.item_bytes(key).unwrap_or(0);
            if Document::of(item.read(&mut buffer).value, schema.key_type).is_some_and(|it| index::accepts(&schema, it))
            {
                type_name = item.type_name();
                keys.push(key.to_vec());
            }
        });
    }
    reply.array_header(2 + keys.len());
    reply.bulk(&position.to_le_bytes());
    reply.bulk(type_name.as_bytes());
    keys.iter().for_each(|key| reply.bulk(key));
    Ok(())
}

fn delete(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let item = context.keyspace.peek(&args[1], context.now);
    let is_deleted = item.is_some_and(|item| item.type_name().as_bytes() == &args[2]) && context.remove(&args[1]);
    context.changes = Some(is_deleted.into());
    reply.ok();
    Ok(())
}
