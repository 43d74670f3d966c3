//! SEARCHSTEP: one partition's part of a search (`docs/internals/search-routing.md`).

use super::reference::{Reference, Verdict};
use super::{Access, failed, queries};
use bytes::Bytes;
use larder_base::byte_reader::ByteReader;
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::panics;
use larder_base::planted::{Bug, planted};
use larder_base::search_catalog::{Catalog, IndexRecord};
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::exec::containment::error_of;
use larder_engine::exec::cost::{Estimator, OFFLOAD_COST};
use larder_engine::internal::SEARCH_STEP_ID;
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::node::{NodePort, node_of};
use larder_engine::{CommandError, CommandSpec, Context, Fanout, Handler, Work};
use larder_keyspace::key_map::{KeyMap, Ownership};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer, scan};
use larder_search::index::{self, Preparation, Progress, Reader};
use larder_search::results::{Kind, Request};
use std::sync::Arc;

pub const MALFORMED: CommandError = CommandError::text("ERR another node sent a malformed part of a search");
const OUT_OF_MEMORY: CommandError = CommandError::text(
    "OOM there is no memory to build this search index: raise maxmemory or the database's quota, or delete keys",
);

/// An estimate cannot see the catalog, so a search counts as expensive unless its preparation has found otherwise.
pub(super) const OFFLOADED: Work = Work::Own(Estimator(|_, _, _| OFFLOAD_COST));

pub(super) const INTERNAL: CommandSpec =
    CommandSpec { level: FeatureLevel::SEARCH, flags: Flags::READONLY, since: "internal", ..CommandSpec::BASE };

/// SEARCHSTEP identity reference header index [argument ...]. Replies with an [`Answer`]. Like DBSIZE, it waits for the
/// distributed transactions that may have been acknowledged before it.
pub static SEARCH_STEP: CommandSpec = CommandSpec {
    name: "searchstep",
    id: SEARCH_STEP_ID,
    arity: Arity::AtLeast(5),
    summary: "Search one partition.",
    work: OFFLOADED,
    handler: Handler::ReadAll(answer, Fanout::Concat),
    ..INTERNAL
};

/// The position of the header among a step's arguments.
pub const HEADER_AT: usize = 3;

/// What is the same in all steps of a search.
pub struct Step<'a> {
    pub record: Arc<IndexRecord>,
    pub request: Arc<Request>,
    /// In this node's boot time.
    pub deadline_ns: u64,
    /// The version of the catalog in which the client's node has found the index.
    catalog_version: u64,
    /// The id of the client's command, and its arguments from the index's name on.
    command: u16,
    args: Args<'a>,
}

impl<'a> Step<'a> {
    /// Finds the index of a client's command, and parses the rest.
    pub fn begin(spec: &CommandSpec, access: &Access<'_>, args: Args<'a>) -> Result<Self, CommandError> {
        let catalog = access.node.search_catalog();
        let (record, _) = access.resolve(&catalog, &args[1])?;
        let step = Self::parse(record, catalog.version(), spec.id, args.from(1))?;
        let timeout_ns = step.request.timeout().and_then(|timeout| timeout.as_nanos().try_into().ok());
        Ok(step.within(access.node, timeout_ns.unwrap_or(u64::MAX)))
    }

    fn parse(
        record: Arc<IndexRecord>,
        catalog_version: u64,
        command: u16,
        args: Args<'a>,
    ) -> Result<Self, CommandError> {
        let kind = match command {
            id if id == queries::SEARCH.id => Kind::Search,
            id if id == queries::AGGREGATE.id => Kind::Aggregate,
            _ => Kind::Info,
        };
        Ok(Self {
            request: Request::parse(&record, kind, args.from(1)).map_err(failed)?,
            record,
            deadline_ns: 0,
            catalog_version,
            command,
            args,
        })
    }

    fn within(self, node: &dyn NodePort, timeout_ns: u64) -> Self {
        Self { deadline_ns: (node.env().boot_ns)().saturating_add(timeout_ns), ..self }
    }

    /// Whether a later catalog has dropped the index, or given its alias to another.
    pub fn is_outdated(&self, catalog: &Catalog) -> bool {
        catalog.version() > self.catalog_version
            && catalog.find(self.record.database, &self.args[0]).is_none_or(|record| record.id != self.record.id)
    }

    /// The time until the deadline; an error once that has passed.
    pub fn left_ns(&self, env: &Env) -> Result<u64, CommandError> {
        self.deadline_ns.checked_sub((env.boot_ns)()).ok_or_else(|| failed(larder_search::Error::timeout()))
    }

    /// Calls `encode` with the arguments of SEARCHSTEP, including an empty name. The `reference` is an encoded
    /// [`Reference`], or empty in a transaction. Without a `header`, the step is only prepared.
    pub fn with_words<T>(&self, env: &Env, reference: &[u8], header: &[u8], encode: impl FnOnce(&[&[u8]]) -> T) -> T {
        let identity = [self.record.id, self.catalog_version, self.command.into(), self.left_ns(env).unwrap_or(0)]
            .map(u64::to_le_bytes);
        let mut words = Vec::with_capacity(HEADER_AT + 1 + self.args.len());
        words.extend([&[], identity.as_flattened(), reference, header]);
        self.args.iter().for_each(|word| words.push(word));
        encode(&words)
    }

