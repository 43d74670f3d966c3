//! The commands that define and list indexes: FT.CREATE, FT.ALIASADD, FT.ALIASUPDATE, FT.ALIASDEL, FT._LIST and
//! LARDER INDEXES. The metadata group judges each change, so of two rival commands exactly one succeeds.

use super::access::NAME_BYTES_MAX;
use super::{Access, BASE, failed};
use crate::cluster::larder::LARDER_ROW;
use futures::FutureExt;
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
    let later = async move {
        let outcome = apply(&*node, change).await;
        let mut reply = ReplyBuffer::default();
        match outcome {
            Ok(()) => reply.ok(),
            Err(error) => error.write(&mut reply),
        }
        reply.take()
    };
    Flow::Wait(later.boxed())
}

async fn apply(node: &dyn NodePort, change: CatalogChange) -> Result<(), CommandError> {
    node.change_search_catalog(change).await.map_err(|why| unchanged("search indexes", why))?.map_err(failed)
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
pub async fn drop_index(node: &dyn NodePort, record: &IndexRecord) -> Result<(), CommandError> {
    apply(node, CatalogChange::Drop { id: record.id }).await
}

/// Drops the indexes of a database that was flushed, or of all. Without any, the metadata group is not involved.
pub async fn drop_flushed(node: &dyn NodePort, database: Option<DatabaseNo>) -> Result<(), CommandError> {
    if !node.search_catalog().iter().any(|record| database.is_none_or(|flushed| flushed == record.database)) {
        return Ok(());
    }
    let change = CatalogChange::Flush { database: database.map(|flushed| flushed.0) };
    apply(node, change).await.map_err(|error| failed(format_args!("{error}; the keys were deleted")))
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
