//! The methods of a keyspace for the CACHE commands. They work on the selected database.

use super::{
    Annotation, AnnotationBuf, ClientData, FEEDS_MAX, Feed, Feeds, Heartbeat, Invalidation, Leases, LeasesFull,
    Lineage, Target, Ticket, Token,
};
use crate::changes::{self, ChangeKind};
use crate::storage::table::Found;
use crate::store::Region;
use crate::{Annotated, Deadline, Keyspace};
use larder_base::byte_reader::ByteReader;
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::DatabaseNo;
use larder_base::varint::put_number;
use std::collections::BTreeSet;
use std::sync::Arc;

/// What CACHE.GET finds at a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// An item that all commands see, with its deadline.
    Fresh(Option<UnixMs>),
    /// A string in its stale period. A lookup at time 0 finds it.
    Stale,
    Absent,
}

/// The work that [`Keyspace::sweep`] has done.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sweep {
    pub visited: usize,
    pub found: usize,
}

/// Values and their annotations.
impl Keyspace {
    pub fn freshness(&self, key: &[u8], now: UnixMs) -> Freshness {
        let items = &self.of(key).items;
        match items.find(self.hash(key), key) {
            Some(Found { at, .. }) if !items.heap.is_expired(at, now) => {
                Freshness::Fresh(items.heap.deadline(at).map(crate::held::seen))
            }
            Some(Found { at, .. }) if items.heap.parts(at).1.is_collection() || items.heap.is_unconfirmed(at, now) => {
                Freshness::Absent
            }
            Some(Found { at, .. }) if now < items.heap.metadata(at).end() => Freshness::Stale,
            _ => Freshness::Absent,
        }
    }

    /// Encodes the annotation for a new value, whose computation `began` at a known time or not.
    pub fn annotate(&self, key: &[u8], lineage: Lineage, began: Option<UnixMs>, stale_ms: u64) -> AnnotationBuf {
        lineage.encode(self.of(key).items.heap.feeds.as_deref(), began, stale_ms)
    }

    /// The text for [`Lineage::add_input`], if the item at `key` has tags.
    pub fn lineage(&self, key: &[u8]) -> Option<Vec<u8>> {
        let items = &self.of(key).items;
        let annotation = items.heap.annotation(items.find(self.hash(key), key)?.at);
        let as_of = || items.heap.feeds.as_ref().map(|feeds| feeds.confirm(annotation).as_of);
        annotation.has_tags().then(|| Lineage::text(annotation, as_of()))
    }

    /// The encoded annotation of the item at `key`; empty if there is none.
    pub fn annotation(&self, key: &[u8]) -> AnnotationBuf {
        let items = &self.of(key).items;
        let found = (items.heap.annotated > 0).then(|| items.find(self.hash(key), key)).flatten();
        found.map(|Found { at, .. }| items.heap.annotation(at).0.into()).unwrap_or_default()
    }

    /// The client data of the item at `key`, which has this hash.
    #[inline]
    pub fn client_data(&self, hash: u64, key: &[u8]) -> ClientData {
        let items = &self.of(key).items;
        let found = (items.heap.annotated > 0).then(|| items.find(hash, key)).flatten();
        found.map(|Found { at, .. }| items.heap.annotation(at).client()).unwrap_or_default()
    }

    /// [`Keyspace::client_data`], and whether [`Keyspace::mark_fetched`] was called since the value was written.
    /// Replicas disagree on that, so no write may depend on it.
    #[inline]
    pub fn client_data_and_fetched(&self, hash: u64, key: &[u8]) -> (ClientData, bool) {
        let found = self.of_hashed(hash, key).items.find_chunk(hash, key);
        found
            .map(|(_, (_, chunk, parts))| (Annotation(parts.annotation(chunk)).client(), parts.is_fetched()))
            .unwrap_or_default()
    }

    /// Records that a memcached client has read the value at `key`. Snapshots and digests do not include this.
    pub fn mark_fetched(&mut self, hash: u64, key: &[u8]) {
        let items = &mut self.of_mut(key).items;
        if let Some(Found { at, .. }) = items.find(hash, key) {
            items.heap.set_fetched(at, true);
        }
    }

    /// When the item at `key` stops being even stale.
    pub fn stale_end(&self, key: &[u8]) -> Option<UnixMs> {
        let items = &self.of(key).items;
        items.find(self.hash(key), key).map(|Found { at, .. }| items.heap.metadata(at).end())
    }

