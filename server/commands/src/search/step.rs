//! SEARCHSTEP: one partition's part of a search (`docs/internals/search-routing.md`).

use super::reference::{Reference, Verdict};
use super::task::{self, Lent};
use super::{Access, failed, queries};
use bytes::Bytes;
use larder_base::byte_reader::ByteReader;
use larder_base::clock::UnixMs;
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::panics;
use larder_base::search_catalog::{Catalog, IndexRecord};
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::exec::containment::error_of;
use larder_engine::exec::cost::{Estimator, OFFLOAD_COST};
use larder_engine::internal::SEARCH_STEP_ID;
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::node::{NodePort, node_of};
use larder_engine::{CommandError, CommandSpec, Context, Fanout, Handler, Work};
use larder_keyspace::Keyspace;
use larder_keyspace::key_map::{KeyMap, Ownership};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer, scan};
use larder_search::index::{self, Meter, Reader};
use larder_search::results::{Advance, Kind, Request};
use std::sync::Arc;

pub const MALFORMED: CommandError = CommandError::text("ERR another node sent a malformed part of a search");
const OUT_OF_MEMORY: &str =
    "OOM there is no memory to build this search index: raise maxmemory or the database's quota, or delete keys";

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

/// The positions of these among a step's arguments.
pub const REFERENCE_AT: usize = 2;
pub const HEADER_AT: usize = 3;

/// What is the same in all steps of a search.
pub struct Step<'a> {
    pub record: Arc<IndexRecord>,
    pub request: Arc<Request>,
    /// In this node's boot time.
    pub deadline_ns: u64,
    identity: Identity,
    /// The arguments of the client's command, from the index's name on.
    args: Args<'a>,
}

/// What the client's node has found out, and the leaders go by.
#[derive(Clone, Copy)]
struct Identity {
    /// The version of the catalog in which it has found the index.
    catalog_version: u64,
    /// The id of the client's command.
    command: u16,
    level: FeatureLevel,
}

/// The replica that a step reads, under one hold of its lock.
pub struct Hold<'a> {
    pub keyspace: &'a mut Keyspace,
    pub now: UnixMs,
    /// `u64::MAX` to finish the step under this hold.
    pub budget: u64,
    /// If set, only these keys count.
    pub only: Option<&'a Ownership>,
}

impl<'a> Step<'a> {
    /// Finds the index of a client's command, and parses the rest.
    pub fn begin(spec: &CommandSpec, access: &Access<'_>, args: Args<'a>) -> Result<Self, CommandError> {
        let (node, catalog) = (access.node, access.node.search_catalog());
        let (record, _) = access.resolve(&catalog, &args[1])?;
        let identity = Identity { catalog_version: catalog.version(), command: spec.id, level: node.level() };
        let step = Self::parse(record, identity, args.from(1))?;
        let timeout_ns = step.request.timeout().and_then(|timeout| timeout.as_nanos().try_into().ok());
        Ok(step.within(node, timeout_ns.unwrap_or(u64::MAX)))
    }

    fn parse(record: Arc<IndexRecord>, identity: Identity, args: Args<'a>) -> Result<Self, CommandError> {
        let kind = match identity.command {
            id if id == queries::SEARCH.id => Kind::Search,
            id if id == queries::AGGREGATE.id => Kind::Aggregate,
            id if id == queries::TAGVALS.id => Kind::TagValues,
            _ => Kind::Info,
        };
        let request = Request::parse(&record, kind, args.from(1), identity.level).map_err(failed)?;
        Ok(Self { request, record, deadline_ns: 0, identity, args })
    }

    fn within(self, node: &dyn NodePort, timeout_ns: u64) -> Self {
        Self { deadline_ns: (node.env().boot_ns)().saturating_add(timeout_ns), ..self }
    }

    /// Records that its TEXT fields are in use, so that this node indexes them. `queries` is 1 on the client's node.
    pub fn note_fields(&self, node: &dyn NodePort, queries: u64) {
        for sought in self.request.query().iter().flat_map(|query| &query.sought) {
            let mut uses = node.clients().searches.uses.lock();
            let entry = uses.entry((self.record.id, sought.field)).or_default();
            (entry.queries, entry.last) = (entry.queries + queries, node.env().unix_ms());
        }
    }

