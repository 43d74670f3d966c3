//! The commands that define and list indexes: FT.CREATE, FT.ALTER, FT.ALIASADD, FT.ALIASUPDATE, FT.ALIASDEL, FT._LIST
//! and LARDER INDEXES. The metadata group judges each change, so of two rival commands exactly one succeeds.

use super::access::{NAME_BYTES_MAX, unknown_index};
use super::{Access, BASE, failed};
use crate::cluster::larder::LARDER_ROW;
use futures::FutureExt;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::DatabaseNo;
use larder_base::search_catalog::{BYTES_MAX, Catalog, CatalogChange, CatalogError, Definition, IndexRecord};
use larder_base::text::Text;
use larder_engine::flow::Flow;
use larder_engine::node::metadata_update::unchanged;
use larder_engine::node::{ConnectionContext, NodePort, OnConnection};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use larder_search::schema::Schema;
use std::sync::Arc;

/// A change goes through the metadata group's log, so it cannot be atomic with writes of keys.
const CHANGE: CommandSpec = CommandSpec {
    flags: Flags::WRITE.union(Flags::NOSCRIPT).union(Flags::NO_MULTI),
    differs: "Not allowed in a transaction or script.",
    ..BASE
};

pub static CREATE: CommandSpec = CommandSpec {
    name: "ft.create",
    arity: Arity::AtLeast(2),
    flags: CHANGE.flags.union(Flags::DENYOOM),
    usage: "index [ON <HASH | JSON>] [PREFIX count prefix ...] [SCORE score] [STOPWORDS count word ...] SCHEMA <field [AS name] <TAG | NUMERIC | TEXT | GEO | VECTOR> [option ...]> ...",
    summary: "Define a search index on all nodes, permanently. Existing keys are indexed in the background.",
    complexity: "O(N), N fields",
    differs: "Works in every database. Not allowed in a transaction or script.",
    handler: Handler::Connection(&OnConnection(create)),
    ..CHANGE
};

pub static ALTER: CommandSpec = CommandSpec {
    name: "ft.alter",
    level: FeatureLevel::SEARCH_FIELDS,
    arity: Arity::AtLeast(5),
    flags: CHANGE.flags.union(Flags::DENYOOM),
    usage: "index SCHEMA ADD <field [AS name] <TAG | NUMERIC | TEXT | GEO | VECTOR> [option ...]> ...",
    summary: "Add fields to a search index, which is then built again.",
    complexity: "O(N), N fields",
    differs: "Searches wait for the build, and cursors end. No SKIPINITIALSCAN. Not allowed in a transaction or script.",
    handler: Handler::Connection(&OnConnection(alter)),
    ..CHANGE
};

pub static ALIASADD: CommandSpec = CommandSpec {
    name: "ft.aliasadd",
    arity: Arity::Exactly(3),
    usage: "alias index",
    summary: "Give a search index another name.",
    handler: Handler::Connection(&OnConnection(|context, args, _| set_alias(context, args, false))),
    ..CHANGE
};

pub static ALIASUPDATE: CommandSpec = CommandSpec {
    name: "ft.aliasupdate",
    arity: Arity::Exactly(3),
    usage: "alias index",
    summary: "Add an alias, or move it to another search index.",
    handler: Handler::Connection(&OnConnection(|context, args, _| set_alias(context, args, true))),
    ..CHANGE
};

pub static ALIASDEL: CommandSpec = CommandSpec {
    name: "ft.aliasdel",
    arity: Arity::Exactly(2),
    usage: "alias",
    summary: "Delete an alias of a search index.",
    handler: Handler::Connection(&OnConnection(delete_alias)),
    ..CHANGE
};

pub static LIST: CommandSpec = CommandSpec {
    name: "ft._list",
    arity: Arity::Exactly(1),
    flags: Flags::READONLY.union(Flags::NOSCRIPT),
    since: "2.0.0",
    summary: "List the search indexes of the selected database.",
    complexity: "O(N), N indexes",
    differs: "Not in `@admin`: it lists only the indexes whose keys the user may read. Not allowed in a script.",
    handler: Handler::Connection(&OnConnection(list)),
    ..BASE
};