    /// [`Keyspace::set_string`] with the result of [`Keyspace::annotate`] or [`Keyspace::annotation`].
    pub fn set_annotated(
        &mut self,
        key: &[u8],
        value: &[u8],
        annotation: &[u8],
        deadline: Deadline,
        touch: Option<Tick>,
    ) {
        self.store_string(
            self.hash(key),
            key,
            Annotated { value, annotation: Some(Annotation(annotation)) },
            deadline,
            touch,
        );
    }
}

/// Leases.
impl Keyspace {
    /// The end of a key's lease, if one is held at `now`. One without a ticket does not count while a feed hides the
    /// key: its value could not be shared, so the other clients would compute one after the other.
    pub fn leased_until(&self, key: &[u8], now: UnixMs) -> Option<UnixMs> {
        let Region { leases, items, .. } = self.of(key);
        let hash = (!leases.is_empty()).then(|| self.hash(key))?;
        let is_hidden = || items.find(hash, key).is_some_and(|Found { at, .. }| items.heap.is_unconfirmed(at, now));
        let name = (self.database(), hash);
        leases
            .held_until(name, now)
            .filter(|_| leases.last_token(name).and_then(Token::ticket).is_some() || !is_hidden())
    }

    /// The token of a key's last lease, unless it is void.
    pub fn last_token(&self, key: &[u8]) -> Option<Token> {
        let leases = &self.of(key).leases;
        (!leases.is_empty()).then(|| leases.last_token((self.database(), self.hash(key)))).flatten()
    }

    /// Grants the lease of a key for `ms`. It must not be held.
    ///
    /// # Errors
    /// If too many tokens are outstanding.
    pub fn grant_lease(&mut self, key: &[u8], now: UnixMs, ms: u64, seed: u64) -> Result<Token, LeasesFull> {
        let name = (self.database(), self.hash(key));
        let random = larder_base::random::mix(seed ^ name.1 ^ now.rotate_left(32));
        self.of_mut(key).leases.grant(name, key, now, now.saturating_add(ms), random)
    }

    /// Ends a lease if `token` is that of its last holder, and returns whether it is.
    pub fn release_lease(&mut self, key: &[u8], token: Token) -> bool {
        let (name, region) = ((self.database(), self.hash(key)), self.of_mut(key));
        let is_holder = region.leases.is_holder(name, token) && region.leases.void(name);
        if is_holder {
            region.watches.touch_awaited(key);
        }
        is_holder
    }

    /// Whether a token may store a value with this annotation now. If not, its lease is released.
    pub fn redeem(&mut self, key: &[u8], token: Token, annotation: &[u8], now: UnixMs) -> bool {
        let (name, region) = ((self.database(), self.hash(key)), self.of_mut(key));
        if !region.leases.is_valid(name, key, token, Annotation(annotation)) {
            self.release_lease(key, token);
            return false;
        }
        let times = region.compute_ms.get_or_insert_with(|| Box::new([0; _]));
        times[usize::from(name.1 as u8)] = now.saturating_sub(token.granted()).try_into().unwrap_or(u16::MAX);
        true
    }

    /// How long the last computation of this key, or of one in its bucket, has taken. Replicas may disagree.
    pub fn compute_ms(&self, key: &[u8]) -> u64 {
        self.of(key).compute_ms.as_ref().map_or(0, |times| times[usize::from(self.hash(key) as u8)].into())
    }

    /// Up to `limit` keys of all databases whose tokens [`Keyspace::remove_expired`] voids at `now`.
    pub(crate) fn lapsed_leases(&mut self, now: UnixMs, limit: usize) -> Vec<(DatabaseNo, Vec<u8>)> {
        let regions = std::iter::once(&mut self.own).chain(&mut self.others);
        regions.flat_map(|region| region.leases.lapsed(now, limit)).take(limit).collect()
    }

    /// Voids the tokens of keys that have left the partition, which does not see their changes any more.
    pub(crate) fn void_leases_of(&mut self, has_left: impl Fn(&[u8]) -> bool) {
        self.own.leases.void_where(|_, key| has_left(key));
    }

    /// Ends the leases of the keys that a flush covers.
    pub fn void_leases_where(&mut self, is_flushed: impl Fn(DatabaseNo, &[u8]) -> bool) {
        self.all_mut().for_each(|region| drop(region.leases.void_where(&is_flushed)));
    }
}

/// Values for the readers who wait.
impl Keyspace {
    /// Replaces the token that was just granted by one whose value serves all who wait already. Not for transactions,
    /// which may be rolled back.
    pub fn advance_token(&mut self, key: &[u8]) -> Option<Token> {
        let name = (self.database(), self.hash(key));
        self.of_mut(key).leases.advance(name)
    }

