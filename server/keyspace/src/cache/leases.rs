//! The leases of a region, and the invalidations that void their tokens. Only log entries change them.
//!
//! A token is valid while the record that it names exists. Any write to the key removes that record. The tags of a
//! value are known only when it is stored, so the last invalidation of each tag is kept while there are leases.

use super::shared::SharedValues;
use super::{Annotation, Invalidation, Tag, Target, Ticket};
use larder_base::byte_reader::ByteReader;
use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;
use larder_base::planted::{Bug, planted};
use larder_base::varint::{put_bytes, put_number};
use std::collections::BTreeMap;
use std::fmt;

/// How long after the end of its lease a token stays valid, so that a slow computation is not in vain.
const GRACE_MS: u64 = 60_000;
/// How long an invalidation stays open if its second phase does not arrive.
pub const OPEN_MS_MAX: u64 = 5000;
const LEASE_BYTES_MAX: usize = 8 << 20;
const TAGS_MAX: usize = if cfg!(test) { 8 } else { 32 * 1024 };
/// The estimated memory of a lease without its key, and of a tag.
const LEASE_BYTES: usize = 112;
const TAG_BYTES: usize = 40;
/// Stands for all tags. No hash is that large.
const ALL_TAGS: Tag = Tag(u64::MAX);

/// The right to store one computed value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Token {
    /// The random id of the key's record.
    record: u64,
    /// The region's sequence when it was granted.
    sequence: u64,
    granted: UnixMs,
}

impl Token {
    pub fn parse(text: &[u8]) -> Option<Self> {
        let mut numbers = std::str::from_utf8(text).ok()?.split('-').map(|it| u64::from_str_radix(it, 16).ok());
        let token = Self { record: numbers.next()??, sequence: numbers.next()??, granted: numbers.next()?? };
        numbers.next().is_none().then_some(token)
    }

    /// What all tokens for a key have in common, until a write voids them.
    pub fn record(self) -> u64 {
        self.record
    }

    pub fn granted(self) -> UnixMs {
        self.granted
    }

    /// The ticket of the readers who begin to wait during its lease.
    pub(super) fn ticket(self) -> Option<Ticket> {
        Ticket::new(self.sequence)
    }
}

impl fmt::Display for Token {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:016x}-{:x}-{:x}", self.record, self.sequence, self.granted)
    }
}

/// A region has no memory for another lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeasesFull;

/// A key's database and hash. Keys with the same hash share a lease, which can only void a token too early.
pub(super) type Name = (DatabaseNo, u64);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Lease {
    key: Box<[u8]>,
    /// The token of the last holder.
    token: Token,
    until: UnixMs,
}

/// An invalidation between its two phases.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Open {
    database: DatabaseNo,
    until: UnixMs,
    invalidation: Invalidation,
}

#[derive(Debug, Default)]
pub(crate) struct Leases {
    records: BTreeMap<Name, Lease>,
    /// Counts the invalidations of tags that found a lease, and the calls of [`Leases::advance`].
    sequence: u64,
    tags: BTreeMap<(DatabaseNo, Tag), u64>,
    /// The invalidations up to this one are no longer in `tags`.
    forgotten: u64,
    open: BTreeMap<u64, Open>,
    record_bytes: usize,
    /// No record lapses before this time.
    lapse_hint: UnixMs,
    /// The former records, under a savepoint.
    undo: Option<Vec<(Name, Option<Lease>)>>,
    pub(super) shared: SharedValues,
}

impl Leases {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(super) fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    pub(super) fn open_ids(&self) -> Vec<u64> {
        self.open.keys().copied().collect()
    }

    pub(super) fn open_invalidation(&self, id: u64) -> Option<&Invalidation> {
        self.open.get(&id).map(|open| &open.invalidation)
    }

    /// Whether nothing has ever been recorded.
    pub(super) fn is_unused(&self) -> bool {
        self.is_empty() && self.sequence == 0 && self.open.is_empty()
    }

    #[inline]
    pub fn bytes(&self) -> usize {
        self.record_bytes + self.tags.len() * TAG_BYTES + self.shared.bytes()
    }

    /// Orders the last token of a key after all earlier ones, and returns it. No rollback undoes this.
    pub(super) fn advance(&mut self, name: Name) -> Option<Token> {
        let token = &mut self.records.get_mut(&name)?.token;
        self.sequence = Ticket::new(self.sequence).unwrap_or(Ticket::first(token.record)).position() + 1;
        token.sequence = self.sequence;
        Some(*token)
    }

    /// Whether a ticket is from this region's past.
    pub(super) fn has_issued(&self, ticket: Ticket) -> bool {
        ticket.is_at_most(self.sequence)
    }

