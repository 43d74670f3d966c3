//! The execution context of a data handler.

use super::effects::Effects;
use super::encoded_batch::Confinement;
use super::events::{KeyEvent, PendingMessage};
use super::key_costs::HotKeys;
use super::key_samples::Sample;
use super::keyspace_ref::KeyspaceRef;
use crate::CommandError;
use crate::scripts::Scripts;
use larder_base::clock::{Tick, UnixMs};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{ClientId, DatabaseNo, UserNo};
use larder_base::limits::DATABASES_DEFAULT;
use larder_keyspace::cache::Annotation;
use larder_keyspace::changes::{self, ChangeKind};
use larder_keyspace::collections::bloom::{BloomMut, BloomRef};
use larder_keyspace::collections::hash::{HashMut, HashRef};
use larder_keyspace::collections::json::{JsonMut, JsonRef};
use larder_keyspace::collections::list::{ListMut, ListRef};
use larder_keyspace::collections::set::{SetMut, SetRef};
use larder_keyspace::collections::sorted_set::{SortedSetMut, SortedSetRef};
use larder_keyspace::collections::stream::{StreamMut, StreamRef};
use larder_keyspace::collections::{CollectionKind, Edit};
use larder_keyspace::{Annotated, Deadline, DetachedCollection, HashedKey, ItemRef, Keyspace, StoredItem, ValueRef};
use larder_protocol::{Args, ReplyBuffer};

/// One partition at one instant.
pub struct Context<'a> {
    /// The partition's items.
    pub keyspace: KeyspaceRef<'a>,
    /// The time of the command. For a write it is the log entry's clock, the same on every replica; for a read it is
    /// max(wall clock, clock of the last entry). Items that have expired at `now` are absent.
    pub now: UnixMs,
    /// Access time to set on the items that are used; `None` leaves recency alone (CLIENT NO-TOUCH).
    pub touch: Option<Tick>,
    /// Number of databases on the node that received the command.
    pub databases: u16,
    /// The feature level that every replica running the command supports.
    pub level: FeatureLevel,
    /// Seed for random choices, the same on every replica.
    pub seed: u64,
    /// Hash of the command's key, if the command has only one and the client executor has hashed it already.
    pub key_hash: Option<u64>,
    /// The scripts of this node. There are none for log entries, which contain what scripts have changed.
    pub scripts: Option<&'a Scripts>,
    /// Collects the writes that must be replicated, if the command is executed speculatively.
    pub effects: Option<&'a mut Effects>,
    /// Collects keyspace notifications, if any client may need them.
    pub events: Option<&'a mut Vec<KeyEvent>>,
    /// Where published messages wait for the commit. Only the replica that answers the command records them.
    pub messages: Option<&'a mut Vec<PendingMessage>>,
    /// Accounts the command's cost to its keys, while HOTKEYS is active.
    pub hot_keys: Option<&'a HotKeys>,
    /// Set if the command was sampled for key statistics.
    pub sample: Option<Sample<'a>>,
    /// Set for a script in a distributed transaction.
    pub interceptor: Option<&'a dyn super::run::Interceptor>,
    /// The client that sent the command, if it is known.
    pub client: ClientId,
    /// The user whose permissions apply to scripts and searches. The default number means unrestricted.
    pub user: UserNo,
    /// What happens if a script leaves its slot.
    pub confinement: Confinement,
    /// Whether a slow command may be aborted and restarted on an offload thread.
    pub may_restart_offloaded: bool,
    /// Whether memory is full, so that a script must not call commands that need more.
    pub is_full: bool,
    /// Whether a client's read goes by the true times of [held](larder_keyspace::held) TTLs.
    pub held_ttls: bool,
    /// Lookups by read commands that found a key (INFO `keyspace_hits`).
    pub hits: u64,
    /// Lookups by read commands that found none (INFO `keyspace_misses`).
    pub misses: u64,
    /// How many changes the command counts as, where its reply does not show that
    /// ([`change_count`](super::change_count)).
    pub changes: Option<u64>,
    /// What a script has cost, which no estimate tells beforehand.
    pub spent: super::cost::Cost,
}

