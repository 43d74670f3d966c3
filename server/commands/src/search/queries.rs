//! FT.SEARCH, FT.AGGREGATE, FT.INFO, FT.TAGVALS and FT.CURSOR. `dispatch::search` runs them in [steps](super::step).
//! The handlers here serve transactions and scripts in single-partition mode.

use super::step::{OFFLOADED, Step, node};
use super::{Access, BASE, failed};
use bytes::Bytes;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{ClientId, DatabaseNo, UserNo};
use larder_engine::acl::User;
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::node::NodePort;
use larder_engine::scripting::runner::{NON_LOCAL, holds_all};
use larder_engine::services::access::client_of;
use larder_engine::{CommandError, CommandSpec, Context, Control, Fanout, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};
use larder_search::results::{Outcome, Search};
use larder_search::schema::CursorCounts;
use std::sync::Arc;

const QUERY: CommandSpec = CommandSpec {
    arity: Arity::AtLeast(3),
    flags: Flags::READONLY,
    complexity: "O(N), N matches and scanned vectors",
    work: OFFLOADED,
    ..BASE
};

pub static SEARCH: CommandSpec = CommandSpec {
    name: "ft.search",
    id: 700,
    usage: "index query [NOCONTENT] [VERBATIM] [WITHSCORES] [FILTER field min max] [GEOFILTER field lon lat radius unit] [RETURN count field ...] [INORDER] [SCORER scorer] [SORTBY field [ASC | DESC]] [LIMIT offset num] [TIMEOUT milliseconds] [PARAMS count <name value> ...] [DIALECT dialect]",
    summary: "Find the documents that match a query, in the whole cluster.",
    differs: "A time-out is an error, never a partial result. Ties are ordered by key. Returned keys count as used.",
    handler: Handler::ReadAll(|context, args, reply| run(&SEARCH, context, args, reply), Fanout::Concat),
    ..QUERY
};

pub static AGGREGATE: CommandSpec = CommandSpec {
    name: "ft.aggregate",
    id: 701,
    since: "1.1.0",
    usage: "index query [VERBATIM] [ADDSCORES] [LOAD count field ...] [stage ...] [WITHCURSOR [COUNT count] [MAXIDLE milliseconds]] [TIMEOUT milliseconds] [PARAMS count <name value> ...] [DIALECT dialect]",
    summary: "Pass the matches of a query through the stages APPLY, FILTER, GROUPBY, SORTBY and LIMIT.",
    differs: "A time-out is an error, never a partial result. WITHCURSOR is not allowed in a transaction or script.",
    handler: Handler::ReadAll(|context, args, reply| run(&AGGREGATE, context, args, reply), Fanout::Concat),
    ..QUERY
};

pub static INFO: CommandSpec = CommandSpec {
    name: "ft.info",
    id: 702,
    arity: Arity::Exactly(2),
    usage: "index",
    summary: "Return the definition of a search index, and its size in the whole cluster.",
    complexity: "O(N), N partitions and fields",
    handler: Handler::ReadAll(|context, args, reply| run(&INFO, context, args, reply), Fanout::Concat),
    ..QUERY
};

pub static TAGVALS: CommandSpec = CommandSpec {
    name: "ft.tagvals",
    id: 703,
    level: FeatureLevel::SEARCH_FIELDS,
    arity: Arity::Exactly(3),
    usage: "index field",
    summary: "Return the distinct values of a TAG field, in the whole cluster.",
    complexity: "O(N), N documents",
    handler: Handler::ReadAll(|context, args, reply| run(&TAGVALS, context, args, reply), Fanout::Concat),
    ..QUERY
};

/// How many cursors a node keeps.
pub const CURSORS_MAX: usize = 128;

pub static CURSOR: CommandSpec = CommandSpec {
    name: "ft.cursor",
    arity: Arity::AtLeast(4),
    flags: Flags::READONLY.union(Flags::NOSCRIPT).union(Flags::NO_MULTI),
    since: "1.1.0",
    usage: "<READ | DEL> index cursor [COUNT count]",
    summary: "Return the next rows of an FT.AGGREGATE, or discard them.",
    complexity: "O(N), N rows returned",
    differs: "Only for the user and at the node that opened the cursor. Not allowed in a transaction or script.",
    handler: Handler::Control(Control::Search),
    ..BASE
};

/// The sender of a search in a transaction or script.
pub struct AtomicCaller<'a> {
    pub node: &'a dyn NodePort,
    pub user: UserNo,
    pub client: ClientId,
    pub database: DatabaseNo,
}

impl AtomicCaller<'_> {
    /// Checks the permissions, and parses the command.
    pub fn begin<'a>(self, spec: &CommandSpec, args: Args<'a>) -> Result<Step<'a>, CommandError> {
        let Self { node, user: no, client, database } = self;
        // A user who was deleted, or has not reached this node yet, has no permissions.
        let known = || node.clients().access.numbered(no).unwrap_or_else(|| Arc::new(User::new(Vec::new(), no)));
        let user = (no != UserNo::default()).then(known);
        let client = user.as_ref().and_then(|_| client_of(node, client));
        let (user, client) = (user.as_deref(), client.as_deref());
        let step =
            Step::begin(spec, &Access { node, user, client, database, command: spec.name, args, writes: false }, args)?;
        step.note_fields(node, 1);
        match step.request.has_cursor() {
            true => Err(CommandError::text("ERR WITHCURSOR is not allowed in a transaction or script")),
            false => Ok(step),
        }
    }
}

/// For FT.INFO.
pub fn count_cursors(node: &dyn NodePort, index: u64) -> CursorCounts {
    let all = node.clients().searches.cursors.lock();
    let of_index = all.iter().filter(|id| **id == index).count();
    CursorCounts { of_index: of_index as u64, all: all.len() as u64, capacity: CURSORS_MAX as u64 }
}

/// Writes the reply of a search that has no cursor, and returns the keys in it.
pub fn finish_at_once(
    node: &dyn NodePort,
    step: &Step<'_>,
    search: Search,
    reply: &mut ReplyBuffer,
) -> Result<Vec<Bytes>, CommandError> {
    match search.finish(&|| count_cursors(node, step.record.id), reply).map_err(failed)? {
        Outcome::Finished(finished) => Ok(finished.used),
        Outcome::Continued(_) => unreachable!("only a cursor has further rounds"),
    }
}

fn run(
    spec: &CommandSpec,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    if !holds_all(context) {
        return Err(CommandError::text(NON_LOCAL));
    }
    let (node, database) = (node(context)?, context.keyspace.database());
    let step = AtomicCaller { node: &*node, user: context.user, client: context.client, database }.begin(spec, args)?;
    let mut search = Search::new(Arc::clone(&step.request), 0, request_bytes_max(node.settings().live()));
    loop {
        search.absorb(step.rows(&*node, context, &search.header(&|_| true), None)?.into()).map_err(failed)?;
        if !search.end_round() {
            break;
        }
    }
    for key in finish_at_once(&*node, &step, search, reply)? {
        context.keyspace.get(&key, context.now, context.touch);
    }
    Ok(())
}