    /// Whether a later catalog has dropped the index, or given its alias to another.
    pub fn is_outdated(&self, catalog: &Catalog) -> bool {
        catalog.version() > self.identity.catalog_version
            && catalog.find(self.record.database, &self.args[0]).is_none_or(|record| record.id != self.record.id)
    }

    /// The time until the deadline; an error once that has passed.
    pub fn left_ns(&self, env: &Env) -> Result<u64, CommandError> {
        self.deadline_ns.checked_sub((env.boot_ns)()).ok_or_else(|| failed(larder_search::Error::timeout()))
    }

    /// Calls `encode` with the arguments of SEARCHSTEP, including an empty name. The `reference` is an encoded
    /// [`Reference`], or empty in a transaction. Without a `header`, the step is only prepared. The `ticket` is that
    /// of a [`Loan`](task::Loan), or 0.
    pub fn with_words<T>(
        &self,
        env: &Env,
        reference: &[u8],
        header: &[u8],
        ticket: u64,
        encode: impl FnOnce(&[&[u8]]) -> T,
    ) -> T {
        let (Identity { catalog_version, command, level }, left_ns) = (self.identity, self.left_ns(env).unwrap_or(0));
        let identity =
            [self.record.id, catalog_version, command.into(), left_ns, level.0.into(), ticket].map(u64::to_le_bytes);
        let mut words = Vec::with_capacity(HEADER_AT + 1 + self.args.len());
        words.extend([&[], identity.as_flattened(), reference, header]);
        self.args.iter().for_each(|word| words.push(word));
        encode(&words)
    }

    /// Reads the arguments of SEARCHSTEP. `None` if this node does not know the index yet, or the step is outdated.
    pub fn decode(node: &dyn NodePort, args: Args<'a>) -> Result<Option<Self>, CommandError> {
        let [Some(id), Some(catalog_version), Some(command), Some(left_ns), Some(level), _] = numbers_of(args) else {
            return Err(MALFORMED);
        };
        let catalog = node.search_catalog();
        let Some(record) = catalog.by_id(id).cloned() else { return Ok(None) };
        let identity = Identity { catalog_version, command: command as u16, level: FeatureLevel(level as u8) };
        let step = Self::parse(record, identity, args.from(HEADER_AT + 1))?;
        step.note_fields(node, 0);
        Ok((!step.is_outdated(&catalog)).then(|| step.within(node, left_ns)))
    }