impl<'a> Context<'a> {
    /// A minimal context, as the base for struct update syntax.
    pub fn new(keyspace: &'a mut Keyspace, now: UnixMs) -> Self {
        Self::on(KeyspaceRef::Exclusive(keyspace), now)
    }

    /// [`Context::new`] under either kind of lock.
    #[inline(always)]
    pub fn on(keyspace: KeyspaceRef<'a>, now: UnixMs) -> Self {
        Self {
            keyspace,
            now,
            touch: None,
            databases: DATABASES_DEFAULT,
            level: FeatureLevel::NEWEST,
            seed: 0,
            key_hash: None,
            scripts: None,
            effects: None,
            events: None,
            messages: None,
            hot_keys: None,
            sample: None,
            interceptor: None,
            client: ClientId::NONE,
            user: UserNo::default(),
            confinement: Confinement::default(),
            may_restart_offloaded: false,
            is_full: false,
            held_ttls: false,
            hits: 0,
            misses: 0,
            changes: None,
            spent: 0,
        }
    }
}

impl Context<'_> {
    /// The context of a command that a script calls: it shares the script's time, client and observers. The script
    /// itself records the call's effects and adds up its lookups.
    pub fn for_script_call(&mut self, seed: u64) -> Context<'_> {
        Context {
            touch: self.touch,
            databases: self.databases,
            level: self.level,
            seed,
            events: self.events.as_deref_mut(),
            hot_keys: self.hot_keys,
            sample: self.sample,
            scripts: self.scripts,
            confinement: self.confinement,
            client: self.client,
            user: self.user,
            held_ttls: self.held_ttls,
            ..Context::new(&mut self.keyspace, self.now)
        }
    }

    /// Calls `run` with the position of every `step`th argument, each a key, whose items are prefetched in groups.
    #[inline]
    pub fn each_key(&mut self, args: Args<'_>, step: usize, mut run: impl FnMut(&mut Self, usize)) {
        const GROUP: usize = 16;
        if args.len() <= 1 + step {
            return run(self, 1);
        }
        for first in (1..args.len()).step_by(step * GROUP) {
            let (mut places, count) = ([(0, 0); GROUP], (args.len() - first).div_ceil(step).min(GROUP));
            for (number, place) in places[..count].iter_mut().enumerate() {
                *place = self.keyspace.locate(&args[first + number * step]);
            }
            self.keyspace.prefetch_items(places[..count].iter().copied());
            for (number, (_, hash)) in places[..count].iter().enumerate() {
                self.key_hash = Some(*hash);
                run(self, first + number * step);
            }
        }
        self.key_hash = None;
    }

    /// Whether this replica sends the command's reply.
    pub fn is_answered(&self) -> bool {
        self.messages.is_some()
    }

    /// The hash of a key of the command.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        debug_assert!(self.key_hash.is_none_or(|hash| hash == self.keyspace.hash(key)), "one key, one hash");
        self.key_hash.unwrap_or_else(|| self.keyspace.hash(key))
    }
}