    /// Reads the arguments of SEARCHSTEP. `None` if this node does not know the index yet, or the step is outdated.
    pub fn decode(node: &dyn NodePort, args: Args<'a>) -> Result<Option<Self>, CommandError> {
        let mut identity = ByteReader::new(&args[1]);
        let [Some(id), Some(version), Some(command), Some(left_ns)] = [(); 4].map(|()| identity.u64()) else {
            return Err(MALFORMED);
        };
        let catalog = node.search_catalog();
        let Some(record) = catalog.by_id(id).cloned() else { return Ok(None) };
        let step = Self::parse(record, version, command as u16, args.from(HEADER_AT + 1))?;
        Ok((!step.is_outdated(&catalog)).then(|| step.within(node, left_ns)))
    }

    /// Whether it would build much of an index under the lock, as when this node has only just become the leader.
    fn lacks_preparation(&self, node: &dyn NodePort, context: &Context<'_>, header: &[u8]) -> bool {
        self.request.query().is_some_and(|query| !index::is_built(&context.keyspace, &self.record, Some(query)))
            && self.request.cost(&context.keyspace, header) > OFFLOAD_COST
            && !is_paused(node, context)
            && !planted(Bug::SearchSkipsDirtyKeys)
    }

    /// Searches the selected database: all of its keys, or `only` some.
    pub fn rows(
        &self,
        node: &dyn NodePort,
        context: &mut Context<'_>,
        header: &[u8],
        only: Option<&Ownership>,
    ) -> Result<Vec<u8>, CommandError> {
        let (record, database, boot_ns) = (&*self.record, context.keyspace.database(), node.env().boot_ns);
        // After a SWAPDB in a distributed transaction, the documents stay in the other database until it commits.
        let swapped = (database != record.database)
            .then(|| IndexRecord::new(record.id, database, record.name.clone(), record.arguments.clone()));
        let record = swapped.as_ref().unwrap_or(record);
        let query = self.request.query().map(|query| &**query);
        let lacks_memory = is_paused(node, context) && !index::is_built(&context.keyspace, record, query);
        if lacks_memory && query.is_some() {
            return Err(OUT_OF_MEMORY);
        }
        if query.is_none() && swapped.is_none() && !lacks_memory {
            // FT.INFO counts the writes of its transaction, too. The dirty keys are bounded, unlike a build.
            let mut preparation = Preparation::new(Arc::clone(&self.record), None, f64::INFINITY);
            while preparation.step(&mut context.keyspace, context.now) == Progress::Indexing {}
        }
        let owns = |key: &[u8]| only.is_some_and(|only| only.owns(key));
        let mut reader = Reader {
            keyspace: &mut context.keyspace,
            record,
            now: context.now,
            owns: only.is_some().then_some(&owns),
            is_overdue: &|| lacks_memory || boot_ns() > self.deadline_ns,
        };
        self.request.answer(header, &mut reader, request_bytes_max(node.settings().live())).map_err(failed)
    }
}

/// The reply to a step. It is empty if the partition's catalog, key map or index is behind.
pub struct Answer {
    /// The partition's key map, if the search must go by that from now on.
    pub map: Option<Arc<KeyMap>>,
    pub rows: Option<Bytes>,
}

impl Answer {
    pub fn decode(reply: &Bytes) -> Result<Self, CommandError> {
        let mut strings = strings_of(reply)?;
        let map = strings.next().and_then(KeyMap::decode).map(Arc::new);
        Ok(Self { map, rows: strings.next().map(|rows| reply.slice_ref(rows)) })
    }
}

/// The error in a reply, if it is one.
pub fn check_reply(reply: &[u8]) -> Result<(), CommandError> {
    reply.strip_prefix(b"-").map_or(Ok(()), |error| Err(CommandError::repeating(&[error.trim_ascii_end()])))
}

/// The elements of a reply that is an array of strings.
pub fn strings_of(reply: &[u8]) -> Result<impl Iterator<Item = &[u8]>, CommandError> {
    check_reply(reply)?;
    Ok(scan::elements(reply).map_err(|_| MALFORMED)?.map_while(|element| string_of(element.ok()?)))
}

/// Lets a panic fail only the command, as in a handler. The work must change nothing that outlives the search.
pub fn contain<T>(work: impl FnOnce() -> Result<T, CommandError>) -> Result<T, CommandError> {
    panics::catch(work).unwrap_or_else(|caught| {
        panics::count("ft.search", 0);
        Err(error_of(caught, "ft.search"))
    })
}

pub(super) fn node(context: &Context<'_>) -> Result<Arc<dyn NodePort>, CommandError> {
    context.scripts.and_then(node_of).ok_or(CommandError::text("LOADING the node does not serve yet"))
}

fn is_paused(node: &dyn NodePort, context: &Context<'_>) -> bool {
    node.clients().paused_indexing.read().contains(&context.keyspace.database())
}

fn answer(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (node, header) = (node(context)?, &args[HEADER_AT]);
    let verdict = match &args[2] {
        [] => Verdict::Same,
        encoded => Reference::decode(encoded).ok_or(MALFORMED)?.judge(context.keyspace.ownership()),
    };
    let strings: &[Vec<u8>] = match (Step::decode(&*node, args)?, verdict) {
        (None, _) | (_, Verdict::Behind) => &[],
        _ if header.is_empty() => &[],
        (Some(step), _) if !args[2].is_empty() && step.lacks_preparation(&*node, context, header) => &[],
        (_, Verdict::Outdated(map)) => &[map.encode()],
        (Some(step), Verdict::Replaced(map)) => &[map.encode(), step.rows(&*node, context, header, None)?],
        (Some(step), Verdict::Gained(only)) => &[Vec::new(), step.rows(&*node, context, header, Some(&only))?],
        (Some(step), Verdict::Same) => &[Vec::new(), step.rows(&*node, context, header, None)?],
    };
    reply.array_header(strings.len());
    strings.iter().for_each(|string| reply.bulk(string));
    Ok(())
}