    /// Works on the index under one hold of the lock.
    pub fn read<T>(
        &self,
        node: &dyn NodePort,
        hold: Hold<'_>,
        work: impl FnOnce(&mut Reader<'_>) -> larder_search::Result<T>,
    ) -> Result<T, CommandError> {
        self.read_as(&self.record, node, hold, work)
    }

    fn read_as<T>(
        &self,
        record: &IndexRecord,
        node: &dyn NodePort,
        Hold { keyspace, now, budget, only }: Hold<'_>,
        work: impl FnOnce(&mut Reader<'_>) -> larder_search::Result<T>,
    ) -> Result<T, CommandError> {
        let (searches, meter) = (&node.clients().searches, Meter::new(budget, node.env().boot_ns, self.deadline_ns));
        let owns = |key: &[u8]| only.is_some_and(|only| only.owns(key));
        let may_build = !searches.paused.read().contains(&record.database);
        let (owns, memory) = (only.is_some().then_some(&owns as _), &searches.memory);
        let _true_times = node.clients().following.may_hold_ttls().then(larder_keyspace::held::TrueTimes::begin);
        work(&mut Reader { keyspace, record, now, owns, meter: &meter, memory, may_build }).map_err(failed)
    }

    /// Searches the selected database under this hold, as in a transaction.
    pub fn rows(
        &self,
        node: &dyn NodePort,
        context: &mut Context<'_>,
        header: &[u8],
        only: Option<&Ownership>,
    ) -> Result<Vec<u8>, CommandError> {
        let (record, database) = (&*self.record, context.keyspace.database());
        // After a SWAPDB in a distributed transaction, the documents stay in the other database until it commits.
        let swapped = (database != record.database)
            .then(|| IndexRecord::new(record.id, database, record.name.clone(), record.arguments.clone()));
        let hold = Hold { now: context.now, keyspace: &mut context.keyspace, budget: u64::MAX, only };
        self.read_as(swapped.as_ref().unwrap_or(record), node, hold, |reader| {
            self.require_memory(reader)?;
            self.request.answer(header, reader, request_bytes_max(node.settings().live()))
        })
    }

    /// Begins a task at this instant. Returns whether it has.
    pub fn begin_task(
        &self,
        node: &dyn NodePort,
        context: &mut Context<'_>,
        lent: &mut Lent,
        only: Option<&Ownership>,
    ) -> Result<bool, CommandError> {
        let hold = Hold { now: context.now, keyspace: &mut context.keyspace, budget: lent.budget, only };
        lent.advance = Some(self.read(node, hold, |reader| {
            if lent.task.needs_index() {
                self.require_memory(reader)?;
            }
            match lent.task.begin(reader)? {
                Advance::Reading if !reader.meter.is_unlimited() => lent.task.advance(reader),
                advance => Ok(advance),
            }
        })?);
        Ok(lent.advance != Some(Advance::Unprepared))
    }

    fn require_memory(&self, reader: &Reader<'_>) -> larder_search::Result<()> {
        let is_possible = reader.may_build
            || self.request.query().is_none()
            || index::is_built(reader.keyspace, reader.record, false);
        if is_possible { Ok(()) } else { Err(larder_search::Error(OUT_OF_MEMORY.into())) }
    }
}

/// The numbers in the identity of a step.
fn numbers_of(args: Args<'_>) -> [Option<u64>; 6] {
    let mut identity = ByteReader::new(&args[1]);
    [(); 6].map(|()| identity.u64())
}

/// The reply to a step. It is empty if the partition's catalog, key map or index is behind.
pub struct Answer {
    /// The partition's key map, if the search must go by that from now on.
    pub map: Option<Arc<KeyMap>>,
    /// Empty if a task of this node has begun to read them.
    pub rows: Option<Bytes>,
}

impl Answer {
    pub const BEHIND: Self = Self { map: None, rows: None };

    pub fn write(&self, reply: &mut ReplyBuffer) {
        reply.array_header(if self.rows.is_some() { 2 } else { self.map.iter().count() });
        if self.rows.is_some() || self.map.is_some() {
            reply.bulk(&self.map.as_ref().map_or(Vec::new(), |map| map.encode()));
        }
        self.rows.iter().for_each(|rows| reply.bulk(rows));
    }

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

fn answer(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (node, reference, header) = (node(context)?, &args[REFERENCE_AT], &args[HEADER_AT]);
    let verdict = match reference {
        [] => Verdict::Same,
        encoded => Reference::decode(encoded).ok_or(MALFORMED)?.judge(context.keyspace.ownership()),
    };
    let [.., ticket] = numbers_of(args);
    let mut rows = |step: &Step<'_>, only| match ticket.and_then(|ticket| task::find(&*node, ticket)) {
        Some(lent) => Ok(step.begin_task(&*node, context, &mut lent.lock(), only)?.then(Bytes::new)),
        None if reference.is_empty() => step.rows(&*node, context, header, only).map(|rows| Some(rows.into())),
        // It was sent before this node became the leader, or this is a follower that applies it.
        None => Ok(None),
    };
    let answer = match (Step::decode(&*node, args)?, &verdict) {
        (None, _) | (_, Verdict::Behind) => Answer::BEHIND,
        _ if header.is_empty() => Answer::BEHIND,
        (_, Verdict::Outdated(map)) => Answer { map: Some(Arc::clone(map)), rows: None },
        (Some(step), Verdict::Replaced(map)) => Answer { map: Some(Arc::clone(map)), rows: rows(&step, None)? },
        (Some(step), Verdict::Gained(only)) => Answer { map: None, rows: rows(&step, Some(only))? },
        (Some(step), Verdict::Same) => Answer { map: None, rows: rows(&step, None)? },
    };
    answer.write(reply);
    Ok(())
}