/// Lookups of read commands.
impl Context<'_> {
    /// The item at `key`. Renews its recency, and counts a hit or a miss.
    #[inline(always)]
    pub fn read(&mut self, key: &[u8]) -> Option<ItemRef<'_>> {
        let database = self.keyspace.database();
        let item = self.keyspace.get_hashed(self.hash(key), key, self.now, self.touch);
        count_lookup(item.is_some(), &mut self.hits, &mut self.misses, database, key);
        item
    }

    /// Like [`Context::read`], but leaves recency and compression alone (TTL, TYPE, EXISTS, OBJECT).
    pub fn peek(&mut self, key: &[u8]) -> Option<StoredItem<'_>> {
        let item = self.keyspace.peek_hashed(self.hash(key), key, self.now);
        count_lookup(item.is_some(), &mut self.hits, &mut self.misses, self.keyspace.database(), key);
        item
    }

    /// The string at `key`. Renews its recency, and counts a hit or a miss.
    ///
    /// # Errors
    /// `WRONGTYPE` where the key holds another type.
    #[inline]
    pub fn read_string(&mut self, key: &[u8]) -> Result<Option<&[u8]>, CommandError> {
        self.read(key).map(|item| string_of(item.value)).transpose()
    }

    /// [`Context::read_string`], with the string or null as the reply. A long one is not copied, if `reply` allows.
    ///
    /// # Errors
    /// `WRONGTYPE` where the key holds another type.
    #[inline]
    pub fn reply_with_string(&mut self, key: &[u8], reply: &mut ReplyBuffer) -> Result<(), CommandError> {
        /// A shorter value is cheaper to copy.
        const SHARED_BYTES_MIN: usize = 16 * 1024;
        let Some(item) = self.read(key) else {
            reply.null();
            return Ok(());
        };
        let value = string_of(item.value)?;
        if item.is_lendable && reply.may_share() && value.len() >= SHARED_BYTES_MIN {
            let hash = self.hash(key);
            if let Some(keyspace) = self.keyspace.exclusive() {
                // A shared value takes no memory, so a limit that was lowered for lack of that does not apply.
                reply.bound(super::cost::REPLY_BYTES_MAX);
                reply.bulk_shared(keyspace.lend_string(hash, key).expect("the lookup has found it lendable"));
            }
        } else {
            reply.bulk(value);
        }
        Ok(())
    }
}

