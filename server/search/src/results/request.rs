//! A parsed command. The client's node and each partition derive the same one from the client's arguments.

use super::options::{CursorOptions, Options, TIMEOUT_DEFAULT};
use super::plan::Plan;
use super::shown;
use super::source::Source;
use crate::query::{Filter, Query, QueryOptions};
use crate::schema::Schema;
use crate::{Error, Result};
use larder_base::feature_level::FeatureLevel;
use larder_base::search_catalog::IndexRecord;
use larder_protocol::Args;
use std::cell::RefCell;
use std::sync::Arc;
use std::time::Duration;

/// Capacity of a thread's cache of parsed requests, and the maximum size of a cached request's arguments.
const RECENT_MAX: usize = 8;
const RECENT_BYTES_MAX: usize = 32 << 10;
/// Accepted where no word is scored, because redis-py sends TFIDF with every aggregation.
const OTHER_SCORERS: [&str; 5] = ["TFIDF", "TFIDF.DOCNORM", "BM25", "DISMAX", "DOCSCORE"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Search,
    Aggregate,
    Info,
    TagValues,
}

pub struct Request {
    pub(super) record: Arc<IndexRecord>,
    pub(super) schema: Arc<Schema>,
    pub(super) kind: Kind,
    pub(super) plan: Plan,
    pub(super) omits_content: bool,
    pub(super) cursor: Option<CursorOptions>,
    pub(super) needs_statistics: bool,
    query: Option<Query>,
    level: FeatureLevel,
    timeout: Option<Duration>,
}

struct Recent {
    arguments: Vec<Vec<u8>>,
    request: Arc<Request>,
}

thread_local! {
    /// Cache of parsed requests, newest first. Each partition's step parses the same request several times.
    static RECENT: RefCell<Vec<Recent>> = const { RefCell::new(Vec::new()) };
}

impl Request {
    /// `args` are those after the name of the index.
    pub fn parse(record: &Arc<IndexRecord>, kind: Kind, args: Args<'_>, level: FeatureLevel) -> Result<Arc<Self>> {
        RECENT.with_borrow_mut(|recent| {
            for Recent { arguments, request } in recent.iter() {
                if Arc::ptr_eq(&request.record, record)
                    && (request.kind, request.level) == (kind, level)
                    && args.iter().eq(arguments)
                {
                    return Ok(request.clone());
                }
            }
            let request = Arc::new(Self::new(record, kind, args, level)?);
            if args.iter().map(|argument| size_of::<Vec<u8>>() + argument.len()).sum::<usize>() <= RECENT_BYTES_MAX {
                let arguments = args.iter().map(<[u8]>::to_vec).collect();
                recent.truncate(RECENT_MAX - 1);
                recent.insert(0, Recent { arguments, request: request.clone() });
            }
            Ok(request)
        })
    }

    fn new(record: &Arc<IndexRecord>, kind: Kind, args: Args<'_>, level: FeatureLevel) -> Result<Self> {
        let (schema, defaults) =
            (Schema::of(record)?, Options { timeout: Some(TIMEOUT_DEFAULT), ..Options::default() });
        let (options, plan, query) = match (kind, args.get(0)) {
            (Kind::Info, None) => (defaults, Plan::default(), None),
            (Kind::Info, Some(argument)) => {
                return Err(Error(format!("ERR the argument '{}' of FT.INFO is not supported", shown(argument))));
            }
            (Kind::TagValues, field) => {
                let plan = Plan::of_tags(&schema, field.unwrap_or_default())?;
                (defaults, plan, Some(Query::new(Filter::All, Vec::new(), None)))
            }
            (Kind::Search | Kind::Aggregate, _) => {
                let options = Options::parse(kind, args)?;
                let Options { dialect, ref parameters, is_verbatim, is_in_order, slop, ref restrictions, .. } = options;
                let how = QueryOptions { dialect, parameters, is_verbatim, is_in_order, slop, restrictions, level };
                let query = Query::parse(options.query, &schema, how)?;
                let plan = Plan::new(kind, &schema, &query, &options)?;
                (options, plan, Some(query))
            }
        };
        let uses_scores = plan.sources.contains(&Source::Score) && !plan.only_counts();
        let needs_statistics = uses_scores && query.as_ref().is_some_and(|query| query.has_words());
        if let Some(scorer) = options.scorer {
            let is_named = |name: &str| scorer.eq_ignore_ascii_case(name.as_bytes());
            if !is_named("BM25STD") && (needs_statistics || !OTHER_SCORERS.into_iter().any(is_named)) {
                return Err(Error(format!("ERR SCORER {} is not supported: use BM25STD", shown(scorer))));
            }
        }
        let Options { omits_content, cursor, timeout, .. } = options;
        Ok(Self {
            record: record.clone(),
            schema,
            kind,
            plan,
            omits_content,
            cursor,
            needs_statistics,
            query,
            timeout,
            level,
        })
    }

    /// `None` for FT.INFO.
    pub fn query(&self) -> Option<&Query> {
        self.query.as_ref()
    }

    /// Five seconds unless the command has a TIMEOUT. `None` for TIMEOUT 0, which sets no limit.
    pub fn timeout(&self) -> Option<Duration> {
        self.timeout
    }

    pub fn has_cursor(&self) -> bool {
        self.cursor.is_some()
    }
}
