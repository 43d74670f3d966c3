//! Change feeds, such as `larder follow`. A tagged item is hidden unless the feeds of its tables confirm it.

use super::annotation::table_of;
use super::{Annotation, Tag};
use crate::HashSeed;
use larder_base::byte_reader::ByteReader;
use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;
use larder_base::varint::{put_bytes, put_number};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most feeds of a database.
pub const FEEDS_MAX: usize = 16;
/// The most tables of a heartbeat, and the most dropped tables that are remembered for a feed.
pub const FEED_TABLES_MAX: usize = if cfg!(test) { 4 } else { 16 * 1024 };

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// All changes before this time are invalidated.
    pub position: UnixMs,
    pub lag_max_ms: u64,
}

/// What a feed knows of a table. If a heartbeat gives several states, the greatest holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TableState {
    /// To be forgotten. It is never stored.
    Ignored,
    Covered,
    /// About to be covered. Until then it lags without bound.
    Pending,
    Uncovered,
    /// No heartbeat has listed it since this position.
    Dropped(UnixMs),
}

impl TableState {
    const LISTED: [Self; 3] = [Self::Covered, Self::Pending, Self::Uncovered];

    fn number(self) -> u64 {
        match self {
            Self::Dropped(since) => since + Self::LISTED.len() as u64,
            _ => Self::LISTED.iter().take_while(|state| **state < self).count() as u64,
        }
    }

    fn from_number(number: u64) -> Self {
        number.checked_sub(Self::LISTED.len() as u64).map_or_else(|| Self::LISTED[number as usize], Self::Dropped)
    }
}

/// The arguments of CACHE.FEED. Neither the name nor the source has a space.
#[derive(Debug, Clone, Default)]
pub struct Heartbeat<'a> {
    pub name: &'a [u8],
    /// Empty for a feed that lists no tables, and so concerns all.
    pub source: &'a [u8],
    /// `None` removes the feed.
    pub progress: Option<Progress>,
    pub tables: Vec<(&'a [u8], TableState)>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Table {
    name: Arc<[u8]>,
    state: TableState,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Feed {
    pub name: Vec<u8>,
    pub source: Vec<u8>,
    pub progress: Progress,
    tables: BTreeMap<Tag, Table>,
    /// The greatest state of its tables.
    worst: TableState,
}

impl Feed {
    fn new(name: &[u8], source: &[u8], progress: Progress, tables: BTreeMap<Tag, Table>) -> Arc<Self> {
        let worst = tables.values().map(|table| table.state).max().unwrap_or(TableState::Covered);
        Arc::new(Self { name: name.into(), source: source.into(), progress, tables, worst })
    }

    /// The feed after a heartbeat. The tables that only `old` has count as dropped.
    fn updated(old: Option<&Self>, heartbeat: &Heartbeat<'_>, progress: Progress, seed: HashSeed) -> Arc<Self> {
        let mut tables = BTreeMap::new();
        for &(name, state) in &heartbeat.tables {
            let new = || Table { name: table_of(name).into(), state };
            let table = tables.entry(Tag::table(seed, name)).or_insert_with(new);
            table.state = table.state.max(state);
        }
        let unlisted = old.iter().flat_map(|old| &old.tables).filter(|(tag, _)| !tables.contains_key(tag));
        let mut dropped: Vec<_> = unlisted.map(|(tag, table)| (*tag, table.clone())).collect();
        for (_, table) in dropped.iter_mut().filter(|(_, table)| !matches!(table.state, TableState::Dropped(_))) {
            table.state = TableState::Dropped(progress.position);
        }
        dropped.sort_by_key(|(_, table)| table.state);
        tables.retain(|_, table| table.state != TableState::Ignored);
        tables.extend(dropped.into_iter().rev().take(FEED_TABLES_MAX));
        Self::new(heartbeat.name, heartbeat.source, progress, tables)
    }

    /// The tables that exist, but whose changes the feed does not see.
    pub fn uncovered(&self) -> impl Iterator<Item = &[u8]> {
        self.tables.values().filter(|table| table.state == TableState::Uncovered).map(|table| &*table.name)
    }

    /// Whether some table lags without bound, since it is not covered yet.
    pub fn has_pending_table(&self) -> bool {
        self.worst >= TableState::Pending && self.tables.values().any(|table| table.state == TableState::Pending)
    }

    fn state(&self, table: Tag) -> Option<TableState> {
        if table == Tag::ALL_TABLES { Some(self.worst) } else { self.tables.get(&table).map(|table| table.state) }
    }

    /// What the feed confirms for an item that was current at `as_of`, in a table of this state.
    fn confirm(&self, state: TableState, as_of: UnixMs) -> Confirmation {
        let as_of = match state {
            TableState::Covered => as_of.max(self.progress.position),
            TableState::Pending => as_of,
            _ => return Confirmation { as_of: 0, until: 1 },
        };
        Confirmation { as_of, until: as_of.saturating_add(self.progress.lag_max_ms).max(1) }
    }

    fn encode(&self, out: &mut Vec<u8>) {
        // Without a source, this is the format of feature level 3.
        let parts = [&self.name[..], &self.source];
        put_bytes(out, &parts[..1 + usize::from(!self.source.is_empty())].join(&b' '));
        put_number(out, self.progress.position);
        put_number(out, self.progress.lag_max_ms);
        if !self.source.is_empty() {
            put_number(out, self.tables.len() as u64);
            for (tag, Table { name, state }) in &self.tables {
                put_number(out, tag.0);
                put_bytes(out, name);
                put_number(out, state.number());
            }
        }
    }

    fn read(reader: &mut ByteReader<'_>) -> Option<Arc<Self>> {
        let mut parts = reader.bytes()?.split(|byte| *byte == b' ');
        let (name, source) = (parts.next()?, parts.next().unwrap_or_default());
        let progress = Progress { position: reader.varint()?, lag_max_ms: reader.varint()? };
        let table = |it: &mut ByteReader<'_>| {
            Some((Tag(it.varint()?), Table { name: it.bytes()?.into(), state: TableState::from_number(it.varint()?) }))
        };
        Some(Self::new(name, source, progress, if source.is_empty() { BTreeMap::new() } else { reader.list(table)? }))
    }
}