/// Lookups of write commands. They count neither hits nor misses, and remove an expired item: otherwise, what is stored
/// next with [`Deadline::Keep`] would inherit the past deadline.
impl Context<'_> {
    /// Whether there is an item at `key`, of any type.
    pub fn exists_for_write(&mut self, key: &[u8]) -> bool {
        self.deadline_for_write(key).is_some()
    }

    /// The deadline of the item at `key`, if there is an item. As in Redis, that renews its recency.
    pub fn deadline_for_write(&mut self, key: &[u8]) -> Option<Option<UnixMs>> {
        let hash = self.hash(key);
        let deadline = self.keyspace.peek_hashed(hash, key, self.now).map(|item| item.deadline);
        match deadline {
            Some(_) => self.keyspace.renew(hash, key, self.touch),
            None => self.drop_expired(key),
        }
        deadline
    }

    /// Applies `inspect` to the item at `key`, if there is one.
    pub fn item_for_write<R>(&mut self, key: &[u8], inspect: impl FnOnce(ItemRef<'_>) -> R) -> Option<R> {
        if let Some(item) = self.keyspace.get_hashed(self.hash(key), key, self.now, None) {
            return Some(inspect(item));
        }
        self.drop_expired(key);
        None
    }

    /// Applies `inspect` to the string at `key`, if there is one.
    ///
    /// # Errors
    /// `WRONGTYPE` where the key holds another type.
    pub fn string_for_write<R>(
        &mut self,
        key: &[u8],
        inspect: impl FnOnce(&[u8]) -> R,
    ) -> Result<Option<R>, CommandError> {
        self.item_for_write(key, |item| string_of(item.value).map(inspect)).transpose()
    }

    /// Removes the item at `key`. Returns whether there was one that had not expired.
    pub fn remove(&mut self, key: &[u8]) -> bool {
        let hash = self.hash(key);
        self.keyspace.remove_hashed(hash, key, self.now)
    }

    /// Removes the item at `key` if it has expired. Clients already see it as absent.
    pub fn drop_expired(&mut self, key: &[u8]) {
        if self.keyspace.is_expired(key, self.now) {
            self.keyspace.expire(key, self.now);
        }
    }

    /// Must be called before `key` is overwritten without a lookup: a new key does not inherit an expired one's
    /// blessing.
    #[inline]
    pub fn drop_expired_blessing(&mut self, key: &[u8]) {
        if larder_keyspace::may_have_blessings()
            && self.keyspace.is_blessed(key)
            && self.keyspace.is_expired(key, self.now)
        {
            self.keyspace.set_blessed(key, false);
        }
    }

    /// Runs `store`, which overwrites `key` with an unrelated value, and records the notifications for the old value.
    #[inline]
    pub fn replace(&mut self, key: &[u8], store: impl FnOnce(&mut Self)) {
        let before = if self.events.is_some() { self.type_to_replace(key) } else { None };
        self.drop_expired_blessing(key);
        store(self);
        if let Some(before) = before {
            self.note_replaced(key, before);
        }
    }

    /// The type of the item at `key`, and the position among the recorded changes for its notifications. Removes an
    /// expired item, which would otherwise get no `expired` notification.
    #[cold]
    fn type_to_replace(&mut self, key: &[u8]) -> Option<(&'static str, usize)> {
        let found = self.keyspace.peek(key, self.now).map(|item| (item.type_name(), changes::count()));
        if found.is_none() {
            self.drop_expired(key);
        }
        found
    }

    #[cold]
    fn note_replaced(&self, key: &[u8], (type_before, place): (&str, usize)) {
        let Some(item) = self.keyspace.peek(key, self.now) else { return };
        if item.type_name() != type_before {
            changes::insert(place, self.keyspace.database(), key, ChangeKind::Named("type_changed"));
        }
        changes::insert(place, self.keyspace.database(), key, ChangeKind::Named("overwritten"));
    }

    /// Records a notification in addition to the one that the command's row names.
    pub fn also(&self, key: &[u8], event: &'static str) {
        changes::note(self.keyspace.database(), key, ChangeKind::Named(event));
    }

    /// Stores a string in place of what is there. If its deadline has passed already, the key is deleted instead, as in
    /// Redis.
    #[inline]
    pub fn store_string(&mut self, key: &[u8], value: &[u8], deadline: Deadline) {
        self.store_annotated(key, value, Annotation::default(), deadline);
    }

    /// [`Context::store_string`] with an annotation.
    #[inline]
    pub fn store_annotated(&mut self, key: &[u8], value: &[u8], annotation: Annotation<'_>, deadline: Deadline) {
        self.replace(key, |context| {
            context.write_string(key, Annotated { value, annotation: Some(annotation) }, deadline)
        });
    }

    /// [`Context::store_string`] for a string that was made from the one at `key`, whose tags it keeps.
    #[inline]
    pub fn update_string(&mut self, key: &[u8], value: &[u8], deadline: Deadline) {
        self.write_string(key, Annotated { value, annotation: None }, deadline);
    }

    /// [`Context::update_string`] with a new annotation.
    pub fn update_annotated(&mut self, key: &[u8], value: &[u8], annotation: Annotation<'_>, deadline: Deadline) {
        self.write_string(key, Annotated { value, annotation: Some(annotation) }, deadline);
    }

    #[inline]
    fn write_string(&mut self, key: &[u8], value: Annotated<'_, &[u8]>, deadline: Deadline) {
        match deadline {
            Deadline::At(at) if at <= self.now => {
                self.keyspace.remove(key);
            }
            _ => {
                let hash = self.hash(key);
                self.keyspace.store_string(hash, key, value, deadline, self.touch);
            }
        }
    }

    /// Sets the deadline of an existing item. If it has passed already, the key is deleted, as in Redis.
    pub fn store_deadline(&mut self, key: &[u8], at: UnixMs) {
        if at <= self.now {
            self.keyspace.remove(key);
        } else {
            self.change_deadline(key, Some(at));
        }
    }

    fn change_deadline(&mut self, key: &[u8], deadline: Option<UnixMs>) {
        let hash = self.hash(key);
        self.keyspace.set_deadline(key, deadline);
        self.keyspace.note_deadline_change(hash, key, self.touch);
    }

    /// Copies the item at `from`, deadline and tags included, to `to`, and replaces what is there. Does nothing if
    /// `from` is absent.
    pub fn copy_item(&mut self, from: &[u8], to: &[u8]) {
        let Some(item) = self.keyspace.get(from, self.now, None) else { return };
        let deadline = item.deadline.map_or(Deadline::Clear, Deadline::At);
        if let ValueRef::String(bytes) = item.value {
            let (bytes, annotation) = (bytes.to_vec(), self.keyspace.annotation(from));
            self.keyspace.set_annotated(to, &bytes, &annotation, deadline, self.touch);
        } else if let Some((copy, _)) = self.keyspace.clone_collection(from) {
            self.keyspace.store_collection(to, copy, deadline, self.touch);
        }
    }

    /// Moves the item at `from`, deadline included, to `to`, and replaces what is there. O(1) for a large collection.
    /// The keys must differ.
    pub fn move_item(&mut self, from: &[u8], to: &[u8]) {
        let is_blessed = self.keyspace.is_blessed(from);
        match self.keyspace.take_collection(from) {
            Some((built, deadline)) => {
                let deadline = deadline.map_or(Deadline::Clear, Deadline::At);
                self.keyspace.store_collection(to, built, deadline, self.touch);
            }
            None => {
                self.copy_item(from, to);
                self.keyspace.remove(from);
            }
        }
        if is_blessed {
            self.keyspace.set_blessed(to, true);
        }
    }

    /// Runs `work` with another database selected.
    pub fn in_database<R>(&mut self, database: DatabaseNo, work: impl FnOnce(&mut Self) -> R) -> R {
        let selected = self.keyspace.database();
        self.keyspace.select(database);
        let result = work(self);
        self.keyspace.select(selected);
        result
    }

    /// Like [`Context::copy_item`], with `to` in another database.
    pub fn copy_item_to(&mut self, from: &[u8], database: DatabaseNo, to: &[u8]) {
        let Some(item) = self.keyspace.get(from, self.now, None) else { return };
        let deadline = item.deadline.map_or(Deadline::Clear, Deadline::At);
        if let ValueRef::String(bytes) = item.value {
            let (bytes, annotation) = (bytes.to_vec(), self.keyspace.annotation(from));
            self.in_database(database, |there| {
                there.replace(to, |there| there.keyspace.set_annotated(to, &bytes, &annotation, deadline, there.touch));
            });
        } else if let Some((copy, _)) = self.keyspace.clone_collection(from) {
            self.in_database(database, |there| {
                there.replace(to, |there| there.keyspace.store_collection(to, copy, deadline, there.touch));
            });
        }
    }

    /// Moves the item at `key`, deadline included, to the same key of another database, and replaces what is there.
    /// O(1) for a large collection.
    pub fn move_item_to(&mut self, key: &[u8], database: DatabaseNo) {
        let is_blessed = self.keyspace.is_blessed(key);
        match self.keyspace.take_collection(key) {
            Some((built, deadline)) => {
                let deadline = deadline.map_or(Deadline::Clear, Deadline::At);
                self.in_database(database, |there| there.keyspace.store_collection(key, built, deadline, there.touch));
            }
            None => {
                self.copy_item_to(key, database, key);
                self.keyspace.remove(key);
            }
        }
        if is_blessed {
            self.in_database(database, |there| there.keyspace.set_blessed(key, true));
        }
    }

    /// Reads the number of a database.
    ///
    /// # Errors
    /// Redis's, if it is not a number or there is no such database.
    pub fn database(&self, text: &[u8]) -> Result<DatabaseNo, CommandError> {
        super::number::database(text, self.databases)
    }

    /// Removes the deadline of an item; false if there is no item, or it has no deadline.
    pub fn clear_deadline(&mut self, key: &[u8]) -> bool {
        // Checked first, so that an item without a deadline does not count as changed to clients that watch it.
        let has_deadline = self.deadline_for_write(key).flatten().is_some();
        if has_deadline {
            self.change_deadline(key, None);
        }
        has_deadline
    }
}