    /// The ticket of a reader who finds the lease of a key held: the one that it has, if that is valid here.
    pub fn ticket(&self, key: &[u8], since: Option<Ticket>) -> Option<Ticket> {
        since.filter(|since| self.of(key).leases.has_issued(*since)).or_else(|| self.last_token(key)?.ticket())
    }

    /// Offers a value to the readers who began to wait before its token was granted. Follows each CACHE.SET with a
    /// token, since even a stored value may be invalidated before they have read it.
    pub fn share(&mut self, key: &[u8], token: Token, value: &[u8], now: UnixMs) {
        let (name, region) = ((self.database(), self.hash(key)), self.of(key));
        let is_contended = region.watches.is_awaited(key) || region.leases.shared.contains(name);
        if !is_contended && matches!(self.freshness(key, now), Freshness::Fresh(_)) {
            return;
        }
        let region = self.of_mut(key);
        if let Some(ticket) = token.ticket().filter(|it| region.undo.is_none() && region.leases.has_issued(*it)) {
            region.leases.shared.insert(name, key, ticket, value, now);
            region.watches.touch_awaited(key);
        }
    }

    /// The shared value for a reader with this ticket. Replicas may disagree, so no write may depend on it.
    pub fn shared_value(&self, key: &[u8], since: Ticket) -> Option<&[u8]> {
        self.of(key).leases.shared.get((self.database(), self.hash(key)), key, since)
    }

    pub fn expire_shared_values(&mut self, now: UnixMs) {
        if self.all().any(|region| region.leases.shared.bytes() > 0) {
            self.all_mut().for_each(|region| region.leases.shared.expire(now));
        }
    }
}

/// Invalidations.
impl Keyspace {
    /// Hides what an invalidation covers, and voids the tokens for it. With an `id`, later tokens are void, too, until
    /// [`Keyspace::close_invalidation`].
    pub fn invalidate(&mut self, invalidation: &Invalidation, id: Option<u64>, now: UnixMs) {
        let (database, target) = (self.database(), &invalidation.target);
        match target {
            Target::Keys(keys) => keys
                .iter()
                .for_each(|key| self.of_mut(key).invalidate_key(key, invalidation.keeps_stale.then_some(now))),
            Target::Tags(_) if self.all().all(|region| region.items.heap.annotated == 0) => {}
            // Only the sweep finds the keys, and client-side caches must not wait for it.
            Target::Tags(_) | Target::Tagged | Target::Prefix(_) | Target::Strings(_) => {
                changes::note(database, b"", ChangeKind::Cleared)
            }
        }
        for region in self.all_mut() {
            if !matches!(target, Target::Keys(_)) {
                region.invalidate(invalidation, now);
                region.leases.invalidate(database, target).iter().for_each(|key| region.watches.touch_awaited(key));
            }
            id.into_iter().for_each(|id| region.leases.open(id, database, invalidation, now));
        }
    }

    /// Ends an invalidation. Returns whether it has refused the tokens for all that it covers, all the time.
    pub fn close_invalidation(&mut self, id: u64, now: UnixMs) -> bool {
        let has_its_keys = !self.has_lost_key_of(id);
        let close = |region: &mut Region| {
            let voided = region.leases.close(id, now);
            voided.iter().flatten().for_each(|key| region.watches.touch_awaited(key));
            voided.is_some()
        };
        self.all_mut().map(close).fold(has_its_keys, |all, one| all & one)
    }

    /// Whether a key that an open invalidation names has migrated to a partition that accepts its tokens.
    fn has_lost_key_of(&self, id: u64) -> bool {
        self.own.leases.open_invalidation(id).is_some_and(|open| !open.keys_to_own().all(|key| self.owns(key)))
    }

    /// Ends the open invalidations that have lost a key, so that their second phase fails even if the key returns.
    pub fn abandon_invalidations_of_migrated_keys(&mut self, now: UnixMs) {
        for id in self.own.leases.open_ids() {
            if self.has_lost_key_of(id) {
                self.close_invalidation(id, now);
            }
        }
    }

    pub fn has_open_invalidations(&self) -> bool {
        self.all().any(|region| region.leases.has_open())
    }

