//! Serves a workspace's fetch requests from the partitions: under locks, or by validated reads.

use super::validated_read::Read;
use super::{AttemptHistory, Coordinator};
use crate::batch::{Failure, own_keys};
use crate::commit::attempt::Attempt;
use crate::commit::{AbortReason, STEP_BYTES};
use crate::fragment_replies::integer;
use crate::replies::reply_at;
use crate::watched_keys::Name;
use bytes::{Bytes, BytesMut};
use larder_base::byte_reader::ByteReader;
use larder_base::clock::UnixMs;
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_base::limits::TRANSACTION_KEYS_MAX;
use larder_base::planted::{Bug, planted};
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::internal::transaction::program::any_step;
use larder_engine::internal::transaction::read_prepared;
use larder_engine::internal::transaction::reads::{AGE, DRY_RUN, FETCH, read_age, string_of};
use larder_keyspace::key_map::KeyMap;
use larder_keyspace::transactions::Conditions;
use larder_keyspace::{Keyspace, Scope};
use larder_protocol::scan;
use std::collections::BTreeMap;

/// Maximum key validations before a transaction takes locks. Each round without locks revalidates all keys so far.
const VALIDATIONS_MAX: usize = 32 * 1024;
/// The overhead of a sub-batch, counted in key validations.
const SUB_BATCH_VALIDATIONS: usize = 16;

pub(super) const TOO_LARGE: AbortReason = AbortReason::Failed(Failure::TooLarge);

/// A key as it was before the transaction.
pub(super) enum Item {
    Absent,
    Exported(Bytes),
    /// A value of this many bytes, which stays in its partition.
    Large(usize),
}

/// Why a key is fetched.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Need {
    /// A command uses it.
    Key,
    /// A command is predicted to use the key. The key is skipped if its partition refuses.
    Anticipated,
    /// The value of a large key, of which an earlier fetch returned only the size.
    Whole,
}

/// What one partition is asked in a round.
#[derive(Default)]
struct Part {
    fetches: BTreeMap<(DatabaseNo, Need), Vec<Bytes>>,
    dry_run: BytesMut,
}

/// A fetch request: what a workspace asks of the partitions in one round.
#[derive(Default)]
pub(super) struct Demand(BTreeMap<PartitionId, Part>);

/// A fetch result: the answer to a [`Demand`].
#[derive(Default)]
pub(super) struct Supply {
    pub conditions: Vec<(PartitionId, Conditions)>,
    /// The fetched items, each with a lower bound on its expiry time.
    pub items: Vec<(Name, Item, UnixMs)>,
    /// The wanted replies of each dry run.
    pub replies: BTreeMap<PartitionId, Vec<Bytes>>,
}

impl Demand {
    pub fn of<'a>(map: &KeyMap, names: impl ExactSizeIterator<Item = &'a Name>) -> Result<Self, AbortReason> {
        if names.len() > TRANSACTION_KEYS_MAX {
            return Err(TOO_LARGE);
        }
        let mut demand = Self::default();
        names.for_each(|name| demand.fetch(map, name.clone(), Need::Key));
        Ok(demand)
    }

    pub fn fetch(&mut self, map: &KeyMap, (database, key): Name, need: Need) {
        self.0.entry(map.partition_of(&key)).or_default().fetches.entry((database, need)).or_default().push(key);
    }

    /// Asks for a partition's conditions, which a FETCH without keys returns.
    pub fn conditions(&mut self, partition: PartitionId) {
        self.0.entry(partition).or_default().fetches.entry((DatabaseNo::FIRST, Need::Key)).or_default();
    }

    /// The program that a partition runs and rolls back.
    pub fn dry_run(&mut self, partition: PartitionId) -> &mut BytesMut {
        &mut self.0.entry(partition).or_default().dry_run
    }

    pub fn dry_run_bytes(&self) -> usize {
        self.0.values().map(|part| part.dry_run.len()).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn anticipates(&self) -> bool {
        self.0.values().any(Part::anticipates)
    }
}

impl Part {
    fn anticipates(&self) -> bool {
        self.fetches.keys().any(|(_, need)| *need == Need::Anticipated)
    }

    fn is_needed(&self) -> bool {
        !self.dry_run.is_empty() || self.fetches.keys().any(|(_, need)| *need != Need::Anticipated)
    }

    fn encode_fetches(&self, out: &mut BytesMut, id: &[u8], no_touch: bool) {
        for ((database, need), keys) in &self.fetches {
            let words = [id, if *need == Need::Whole { b"1" } else { b"0" }];
            let words = words.into_iter().chain(keys.iter().map(|key| &key[..]));
            encoded_batch::encode_words(out, &FETCH, CommandOptions { no_touch, ..own_keys(*database) }, words);
        }
    }
}