macro_rules! collection {
    ($kind:ident, $name:literal, $read:ident, $peek:ident, $edit:ident, $build:ident, $ref:ident, $mut:ident) => {
        /// Lookups and changes of one type of collection.
        impl Context<'_> {
            #[doc = concat!("The ", $name, " at `key` for a read command: recency is renewed, a hit or a miss counted.")]
            ///
            /// # Errors
            /// `WRONGTYPE` where the key holds another type.
            pub fn $read(&mut self, key: &[u8]) -> Result<Option<$ref<'_>>, CommandError> {
                match self.read(key).map(|item| item.value) {
                    None => Ok(None),
                    Some(ValueRef::$kind(value)) => Ok(Some(value)),
                    Some(_) => Err(CommandError::WrongType),
                }
            }

            #[doc = concat!("The ", $name, " at `key`, which nothing is counted or renewed for.")]
            ///
            /// # Errors
            /// `WRONGTYPE` where the key holds another type.
            pub fn $peek(&mut self, key: &[u8]) -> Result<Option<$ref<'_>>, CommandError> {
                match self.keyspace.get_hashed(self.hash(key), key, self.now, None).map(|item| item.value) {
                    None => Ok(None),
                    Some(ValueRef::$kind(value)) => Ok(Some(value)),
                    Some(_) => Err(CommandError::WrongType),
                }
            }

            #[doc = concat!("Lets `edit` change the ", $name, " at `key`; one that is empty afterwards is removed. `None` where")]
            /// there is none; with [`OrCreate::Yes`] a new one is made.
            ///
            /// # Errors
            /// `WRONGTYPE` where the key holds another type; those of `edit`, which has changed nothing then.
            pub fn $edit<R>(
                &mut self,
                key: &[u8],
                create: OrCreate,
                edit: impl FnOnce(&mut $mut<'_, '_>) -> Result<R, CommandError>,
            ) -> Result<Option<R>, CommandError> {
                let (now, touch, create) = (self.now, self.touch, create == OrCreate::Yes);
                let kind = CollectionKind::$kind;
                let key = HashedKey { hash: self.hash(key), key };
                let edit = |inner: &mut Edit<'_>| edit(&mut $mut(inner));
                let edited = self.keyspace.edit_collection_hashed(key, now, kind, create, touch, edit);
                edited.map_err(|_| CommandError::WrongType)?.transpose()
            }

            #[doc = concat!("A new ", $name, ", for [`Context::store_built`].")]
            pub fn $build(&self, edit: impl FnOnce(&mut $mut<'_, '_>)) -> DetachedCollection {
                self.keyspace.build(CollectionKind::$kind, |inner| edit(&mut $mut(inner)))
            }
        }
    };
}

