//! What a search may return, given the writes so far and their times.
//!
//! A document's fields follow from its version. During a search, a key may have the result of any write that no later,
//! acknowledged write has replaced before the search began.

use larder_base::random::mix;
use std::collections::{BTreeMap, BTreeSet};

pub const PLACES: u64 = 26;
pub const COLORS: [&str; 3] = ["red", "green", "blue"];

pub type Version = u64;

pub fn place(version: Version) -> u64 {
    mix(version) % PLACES
}

pub fn color(version: Version) -> &'static str {
    COLORS[(version % 3) as usize]
}

#[derive(Debug, Clone, Copy)]
pub enum Filter {
    All,
    Tag(&'static str),
    Word(&'static str),
    PlaceBelow(u64),
    VectorRange { center: u64, radius: u64 },
}

impl Filter {
    pub fn matches(self, version: Version) -> bool {
        match self {
            Self::All => true,
            Self::Tag(wanted) | Self::Word(wanted) => color(version) == wanted,
            Self::PlaceBelow(end) => place(version) < end,
            Self::VectorRange { center, radius } => place(version).abs_diff(center) <= radius,
        }
    }
}

/// What a search asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    Documents,
    Keys,
    Count,
    AggregatedCount,
    Nearest { center: u64, count: usize },
}

#[derive(Debug, Clone, Copy)]
pub struct Query {
    pub filter: Filter,
    pub form: Form,
}

#[derive(Debug)]
pub struct Answer {
    pub total: usize,
    pub rows: Vec<(String, Option<Version>)>,
}

/// A pipeline of one client.
#[derive(Debug, Clone, Copy, Default)]
pub struct Request {
    /// Unique, and the version of the documents that it writes.
    pub id: Version,
    pub invoked_ns: u64,
    /// `None` until it is acknowledged.
    pub returned_ns: Option<u64>,
    /// The partition losses before a write, or after a search.
    pub losses: u64,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct Write {
    pub request: Request,
    /// Otherwise it deletes.
    pub stores: bool,
    pub ttl_ms: Option<u64>,
}

pub struct Model {
    /// Those that were not refused.
    writes: BTreeMap<String, Vec<Write>>,
    /// By how much an expiry may be early or late.
    slack_ms: u64,
    /// Whether keys with a TTL may vanish at any time.
    evicts: bool,
}

impl Model {
    pub fn new(slack_ms: u64, evicts: bool) -> Self {
        Self { writes: BTreeMap::new(), slack_ms, evicts }
    }

    pub fn begin(&mut self, key: &str, write: Write) {
        let absent = Write { request: Request { returned_ns: Some(0), ..Request::default() }, ..Write::default() };
        self.writes.entry(key.into()).or_insert_with(|| vec![absent]).push(write);
    }

    pub fn acknowledge(&mut self, request: Request) {
        let own = self.writes.values_mut().flatten().filter(|write| write.request.id == request.id);
        own.for_each(|write| write.request.returned_ns = request.returned_ns);
    }

    pub fn refuse(&mut self, id: Version) {
        self.writes.values_mut().for_each(|writes| writes.retain(|write| write.request.id != id));
    }

    /// The versions that a key may have during a search; `None` if it may be absent.
    fn versions(&self, writes: &[Write], search: Request) -> BTreeSet<Option<Version>> {
        let precedes = |it: &Request| it.returned_ns.is_some_and(|ns| ns < search.invoked_ns || it.id == search.id);
        let seen = writes.iter().map(|write| write.request).filter(|it| precedes(it) && it.losses == search.losses);
        let (floor_ns, mut versions) = (seen.map(|it| it.invoked_ns).max().unwrap_or(0), BTreeSet::new());
        for Write { request, stores, ttl_ms } in writes {
            if request.returned_ns.is_some_and(|ns| ns < floor_ns) {
                continue;
            }
            let earliest_ns = ttl_ms.map(|ms| request.invoked_ns + ms.saturating_sub(self.slack_ms) * 1_000_000);
            let latest_ns = ttl_ms.zip(request.returned_ns).map(|(ms, ns)| ns + (ms + self.slack_ms) * 1_000_000);
            versions.insert((*stores && latest_ns.is_none_or(|ns| search.invoked_ns <= ns)).then_some(request.id));
            if earliest_ns.is_some() && (self.evicts || earliest_ns <= search.returned_ns) {
                versions.insert(None);
            }
        }
        versions
    }

    /// Judges a search that has just returned.
    pub fn check(&self, Query { filter, form }: Query, answer: &Answer, search: Request) -> Result<(), String> {
        let (Answer { total, rows }, mut least, mut most) = (answer, 0, 0);
        let has_rows = !matches!(form, Form::Count | Form::AggregatedCount);
        let found: BTreeMap<_, _> = rows.iter().map(|(key, version)| (key, *version)).collect();
        if found.len() < rows.len() || found.keys().any(|key| !self.writes.contains_key(*key)) {
            return Err("a key is returned twice, or was never written".into());
        }
        let (center, limit) =
            if let Form::Nearest { center, count } = form { (Some(center), count) } else { (None, usize::MAX) };
        let distance = |version: Option<Version>| Some(place(version?).abs_diff(center?));
        let ranks = Vec::from_iter(rows.iter().map(|(key, version)| (distance(*version), key)));
        if !ranks.is_sorted() && (center.is_some() || !matches!(filter, Filter::Word(_) | Filter::VectorRange { .. })) {
            return Err("the keys are out of order".into());
        }
        for (key, writes) in &self.writes {
            let versions = self.versions(writes, search);
            let matching = Vec::from_iter(versions.iter().flatten().copied().filter(|it| filter.matches(*it)));
            let always_matches = matching.len() == versions.len();
            (least, most) = (least + usize::from(always_matches), most + usize::from(!matching.is_empty()));
            let is_too_far =
                |it: &Option<Version>| ranks.get(limit - 1).is_some_and(|last| (distance(*it), key) > *last);
            let is_right = match found.get(key) {
                Some(Some(version)) => matching.contains(version),
                Some(None) => form == Form::Keys && !matching.is_empty(),
                None => !has_rows || !always_matches || versions.iter().any(is_too_far),
            };
            if !is_right {
                return Err(format!("{key} is found as {:?}, and its version is in {versions:?}", found.get(key)));
            }
        }
        let totals = least.min(limit)..=most.min(limit);
        match totals.contains(total) && rows.len() == if has_rows { *total } else { 0 } {
            true => Ok(()),
            false => Err(format!("the total is {total}, with {} rows and {totals:?} matches", rows.len())),
        }
    }
}