    /// Voids all tokens and tickets, since the sequence may have gone back. Returns whether there may be any.
    pub(super) fn reset(&mut self) -> bool {
        let (had_tokens, had_epoch) = (!self.void_where(|_, _| true).is_empty(), Ticket::new(self.sequence).is_some());
        if had_epoch {
            *self = Self { open: std::mem::take(&mut self.open), ..Self::default() };
        }
        had_tokens || had_epoch
    }

    fn put(&mut self, name: Name, lease: Option<Lease>) -> bool {
        let bytes = |lease: &Option<Lease>| lease.as_ref().map_or(0, |lease| LEASE_BYTES + lease.key.len());
        self.record_bytes += bytes(&lease);
        let old = match lease {
            Some(lease) => {
                self.lapse_hint = self.lapse_hint.min(lease.until);
                self.records.insert(name, lease)
            }
            None => self.records.remove(&name),
        };
        self.record_bytes -= bytes(&old);
        let existed = old.is_some();
        self.undo.iter_mut().for_each(|undo| undo.push((name, old.clone())));
        existed
    }

    /// Voids the tokens of a key. Returns whether it had any.
    #[inline(never)]
    pub fn void(&mut self, name: Name) -> bool {
        self.records.contains_key(&name) && self.put(name, None)
    }

    /// Voids the tokens of the keys for which `is_void` is true, and returns those keys.
    pub fn void_where(&mut self, is_void: impl Fn(DatabaseNo, &[u8]) -> bool) -> Vec<Box<[u8]>> {
        let void = self.records.iter().filter(|((database, _), lease)| is_void(*database, &lease.key));
        let void: Vec<_> = void.map(|(name, lease)| (*name, lease.key.clone())).collect();
        void.into_iter().filter(|(name, _)| self.void(*name)).map(|(_, key)| key).collect()
    }

    /// The end of a key's lease, if one is held at `now`.
    pub(super) fn held_until(&self, name: Name, now: UnixMs) -> Option<UnixMs> {
        self.records.get(&name).map(|lease| lease.until).filter(|until| now < *until)
    }

    /// Grants the lease of a key, which must not be held. The tokens of earlier holders stay valid.
    pub(super) fn grant(
        &mut self,
        name: Name,
        key: &[u8],
        now: UnixMs,
        until: UnixMs,
        random: u64,
    ) -> Result<Token, LeasesFull> {
        let record = match self.records.get(&name) {
            Some(lease) => lease.token.record,
            None if self.record_bytes + LEASE_BYTES + key.len() > LEASE_BYTES_MAX => return Err(LeasesFull),
            None => random,
        };
        let token = Token { record, sequence: self.sequence, granted: now };
        self.put(name, Some(Lease { key: key.into(), token, until }));
        Ok(token)
    }

    pub(super) fn last_token(&self, name: Name) -> Option<Token> {
        self.records.get(&name).map(|lease| lease.token)
    }

    pub(super) fn is_holder(&self, name: Name, token: Token) -> bool {
        // A distributed transaction replies with the token of its dry run, after which the sequence may advance.
        let is_same =
            |own: Token| own == token || own.ticket().is_some() && own == Token { sequence: own.sequence, ..token };
        self.last_token(name).is_some_and(is_same)
    }

    /// Whether a token may store a value with this annotation.
    pub(super) fn is_valid(&self, name: Name, key: &[u8], token: Token, annotation: Annotation<'_>) -> bool {
        let is_later = |tag: Tag| self.tags.get(&(name.0, tag)).is_some_and(|last| *last > token.sequence);
        let has_old_tag = annotation.has_tags()
            && (token.sequence < self.forgotten || is_later(ALL_TAGS) || annotation.tags().any(is_later));
        self.records.get(&name).is_some_and(|lease| lease.token.record == token.record)
            && (!has_old_tag || planted(Bug::TokenIgnoresTags))
            && self.covering(name.0, key, annotation, token.granted).next().is_none()
    }