    /// Applies the open invalidations to an item from another partition, which they may not have reached yet.
    pub fn invalidate_arrival(&mut self, key: &[u8], now: UnixMs) {
        let (annotation, database) = (self.annotation(key), self.database());
        let Region { leases, items, .. } = self.of(key);
        let found = items.find(self.hash(key), key);
        let covering = leases.covering(database, key, Annotation(&annotation), now);
        let covering = covering.filter(|it| found.is_none_or(|found| items.heap.is_covered(found.at, &it.target)));
        if let Some(keeps_stale) = covering.map(|invalidation| invalidation.keeps_stale).min() {
            self.of_mut(key).invalidate_key(key, keeps_stale.then_some(now));
        }
    }

    /// Drops the tagged items and the leases of all databases, since invalidations may have been lost. Returns whether
    /// there were any.
    pub fn drop_tagged(&mut self) -> bool {
        let (invalidation, mut found) = (Invalidation::new(Target::Tagged, false), false);
        for region in self.all_mut() {
            found |= region.leases.reset();
            region.each_database(|region| {
                found |= region.items.heap.annotated > 0;
                region.invalidate(&invalidation, 0);
            });
        }
        found
    }

    pub fn has_pending_invalidations(&self) -> bool {
        self.all().flat_map(Region::active_items).any(|(_, items)| items.heap.pending.is_some())
    }

    /// Writes pending invalidations into about `count` items of each database that has any, shared among the regions.
    /// Those then expire as usual.
    pub fn sweep(&mut self, count: usize) -> Sweep {
        let (mut all, count) = (Sweep::default(), count.div_ceil(self.regions().into()));
        for region in self.all_mut() {
            region.each_active_database(|region| {
                let Sweep { visited, found } = region.sweep(count);
                all = Sweep { visited: all.visited + visited, found: all.found + found };
            });
        }
        all
    }
}

/// Feeds.
impl Keyspace {
    /// Records a feed's progress, or removes it. Returns false if the database has too many.
    pub fn set_feed(&mut self, heartbeat: &Heartbeat<'_>) -> bool {
        let (database, seed, old) = (self.database(), self.seed(), self.own.feeds.clone());
        let new = old.updated(database, heartbeat, seed);
        if new.count(database) > FEEDS_MAX.max(old.count(database)) {
            return false;
        }
        for region in self.all_mut() {
            region.feeds =
                if region.feeds == old { new.clone() } else { region.feeds.updated(database, heartbeat, seed) };
            region.attach_feeds();
        }
        true
    }

    /// The feeds of all databases.
    pub fn feeds(&self) -> impl Iterator<Item = (DatabaseNo, &Arc<Feed>)> {
        self.own.feeds.all()
    }

    /// The feeds, for a new partition.
    pub fn export_feeds(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.own.feeds.encode(&mut out);
        out
    }

    /// Replaces the feeds by exported ones. `None` if they are malformed.
    pub fn import_feeds(&mut self, exported: &[u8]) -> Option<()> {
        let (feeds, region) = (Feeds::read(&mut ByteReader::new(exported))?, self.region_mut(0));
        region.feeds = feeds;
        region.attach_feeds();
        Some(())
    }
}

/// The part of [`clock_step::step_back`](crate::clock_step::step_back) for leases and feeds. Tagged items under a feed
/// are dropped: each records when it was computed, and would count as confirmed until that time comes again.
pub(crate) fn step_back(keyspace: &mut Keyspace, now: UnixMs, earlier: UnixMs) {
    let fed: BTreeSet<DatabaseNo> = keyspace.feeds().map(|(database, _)| database).collect();
    for database in fed {
        keyspace.select(database);
        keyspace.invalidate(&Invalidation::new(Target::Tagged, false), None, now);
    }
    for region in keyspace.all_mut() {
        region.each_database(Region::void_leases);
        region.leases.step_back(now, earlier);
        region.feeds = region.feeds.stepped_back(now, earlier);
        region.attach_feeds();
    }
}

/// Snapshots.
impl Keyspace {
    /// The leases and feeds of all regions as bytes; none if there are none.
    pub(crate) fn encode_cache_state(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for (place, region) in self.all().enumerate() {
            if !region.leases.is_unused() || !region.feeds.is_empty() {
                put_number(&mut out, place as u64);
                region.leases.encode(&mut out);
                region.feeds.encode(&mut out);
            }
        }
        out
    }

    pub(crate) fn load_cache_state(&mut self, bytes: &[u8]) -> Option<()> {
        let reader = &mut ByteReader::new(bytes);
        while !reader.is_empty() {
            let place = usize::try_from(reader.varint()?).ok()?;
            let (leases, feeds) = (Leases::read(reader)?, Feeds::read(reader)?);
            let region = self.all_mut().nth(place)?;
            (*region.leases, region.feeds) = (leases, feeds);
            region.attach_feeds();
        }
        Some(())
    }
}