pub static INDEXES: CommandSpec = CommandSpec {
    name: "indexes",
    arity: Arity::Exactly(2),
    since: "0.4.0",
    summary: "List the search indexes whose keys the user may read, each as its database, its name, the further arguments of FT.CREATE and its aliases.",
    complexity: "O(N), N indexes",
    handler: Handler::Connection(&OnConnection(list_definitions)),
    ..LARDER_ROW
};

fn create(context: &mut ConnectionContext<'_>, args: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let name = checked_name(&args[1])?;
    if args.iter().map(|word| word.len() + 1).sum::<usize>() > BYTES_MAX {
        return Err(failed(CatalogError::TooLarge));
    }
    let arguments: Vec<&[u8]> = args.iter().skip(2).collect();
    let schema = Schema::parse(&arguments).map_err(failed)?;
    Access::of(&**context.node, context.session, CREATE.name, args).check(name, &schema)?;
    let arguments = arguments.into_iter().map(<[u8]>::to_vec).collect();
    Ok(reply_after(context, CatalogChange::Create(Definition::new(context.session.database, name, arguments))))
}

fn alter(context: &mut ConnectionContext<'_>, args: Args<'_>, _: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let access = Access::of(&**context.node, context.session, ALTER.name, args);
    let (record, _) = access.resolve(&context.node.search_catalog(), &args[1])?;
    if args[2].eq_ignore_ascii_case(b"SKIPINITIALSCAN") {
        return Err(CommandError::text("ERR SKIPINITIALSCAN is not supported in FT.ALTER"));
    } else if !args[2].eq_ignore_ascii_case(b"SCHEMA") || !args[3].eq_ignore_ascii_case(b"ADD") {
        return Err(CommandError::text("ERR Bad arguments for FT.ALTER: expected SCHEMA ADD after the index"));
    } else if args.span_bytes() > BYTES_MAX {
        return Err(failed(CatalogError::TooLarge));
    }
    let (node, fields) = (Arc::clone(context.node), args.iter().skip(4).map(|word| Text(word.to_vec())).collect());
    Ok(reply_with(async move { add_fields(&*node, record, fields).await }))
}

/// If a rival FT.ALTER has replaced the definition first, this one follows it.
async fn add_fields(node: &dyn NodePort, mut record: Arc<IndexRecord>, fields: Vec<Text>) -> Result<(), CommandError> {
    loop {
        Schema::check_addition(&record, &Vec::from_iter(fields.iter().map(|word| &word.0[..]))).map_err(failed)?;
        match propose(node, CatalogChange::Alter { id: record.id, arguments: fields.clone() }).await? {
            Err(CatalogError::UnknownIndex) => {}
            outcome => return outcome.map_err(failed),
        }
        record = successor(node, &record, ALTER.name)?;
    }
}

/// The definition by which FT.ALTER has replaced one that is gone.
fn successor(node: &dyn NodePort, record: &IndexRecord, command: &str) -> Result<Arc<IndexRecord>, CommandError> {
    let extends = |next: &Arc<IndexRecord>| {
        next.arguments.strip_prefix(&record.arguments[..]).is_some_and(|added| !added.is_empty())
    };
    let next = node.search_catalog().find(record.database, &record.name).cloned().filter(extends);
    next.ok_or_else(|| unknown_index(node, command, &record.name))
}

fn set_alias(context: &ConnectionContext<'_>, args: Args<'_>, may_replace: bool) -> Result<Flow, CommandError> {
    let command = if may_replace { ALIASUPDATE.name } else { ALIASADD.name };
    let access = Access::of(&**context.node, context.session, command, args);
    let (record, _) = access.resolve(&context.node.search_catalog(), &args[2])?;
    Ok(reply_after(context, CatalogChange::SetAlias { alias: changeable_alias(&access)?, id: record.id, may_replace }))
}

fn delete_alias(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    _: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let alias = changeable_alias(&Access::of(&**context.node, context.session, ALIASDEL.name, args))?;
    Ok(reply_after(context, CatalogChange::DeleteAlias { database: context.session.database.0, alias }))
}