    /// The invalidations of an item that were still open at `time`.
    pub(super) fn covering<'a>(
        &'a self,
        database: DatabaseNo,
        key: &'a [u8],
        annotation: Annotation<'a>,
        time: UnixMs,
    ) -> impl Iterator<Item = &'a Invalidation> {
        let open = self.open.values().filter(move |open| open.database == database && time < open.until);
        open.map(|open| &open.invalidation).filter(move |it| it.target.covers(key, annotation))
    }

    /// Voids the tokens so far for what an invalidation covers. Returns the keys that have lost their leases.
    pub(super) fn invalidate(&mut self, database: DatabaseNo, target: &Target) -> Vec<Box<[u8]>> {
        let tags = match target {
            _ if self.is_empty() => {
                self.tags.clear();
                return Vec::new();
            }
            Target::Tags(tags) => tags.iter().copied().collect(),
            Target::Tagged => vec![ALL_TAGS],
            _ => return self.void_where(|own, key| own == database && target.covers(key, Annotation::default())),
        };
        self.sequence += 1;
        self.tags.extend(tags.into_iter().map(|tag| ((database, tag), self.sequence)));
        if self.tags.len() > TAGS_MAX {
            let mut numbers: Vec<u64> = self.tags.values().copied().collect();
            let older = numbers.len() - TAGS_MAX / 2;
            self.forgotten = *numbers.select_nth_unstable(older).1;
            self.tags.retain(|_, last| *last > self.forgotten);
        }
        Vec::new()
    }

    /// Refuses all tokens for what an invalidation covers, until [`Leases::close`].
    pub(super) fn open(&mut self, id: u64, database: DatabaseNo, invalidation: &Invalidation, now: UnixMs) {
        let abandoned: Vec<u64> = self.open.iter().filter(|(_, open)| open.until <= now).map(|(id, _)| *id).collect();
        abandoned.into_iter().for_each(|id| _ = self.close(id, now));
        self.open.insert(id, Open { database, until: now + OPEN_MS_MAX, invalidation: invalidation.clone() });
    }

    /// Voids the tokens that were granted while an invalidation was open. Returns the keys that have lost their leases,
    /// unless it has not been open all the time.
    pub(super) fn close(&mut self, id: u64, now: UnixMs) -> Option<Vec<Box<[u8]>>> {
        let open = self.open.remove(&id)?;
        let invalidated = self.invalidate(open.database, &open.invalidation.target);
        (now < open.until).then_some(invalidated)
    }

    /// Voids all tokens, since time goes back from `now`. An open invalidation keeps the time that it has left.
    pub(super) fn step_back(&mut self, now: UnixMs, earlier: UnixMs) {
        self.void_where(|_, _| true);
        self.open.retain(|_, open| now < open.until);
        self.open.values_mut().for_each(|open| open.until = open.until - now + earlier);
        self.shared.expire(UnixMs::MAX);
    }

    /// Up to `limit` keys whose tokens have lapsed at `now`.
    pub(super) fn lapsed(&mut self, now: UnixMs, limit: usize) -> Vec<(DatabaseNo, Vec<u8>)> {
        let ended = now.saturating_sub(GRACE_MS);
        if self.is_empty() || ended < self.lapse_hint {
            return Vec::new();
        }
        self.lapse_hint = self.records.values().map(|lease| lease.until).min().unwrap_or_default();
        let lapsed = self.records.iter().filter(|(_, lease)| lease.until <= ended).take(limit);
        lapsed.map(|((database, _), lease)| (*database, lease.key.to_vec())).collect()
    }

    pub fn remove_if_lapsed(&mut self, name: Name, now: UnixMs) {
        if self.records.get(&name).is_some_and(|lease| lease.until.saturating_add(GRACE_MS) <= now) {
            self.void(name);
        }
    }

    pub fn savepoint(&mut self) {
        self.undo = Some(Vec::new());
    }

    pub fn release(&mut self) {
        self.undo = None;
    }

    pub fn rollback(&mut self) {
        self.undo.take().into_iter().flatten().rev().for_each(|(name, old)| _ = self.put(name, old));
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let put = |out: &mut Vec<u8>, numbers: &[u64]| numbers.iter().for_each(|number| put_number(out, *number));
        put(out, &[self.sequence, self.forgotten, self.tags.len() as u64]);
        self.tags.iter().for_each(|((database, tag), last)| put(out, &[database.0.into(), tag.0, *last]));
        put_number(out, self.open.len() as u64);
        for (id, open) in &self.open {
            put(out, &[*id, open.database.0.into(), open.until]);
            open.invalidation.encode(out);
        }
        put_number(out, self.records.len() as u64);
        for ((database, hash), Lease { key, token, until }) in &self.records {
            put(out, &[database.0.into(), *hash, token.record, token.sequence, token.granted, *until]);
            put_bytes(out, key);
        }
    }

    pub(super) fn read(reader: &mut ByteReader<'_>) -> Option<Self> {
        let mut all = Self { sequence: reader.varint()?, forgotten: reader.varint()?, ..Self::default() };
        all.tags = reader.list(|it| Some(((read_database(it)?, Tag(it.varint()?)), it.varint()?)))?;
        all.open = reader.list(|it| {
            let id = it.varint()?;
            Some((
                id,
                Open { database: read_database(it)?, until: it.varint()?, invalidation: Invalidation::read(it)? },
            ))
        })?;
        for _ in 0..reader.length()? {
            let name = (read_database(reader)?, reader.varint()?);
            let token = Token { record: reader.varint()?, sequence: reader.varint()?, granted: reader.varint()? };
            let until = reader.varint()?;
            all.put(name, Some(Lease { key: reader.bytes()?.into(), token, until }));
        }
        Some(all)
    }
}

pub(super) fn read_database(reader: &mut ByteReader<'_>) -> Option<DatabaseNo> {
    reader.varint()?.try_into().ok().map(DatabaseNo)
}