/// An item reflects all changes before `as_of`, and is hidden from `until` on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Confirmation {
    pub as_of: UnixMs,
    pub until: UnixMs,
}

/// The feeds of one database, ordered by name and source.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DatabaseFeeds {
    feeds: Vec<Arc<Feed>>,
    /// No item is hidden before this time.
    deadline: UnixMs,
}

impl DatabaseFeeds {
    fn new(mut feeds: Vec<Arc<Feed>>) -> Option<Arc<Self>> {
        feeds.sort_by(|one, other| (&one.name, &one.source).cmp(&(&other.name, &other.source)));
        let deadline = feeds.iter().map(|feed| feed.confirm(feed.worst, 0).until).min()?;
        Some(Arc::new(Self { feeds, deadline }))
    }

    pub(super) fn lists(&self, table: Tag) -> bool {
        self.feeds.iter().any(|feed| feed.state(table).is_some())
    }

    pub(super) fn hides(&self, annotation: Annotation<'_>, now: UnixMs) -> bool {
        now >= self.deadline && now >= self.confirm(annotation).until
    }

    /// The weakest confirmation among the feeds of an item's tables.
    pub(super) fn confirm(&self, annotation: Annotation<'_>) -> Confirmation {
        let (mut all, as_of) = (Confirmation { as_of: UnixMs::MAX, until: UnixMs::MAX }, annotation.as_of());
        for table in annotation.tags().filter(|tag| tag.is_table()) {
            let has_it = |feed: &Arc<Feed>| feed.tables.get(&table).is_some_and(|it| it.state <= TableState::Uncovered);
            let exists = self.feeds.iter().any(has_it);
            for feed in &self.feeds {
                let state = match feed.state(table) {
                    // It is a table of another source.
                    None | Some(TableState::Dropped(_)) if exists && !feed.source.is_empty() => continue,
                    // Any source may have published it since its last heartbeat.
                    state => state.unwrap_or(TableState::Covered),
                };
                let one = feed.confirm(state, as_of.unwrap_or(0));
                all = Confirmation { as_of: all.as_of.min(one.as_of), until: all.until.min(one.until) };
            }
        }
        all
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Feeds(BTreeMap<DatabaseNo, Arc<DatabaseFeeds>>);

impl Feeds {
    pub fn of(&self, database: DatabaseNo) -> Option<&Arc<DatabaseFeeds>> {
        self.0.get(&database)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (DatabaseNo, &Arc<Feed>)> {
        self.0.iter().flat_map(|(database, own)| own.feeds.iter().map(|feed| (*database, feed)))
    }

    /// The feeds after a heartbeat. One with a source replaces the feed of its name that has none.
    pub(super) fn updated(&self, database: DatabaseNo, heartbeat: &Heartbeat<'_>, seed: HashSeed) -> Self {
        let Heartbeat { name, source, progress, .. } = *heartbeat;
        let removes_all = progress.is_none() && source.is_empty();
        let is_replaced =
            |feed: &Arc<Feed>| feed.name == name && (removes_all || feed.source.is_empty() || feed.source == source);
        let before = self.of(database).into_iter().flat_map(|own| &own.feeds).cloned();
        let (replaced, mut feeds): (Vec<_>, Vec<_>) = before.partition(is_replaced);
        feeds.extend(progress.map(|new| Feed::updated(replaced.last().map(|old| &**old), heartbeat, new, seed)));
        let mut all = self.0.clone();
        all.remove(&database);
        all.extend(DatabaseFeeds::new(feeds).map(|own| (database, own)));
        Self(all)
    }

    /// The feeds after time has gone back from `now`. One whose position lies in the future keeps its lag.
    pub(super) fn stepped_back(&self, now: UnixMs, earlier: UnixMs) -> Self {
        let moved = |feed: &Arc<Feed>| match feed.progress {
            Progress { position, lag_max_ms } if position > earlier => {
                let position = earlier.saturating_sub(now.saturating_sub(position));
                Arc::new(Feed { progress: Progress { position, lag_max_ms }, ..Feed::clone(feed) })
            }
            _ => Arc::clone(feed),
        };
        let of_database = |own: &DatabaseFeeds| DatabaseFeeds::new(own.feeds.iter().map(moved).collect());
        Self(self.0.iter().filter_map(|(database, own)| Some((*database, of_database(own)?))).collect())
    }

    pub(super) fn count(&self, database: DatabaseNo) -> usize {
        self.of(database).map_or(0, |own| own.feeds.len())
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_number(out, self.all().count() as u64);
        for (database, feed) in self.all() {
            put_number(out, database.0.into());
            feed.encode(out);
        }
    }

    pub(super) fn read(reader: &mut ByteReader<'_>) -> Option<Self> {
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for _ in 0..reader.length()? {
            all.entry(super::leases::read_database(reader)?).or_default().push(Feed::read(reader)?);
        }
        Some(Self(
            all.into_iter().filter_map(|(database, feeds)| Some((database, DatabaseFeeds::new(feeds)?))).collect(),
        ))
    }
}