collection!(Hash, "hash", read_hash, peek_hash, edit_hash, build_hash, HashRef, HashMut);
collection!(List, "list", read_list, peek_list, edit_list, build_list, ListRef, ListMut);
collection!(Set, "set", read_set, peek_set, edit_set, build_set, SetRef, SetMut);
collection!(
    SortedSet,
    "sorted set",
    read_sorted_set,
    peek_sorted_set,
    edit_sorted_set,
    build_sorted_set,
    SortedSetRef,
    SortedSetMut
);

collection!(Stream, "stream", read_stream, peek_stream, edit_stream, build_stream, StreamRef, StreamMut);
collection!(Json, "document", read_json, peek_json, edit_json, build_json, JsonRef, JsonMut);
collection!(Bloom, "Bloom filter", read_bloom, peek_bloom, edit_bloom, build_bloom, BloomRef, BloomMut);

/// Whether to create a collection that does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OrCreate {
    Yes,
    No,
}

impl Context<'_> {
    /// Stores a new collection at `key`, without a deadline, and replaces what is there. An empty collection just
    /// removes the key.
    pub fn store_built(&mut self, key: &[u8], built: DetachedCollection) {
        self.replace(key, |context| context.keyspace.store_collection(key, built, Deadline::Clear, context.touch));
    }
}

#[inline]
fn count_lookup(is_hit: bool, hits: &mut u64, misses: &mut u64, database: DatabaseNo, key: &[u8]) {
    if is_hit {
        *hits += 1;
    } else {
        *misses += 1;
        changes::note(database, key, ChangeKind::Missed);
    }
}

/// The bytes of a string.
fn string_of(value: ValueRef<'_>) -> Result<&[u8], CommandError> {
    match value {
        ValueRef::String(bytes) => Ok(bytes),
        _ => Err(CommandError::WrongType),
    }
}