/// The alias that a command names, unless it belongs to an index which the user may not use.
fn changeable_alias(access: &Access<'_>) -> Result<Text, CommandError> {
    let (alias, catalog) = (checked_name(&access.args[1])?, access.node.search_catalog());
    if catalog.find(access.database, alias).is_some() {
        access.resolve(&catalog, alias)?;
    }
    Ok(Text(alias.to_vec()))
}

fn checked_name(name: &[u8]) -> Result<&[u8], CommandError> {
    match name.len() {
        1..=NAME_BYTES_MAX => Ok(name),
        _ => Err(failed(format_args!("ERR the name of an index or alias must have 1 to {NAME_BYTES_MAX} bytes"))),
    }
}

fn reply_after(context: &ConnectionContext<'_>, change: CatalogChange) -> Flow {
    let node = Arc::clone(context.node);
    reply_with(async move { propose(&*node, change).await?.map_err(failed) })
}

fn reply_with(outcome: impl Future<Output = Result<(), CommandError>> + Send + 'static) -> Flow {
    let later = async move {
        let mut reply = ReplyBuffer::default();
        match outcome.await {
            Ok(()) => reply.ok(),
            Err(error) => error.write(&mut reply),
        }
        reply.take()
    };
    Flow::Wait(later.boxed())
}

/// The verdict of the metadata group, or the reason why there is none.
async fn propose(node: &dyn NodePort, change: CatalogChange) -> Result<Result<(), CatalogError>, CommandError> {
    node.change_search_catalog(change).await.map_err(|why| unchanged("search indexes", why))
}

/// The catalog with every change that was acknowledged at any node, even if this one was unresponsive then.
pub async fn current_catalog(node: &dyn NodePort) -> Result<Catalog, CommandError> {
    match node.change_search_catalog(CatalogChange::Barrier).await {
        Ok(_) => Ok(node.search_catalog()),
        Err(_) => {
            Err(CommandError::text("CLUSTERDOWN this node cannot get the current definitions; nothing was changed"))
        }
    }
}

/// Drops an index and its aliases on all nodes. The caller has checked the user's permissions.
pub async fn drop_index(node: &dyn NodePort, mut record: Arc<IndexRecord>) -> Result<(), CommandError> {
    while propose(node, CatalogChange::Drop { id: record.id }).await?.is_err() {
        record = successor(node, &record, super::documents::DROPINDEX.name)?;
    }
    Ok(())
}

/// Drops the indexes of a database that was flushed, or of all. Without any, the metadata group is not involved.
pub async fn drop_flushed(node: &dyn NodePort, database: Option<DatabaseNo>) -> Result<(), CommandError> {
    if !node.search_catalog().iter().any(|record| database.is_none_or(|flushed| flushed == record.database)) {
        return Ok(());
    }
    let change = CatalogChange::Flush { database: database.map(|flushed| flushed.0) };
    let outcome = propose(node, change).await.and_then(|verdict| verdict.map_err(failed));
    outcome.map_err(|error| failed(format_args!("{error}; the keys were deleted")))
}

fn list(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let (access, catalog) =
        (Access::of(&**context.node, context.session, LIST.name, args), context.node.search_catalog());
    let shown: Vec<_> = catalog.iter().filter(|it| it.database == access.database && access.sees(it)).collect();
    reply.set_header(shown.len());
    shown.iter().for_each(|record| reply.bulk(&record.name));
    Ok(Flow::Done)
}

fn list_definitions(
    context: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let access = Access::of(&**context.node, context.session, "larder|indexes", args);
    let catalog = context.node.search_catalog();
    let shown: Vec<_> = catalog.iter().filter(|record| access.sees(record)).collect();
    reply.array_header(shown.len());
    for record in shown {
        reply.array_header(4);
        reply.integer(record.database.0.into());
        reply.bulk(&record.name);
        reply.array_header(record.arguments.len());
        record.arguments.iter().for_each(|argument| reply.bulk(argument));
        reply.array_header(catalog.aliases_of(record.id).count());
        catalog.aliases_of(record.id).for_each(|alias| reply.bulk(alias));
    }
    Ok(Flow::Done)
}