impl Supply {
    /// Takes the reply to a FETCH of `keys`. `None` if it is malformed.
    fn take_items(
        &mut self,
        partition: PartitionId,
        names: impl Iterator<Item = Name>,
        reply: &Bytes,
        deadline: UnixMs,
    ) -> Option<()> {
        let mut elements = scan::elements(reply).ok()?;
        self.conditions.push((partition, Conditions::read(&mut ByteReader::new(string_of(elements.next()?.ok()?)?))?));
        for name in names {
            let element = elements.next()?.ok()?;
            let item = match (string_of(element), integer(element)) {
                (Some(exported), _) => Item::Exported(reply.slice_ref(exported)),
                (None, Some(0)) => Item::Absent,
                (None, bytes) => Item::Large(bytes?.try_into().ok()?),
            };
            // `deadline` is the earliest of all these keys, some of which may never be used. Prefer the key's own.
            let own = match &item {
                Item::Absent => Some(UnixMs::MAX),
                Item::Exported(exported) => Keyspace::deadline_of_export(exported),
                Item::Large(_) => None,
            };
            self.items.push((name, item, own.map_or(deadline, |own| own.max(deadline))));
        }
        Some(())
    }
}

/// Supplies values under the locks of an attempt.
pub(super) struct Locking<'a> {
    pub attempt: Attempt<'a>,
    /// Whether the transaction needs memory.
    pub grows: bool,
    /// Whether keys still have to be locked one by one.
    pub locks_keys: bool,
}

impl Locking<'_> {
    fn locks(&self, need: Need, keys: &[Bytes]) -> bool {
        let is_forgotten = need == Need::Anticipated && planted(Bug::AnticipatedKeysAreNotLocked);
        self.locks_keys && need != Need::Whole && !keys.is_empty() && !is_forgotten
    }

    fn encode(&self, part: &Part) -> BytesMut {
        let (id, mut bytes) = (self.attempt.id.to_bytes(), BytesMut::with_capacity(STEP_BYTES));
        for ((database, _), keys) in part.fetches.iter().filter(|((_, need), keys)| self.locks(*need, keys)) {
            self.attempt.encode_prepare(&mut bytes, *database, self.grows, b"", keys);
        }
        part.encode_fetches(&mut bytes, &id, self.attempt.no_touch);
        if !part.dry_run.is_empty() {
            encoded_batch::encode_words(&mut bytes, &DRY_RUN, own_keys(DatabaseNo::FIRST), [&id[..], &part.dry_run]);
        }
        bytes
    }

    /// Reads the replies to [`Locking::encode`].
    fn decode(&mut self, partition: PartitionId, part: Part, replies: &[Bytes], supply: &mut Supply) -> Option<()> {
        let (mut replies, mut deadlines) = (replies.iter(), Vec::new());
        for ((_, need), keys) in &part.fetches {
            let deadline = if self.locks(*need, keys) { read_prepared(replies.next()?)?.0 } else { UnixMs::MAX };
            if *need == Need::Key {
                self.attempt.deadline = self.attempt.deadline.min(deadline);
            }
            deadlines.push(deadline);
        }
        for (((database, _), keys), deadline) in part.fetches.into_iter().zip(deadlines) {
            supply.take_items(partition, keys.into_iter().map(|key| (database, key)), replies.next()?, deadline)?;
        }
        if let Some(reply) = replies.next() {
            let wanted = scan::elements(reply).ok()?.map(|one| Some(reply.slice_ref(string_of(one.ok()?)?)));
            supply.replies.insert(partition, wanted.collect::<Option<_>>()?);
        }
        Some(())
    }

    pub async fn supply(&mut self, demand: Demand) -> Result<Supply, AbortReason> {
        let requests = demand.0.iter().map(|(partition, part)| (*partition, self.encode(part))).collect();
        let answers = match demand.anticipates() {
            true => self.attempt.ask_each(requests).await.map_err(|reason| match reason {
                AbortReason::HeldUp(at) if demand.0.get(&at).is_some_and(|it| !it.is_needed()) => AbortReason::Restart,
                // The partition that has refused may be one that is not needed. The next attempt anticipates nothing.
                AbortReason::Failed(Failure::OutOfMemory) => AbortReason::Restart,
                reason => reason,
            })?,
            false => self.attempt.ask(requests).await?.into_iter().map(Ok).collect(),
        };
        let mut supply = Supply::default();
        for ((partition, mut part), answer) in demand.0.into_iter().zip(answers) {
            let replies = match answer {
                Err(_) if !part.is_needed() => continue,
                Err(_) if part.anticipates() => {
                    part.fetches.retain(|(_, need), _| *need != Need::Anticipated);
                    let request = (partition, self.encode(&part));
                    self.attempt.ask(vec![request]).await?.remove(0)
                }
                answer => answer?,
            };
            let replies: Vec<Bytes> = (0..replies.len()).map(|at| reply_at(&replies, at)).collect();
            self.decode(partition, part, &replies, &mut supply).ok_or(TOO_LARGE)?;
        }
        Ok(supply)
    }
}

/// The keys that were read in a partition without locks, and their version then.
#[derive(Default)]
struct ReadKeys {
    database: DatabaseNo,
    keys: Vec<Bytes>,
    version: Option<u64>,
}

/// Supplies values without locks, to commands that only read. Each round is a validated read, which also checks that
/// the keys of earlier rounds are unchanged. So the commands never see a state that has not existed.
pub(super) struct Validating {
    read: BTreeMap<PartitionId, ReadKeys>,
    validations: usize,
    no_touch: bool,
}

impl Validating {
    pub fn new(no_touch: bool) -> Self {
        Self { read: BTreeMap::new(), validations: 0, no_touch }
    }

    /// Fails with [`AbortReason::Restart`] if the transaction needs locks.
    pub async fn supply(
        &mut self,
        coordinator: &Coordinator,
        mut demand: Demand,
        history: &mut AttemptHistory,
    ) -> Result<Supply, AbortReason> {
        if self.validations > VALIDATIONS_MAX && !history.is_disk_full {
            return Err(AbortReason::Restart);
        }
        demand.0.keys().for_each(|partition| _ = self.read.entry(*partition).or_default());
        let mut all_commands = Vec::new();
        for (partition, read) in &mut self.read {
            let (part, mut commands) = (demand.0.entry(*partition).or_default(), BytesMut::new());
            if read.version.is_some() {
                let keys = read.keys.iter().map(|key| &key[..]);
                encoded_batch::encode_words(&mut commands, &AGE, own_keys(read.database), keys);
            } else if let Some((database, _)) = part.fetches.keys().next() {
                read.database = *database;
            }
            // AGE sees expiry in one database only.
            if part.fetches.keys().any(|(database, _)| *database != read.database) && !history.is_disk_full {
                return Err(AbortReason::Restart);
            }
            part.encode_fetches(&mut commands, b"", self.no_touch);
            history.needs_log |= any_step(&part.dry_run, |step, args| {
                let options = CommandOptions { scope: Scope::OwnOnly, ..step.options };
                encoded_batch::encode(&mut commands, step.spec, options, args);
                step.spec.handler.data().is_none_or(|(_, writes)| writes)
            });
            let new = part.fetches.iter().filter(|((_, need), _)| *need != Need::Whole);
            read.keys.extend(new.flat_map(|(_, keys)| keys.iter().cloned()));
            self.validations += read.keys.len() + SUB_BATCH_VALIDATIONS;
            all_commands.push(commands);
        }
        if history.needs_log {
            return Err(AbortReason::Restart);
        }
        let reads = self.read.iter().zip(all_commands).map(|((partition, read), commands)| Read {
            partition: *partition,
            commands,
            database: read.database,
            keys: &read.keys,
        });
        let all = match coordinator.read_validated(reads.collect(), false, None).await {
            Err(_) if demand.anticipates() => None,
            result => result?,
        };
        let mut supply = Supply::default();
        for (((partition, part), read), replies) in
            demand.0.into_iter().zip(self.read.values_mut()).zip(all.ok_or(AbortReason::Restart)?)
        {
            let mut replies = replies.into_iter();
            let version = |reply: Option<Bytes>| Some(read_age(&reply?)?.version);
            let before = std::mem::replace(&mut read.version, version(replies.next_back()));
            if before.is_some() && before != version(replies.next()) && !planted(Bug::EarlierReadsAreNotValidated) {
                return Err(AbortReason::Restart);
            }
            for (((database, _), keys), reply) in part.fetches.into_iter().zip(&mut replies) {
                let names = keys.into_iter().map(|key| (database, key));
                supply.take_items(partition, names, &reply, UnixMs::MAX).ok_or(TOO_LARGE)?;
            }
            supply.replies.insert(partition, replies.collect());
        }
        Ok(supply)
    }
}

/// Where a running workspace gets more inputs.
pub(super) enum Source<'a, 'b> {
    Locking(&'a mut Locking<'b>),
    Validating(&'a mut Validating),
    /// An optimistic attempt gets none.
    Nowhere,
}

impl Source<'_, '_> {
    pub async fn supply(
        &mut self,
        coordinator: &Coordinator,
        demand: Demand,
        history: &mut AttemptHistory,
    ) -> Result<Supply, AbortReason> {
        // Record the keys, so that the next attempt can lock them in order. Partition locks make that unnecessary.
        for ((database, need), keys) in demand.0.values().flat_map(|part| &part.fetches) {
            if *need == Need::Key && !history.is_exclusive {
                history.keys.extend(keys.iter().map(|key| (*database, key.clone())));
            }
        }
        let anticipates = demand.anticipates();
        let result = match self {
            Self::Locking(locking) => locking.supply(demand).await,
            Self::Validating(validating) => validating.supply(coordinator, demand, history).await,
            Self::Nowhere => Err(AbortReason::Restart),
        };
        if anticipates && matches!((&*self, &result), (Self::Locking(_), Err(AbortReason::Restart))) {
            history.anticipates = false;
        }
        result
    }
}
