//! Partitioned transactions: those whose commands divide by partition, so that no value has to travel.
//!
//! Each participant prepares its commands and answers them from a dry run. The commit partition runs its own at the
//! commit, without locks, so a hot key there delays no other client.

use super::shared::is_push;
use super::validated_read::Read;
use super::workspace::decompose::{self, KeyList};
use super::{AttemptHistory, Coordinator, Request};
use crate::batch::Failure;
use crate::commit::AbortReason;
use crate::fragment_replies::{PartitionReply, merge};
use crate::fragments::fragments;
use crate::key_positions;
use crate::replies::reply_at;
use bytes::{Bytes, BytesMut};
use larder_base::clock::UnixMs;
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_base::random::SplitMix;
use larder_commands::string::mget::MGET;
use larder_engine::exec::effects::is_message;
use larder_engine::exec::encoded_batch::{self, BatchCommand, BatchReader, CommandOptions};
use larder_engine::internal::transaction::program::Step;
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::internal::transaction::{Intent, claims};
use larder_engine::long_replies::{is_over_limit, takes_data};
use larder_engine::{CommandSpec, Fanout, Handler};
use larder_keyspace::Scope;
use larder_keyspace::key_map::KeyMap;
use larder_keyspace::transactions::LockMode;
use larder_protocol::{Args, Flags, KeySpec, ProtocolVersion, ReplyBuffer, scan};
use larder_replication::partition::Replies;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// The commands of a transaction for one partition.
#[derive(Default)]
struct Part {
    commands: BytesMut,
    count: usize,
    grows: bool,
    /// How many of its commands return a single value, and whether any can return more.
    values: usize,
    returns_many: bool,
    database: DatabaseNo,
    uses_several_databases: bool,
    keys: Vec<Bytes>,
    /// The last command, if it is an MGET that may still grow: its options, and where its keys begin in `keys`.
    open_mget: Option<(CommandOptions, usize)>,
    watched: BTreeMap<DatabaseNo, Vec<Bytes>>,
}

/// A command of a [`Part`].
type Position = (PartitionId, usize);

/// Where the reply to a command comes from.
enum Source {
    One(Position),
    /// Each fragment has the positions of its keys among those of the command.
    Fragments(Fanout, Vec<(Position, Vec<usize>)>),
    /// For each key of an MGET, the MGET whose next element is its value.
    Elements(Vec<Position>),
    /// An XREAD for each stream.
    Streams(Vec<Position>),
    Message(usize),
}

#[derive(Default)]
pub(crate) struct Partitioned {
    parts: BTreeMap<PartitionId, Part>,
    sources: Vec<(Source, ProtocolVersion)>,
    /// The commands that publish. They run at the commit.
    messages: Part,
    has_reads: bool,
    pub(super) has_pushes: bool,
}

impl Part {
    fn push(&mut self, spec: &CommandSpec, options: CommandOptions, args: Args<'_>) -> usize {
        let options = CommandOptions { scope: Scope::OwnOnly, ..options };
        encoded_batch::encode_continued(&mut self.commands, spec, options, args);
        self.returns_many |= args.len() > 2 && !spec.returns_value && takes_data(spec);
        self.count_command(spec, options)
    }

    fn count_command(&mut self, spec: &CommandSpec, options: CommandOptions) -> usize {
        self.uses_several_databases |= self.count > 0 && options.database != self.database;
        if self.count == 0 || spec.flags.contains(Flags::DENYOOM) && !self.grows {
            (self.database, self.grows) = (options.database, spec.flags.contains(Flags::DENYOOM));
        }
        self.values += usize::from(spec.returns_value);
        self.returns_many |= !spec.returns_value
            && (spec.id == MGET.id || spec.flags.contains(Flags::READONLY) && !spec.flags.contains(Flags::FAST));
        self.count += 1;
        self.count - 1
    }

    /// Whether its replies may exceed a limit, which only a dry run finds out before the commit.
    fn may_reply_at_length(&self) -> bool {
        self.returns_many || self.values > 1
    }

    /// Adds a key to the last command if that is an open MGET, or else to a new one. Returns that command's position.
    fn push_mget_key(&mut self, options: CommandOptions, key: Bytes) -> usize {
        if self.open_mget.is_none_or(|(open, _)| open != options) {
            self.close_mget();
            self.open_mget = Some((options, self.keys.len()));
            self.count_command(&MGET, options);
        }
        self.keys.push(key);
        self.count - 1
    }

    fn close_mget(&mut self) {
        let Some((options, first)) = self.open_mget.take() else { return };
        let (start, keys) = (self.commands.len(), self.keys[first..].iter().map(|key| &key[..]));
        encoded_batch::encode_words(
            &mut self.commands,
            &MGET,
            CommandOptions { scope: Scope::OwnOnly, ..options },
            keys,
        );
        encoded_batch::mark_continued(&mut self.commands[start..]);
    }

    /// Even a plain SET has a dry run: one whose handler panics must not be acknowledged.
    fn program(&self, rng: &mut SplitMix) -> BytesMut {
        let (mut program, mut reader) = (BytesMut::new(), BatchReader::new(&self.commands));
        while let Ok(Some(BatchCommand { spec, options, args, .. })) = reader.next_command() {
            Step { spec, options, seed: rng.next_u64(), now: None, wants_reply: true }.encode(&mut program, args);
        }
        program
    }

    /// The replies to its commands, from the reply to its PREPARE.
    fn prepared_replies(&self, prepared: &Bytes) -> Option<Vec<Bytes>> {
        let given = scan::elements(prepared).ok()?.map(|reply| Some(prepared.slice_ref(string_of(reply.ok()?)?)));
        given.collect::<Option<Vec<_>>>().filter(|replies| replies.len() == self.count)
    }
}

impl Partitioned {
    /// Divides the commands by partition. `None` if one of them needs values of several, or has unknown keys.
    pub fn of(map: &KeyMap, request: Request<'_>) -> Option<Self> {
        Self::divide(map, request, false)
    }

    /// Like [`Self::of`], but combines the MGETs for each partition into one. An error then affects all of them.
    pub fn merging_mgets(map: &KeyMap, request: Request<'_>) -> Option<Self> {
        Self::divide(map, request, true)
    }

    /// Whether the reply to an MGET is an error.
    pub fn has_failed_mget(&self, replies: &Replies) -> bool {
        let mut all = self.sources.iter().enumerate();
        all.any(|(at, (source, _))| matches!(source, Source::Elements(_)) && replies.get(at).starts_with(b"-"))
    }

    fn divide(map: &KeyMap, request: Request<'_>, merges_mgets: bool) -> Option<Self> {
        let (mut split, batch) = (Self::default(), &request.batch.bytes);
        let mut reader = BatchReader::new(batch);
        while let Some(command) = reader.next_command().ok()? {
            let source = split.add(map, batch, &command)?;
            split.sources.push((source, command.options.version));
            if !merges_mgets && command.spec.id == MGET.id {
                split.parts.values_mut().for_each(Part::close_mget);
            }
        }
        split.parts.values_mut().for_each(Part::close_mget);
        for (database, key) in request.watches.iter().flat_map(|watch| &watch.names) {
            let part = split.parts.entry(map.partition_of(key)).or_default();
            part.watched.entry(*database).or_default().push(key.clone());
        }
        (!split.parts.is_empty()).then_some(split)
    }

    fn add(&mut self, map: &KeyMap, batch: &Bytes, command: &BatchCommand<'_>) -> Option<Source> {
        let BatchCommand { spec, options, args, .. } = *command;
        if is_message(spec) {
            return Some(Source::Message(self.messages.push(spec, options, args)));
        }
        if spec.runs_scripts || claims::is_everywhere(spec) || spec.reads_by_pattern.is_some_and(|reads| reads(args)) {
            return None;
        }
        self.has_pushes |= is_push(spec);
        self.has_reads |= spec.flags.contains(Flags::READONLY);
        if spec.id == MGET.id && args.len() > 1 {
            let push = |key| {
                let id = map.partition_of(key);
                (id, self.parts.entry(id).or_default().push_mget_key(options, batch.slice_ref(key)))
            };
            return Some(Source::Elements(args.from(1).iter().map(push).collect()));
        }
        let mut partitions = Vec::new();
        for key in key_positions(spec.keys, args).filter_map(|at| args.get(at)) {
            let partition = map.partition_of(key);
            let part = self.parts.entry(partition).or_default();
            part.close_mget();
            part.keys.push(batch.slice_ref(key));
            partitions.push(partition);
        }
        let mut push =
            |id: PartitionId, args: Args<'_>| (id, self.parts.entry(id).or_default().push(spec, options, args));
        let first = *partitions.first()?;
        Some(match spec.handler {
            _ if partitions.iter().all(|other| *other == first) => Source::One(push(first, args)),
            Handler::ReadFanout(_, fanout) | Handler::WriteFanout(_, fanout) => {
                let fragments = fragments(map, spec, args).ok()?.into_iter();
                Source::Fragments(
                    fanout,
                    fragments
                        .map(|fragment| (push(fragment.partition, fragment.command.get(0)), fragment.keys))
                        .collect(),
                )
            }
            Handler::Read(_) if spec.keys == KeySpec::Streams => {
                let keys = KeyList::of(spec, args);
                Source::Streams(
                    partitions.iter().enumerate().map(|(at, id)| push(*id, keys.only([at]).get(0))).collect(),
                )
            }
            _ => return None,
        })
    }

    pub(crate) fn only_partition(&self) -> Option<PartitionId> {
        self.parts.keys().next().copied().filter(|_| self.parts.len() == 1)
    }

    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.parts.keys().copied()
    }

    pub(crate) fn keys_in(&self, partition: PartitionId) -> &[Bytes] {
        self.parts.get(&partition).map_or(&[], |part| &part.keys)
    }

    /// Assembles the client's replies from the replies of the partitions.
    fn answer(&self, parts: &BTreeMap<PartitionId, Vec<Bytes>>, messages: &[Bytes]) -> Option<Replies> {
        let (mut out, mut all) = (ReplyBuffer::default(), Replies::default());
        let reply = |(partition, at): &Position| parts.get(partition)?.get(*at).cloned();
        let mut cursors = BTreeMap::new();
        out.reserve(parts.values().flatten().map(Bytes::len).sum());
        for (source, version) in &self.sources {
            out.set_version(*version);
            match source {
                Source::One(position) => out.raw(&reply(position)?),
                Source::Elements(keys) => join_elements(keys, parts, &mut cursors, &mut out)?,
                Source::Message(at) => out.raw(messages.get(*at)?),
                Source::Streams(all) => {
                    decompose::join_streams(&all.iter().map(reply).collect::<Option<Vec<_>>>()?, &mut out)
                }
                Source::Fragments(fanout, fragments) => {
                    let fragment = |(position, keys): &(_, Vec<_>)| {
                        Some(PartitionReply { keys: keys.clone(), reply: reply(position)? })
                    };
                    merge(*fanout, &fragments.iter().map(fragment).collect::<Option<Vec<_>>>()?, &mut out).ok()?;
                }
            }
            all.ends.push(out.len().try_into().ok()?);
        }
        Some(Replies { bytes: out.take(), ..all })
    }
}

/// Writes the reply to an MGET. If a partition's reply is an error, that error is the reply.
fn join_elements<'a>(
    keys: &[Position],
    parts: &'a BTreeMap<PartitionId, Vec<Bytes>>,
    cursors: &mut BTreeMap<Position, Result<scan::Elements<'a>, &'a [u8]>>,
    out: &mut ReplyBuffer,
) -> Option<()> {
    let (start, mut error) = (out.len(), None);
    out.array_header(keys.len());
    for position in keys {
        let cursor = match cursors.entry(*position) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(match &parts.get(&position.0)?.get(position.1)?[..] {
                reply @ [b'-', ..] => Err(reply),
                reply => Ok(scan::elements(reply).ok()?),
            }),
        };
        match cursor {
            Ok(elements) => out.raw(elements.next()?.ok()?),
            Err(reply) => error = error.or(Some(*reply)),
        }
    }
    if let Some(error) = error {
        out.truncate(start);
        out.raw(error);
    }
    Some(())
}

impl Coordinator {
    /// Answers a read-only transaction by a validated read. `None` if its keys keep changing.
    pub(super) async fn read_partitioned(
        &self,
        split: &Partitioned,
        request: Request<'_>,
    ) -> Result<Option<Replies>, AbortReason> {
        let reads = split.parts.iter().map(|(partition, part)| {
            // With room for AGE, which repeats the keys.
            let mut commands = BytesMut::with_capacity(2 * part.commands.len() + 32);
            commands.extend_from_slice(&part.commands);
            Read { partition: *partition, commands, database: part.database, keys: &part.keys }
        });
        let Some(all) =
            self.read_validated(reads.collect(), request.is_expensive, request.batch.reply_bytes_max).await?
        else {
            return Ok(None);
        };
        let parts = split.parts.keys().copied().zip(all).collect();
        split.answer(&parts, &[]).map(Some).ok_or(AbortReason::Failed(Failure::TooLarge))
    }

    /// Makes one attempt. Also returns whether it has taken locks.
    pub(crate) async fn run_partitioned(
        &self,
        split: &Partitioned,
        request: Request<'_>,
        history: &mut AttemptHistory,
    ) -> Result<(Replies, bool), AbortReason> {
        // A validated read sees expiry in one database only.
        let is_in_one_database = || split.parts.values().all(|part| !part.uses_several_databases);
        if !request.batch.writes
            && request.watches.is_empty()
            && (history.is_disk_full || is_in_one_database())
            && !std::mem::replace(&mut history.has_read, true)
            && let Some(replies) = self.read_partitioned(split, request).await?
        {
            return Ok((replies, false));
        }
        let commit_partition = self.choose_commit_partition(split, history);
        let intent =
            Intent { commit_partition, waits: history.is_ordered, mode: LockMode::Keys, writes: request.batch.writes };
        let (mut attempt, mut rng) =
            (history.begin_attempt(&self.resolver, intent), SplitMix::new(self.router.next_seed()));
        // Blocked clients get their elements before the next commands of the pipeline lock the keys again.
        attempt.awaits_apply |= history.is_shared && split.has_pushes;
        // Watched keys are checked under their locks, so the commit partition needs one, too.
        let checks_replies = history.is_shared && split.has_reads;
        let prepares_all = !request.watches.is_empty()
            || checks_replies
            || request.batch.writes && split.parts.get(&commit_partition).is_some_and(Part::may_reply_at_length)
            || !self.router.liveness.is_responsive(commit_partition, self.router.now().boot_ns);
        let is_prepared = |partition: PartitionId| partition != commit_partition || prepares_all;
        let prepared = || split.parts.iter().filter(|(partition, _)| is_prepared(**partition));
        let requests = prepared().map(|(partition, part)| {
            let mut bytes = BytesMut::new();
            attempt.encode_prepare(&mut bytes, part.database, part.grows, &part.program(&mut rng), &[]);
            for (database, keys) in part.watched.iter().filter(|_| !planted(Bug::WatchIgnoresLocks)) {
                attempt.encode_prepare(&mut bytes, *database, false, b"", keys);
            }
            (*partition, bytes)
        });
        let requests = requests.collect();
        let mut parts = BTreeMap::new();
        for ((partition, part), replies) in prepared().zip(attempt.ask(requests).await?) {
            let own = attempt.note_prepared(&reply_at(&replies, 0))?;
            (1..replies.len()).try_for_each(|at| attempt.note_prepared(&reply_at(&replies, at)).map(drop))?;
            parts.insert(*partition, part.prepared_replies(&own).ok_or(AbortReason::Aborted)?);
        }
        if (checks_replies || request.batch.writes) && parts.values().flatten().any(|reply| is_over_limit(reply)) {
            return Err(AbortReason::Failed(Failure::ReplyTooLong));
        }
        if !history.checks_expiry() {
            attempt.deadline = UnixMs::MAX;
        }
        self.watches.check_watches(request.watches, attempt.id).await?;
        let own = split.parts.get(&commit_partition).filter(|_| !is_prepared(commit_partition));
        let commands = [own.map_or(&[][..], |part| &part.commands), &split.messages.commands].concat();
        let mut replies = attempt.commit(BTreeMap::new(), &commands, request.batch.client).await?.unwrap_or_default();
        let messages = replies.split_off(own.map_or(0, |part| part.count).min(replies.len()));
        parts.entry(commit_partition).or_insert(replies);
        // The transaction has committed, so lost replies are reported as uncertain, never as a refusal.
        Ok((split.answer(&parts, &messages).ok_or(AbortReason::Failed(Failure::Uncertain))?, true))
    }

    /// Whether contended keys are in several partitions, so that some of them have to be locked.
    fn must_lock_in_order(&self, split: &Partitioned) -> bool {
        let now_ns = self.router.now().boot_ns;
        split.parts.values().filter(|part| self.is_contended(&part.keys, now_ns)).count() > 1
    }

    /// Picks the partition of a contended key, else the one with the most keys, preferably led here. If locks are taken
    /// in order, picks the last partition.
    fn choose_commit_partition(&self, split: &Partitioned, history: &mut AttemptHistory) -> PartitionId {
        let now_ns = self.router.now().boot_ns;
        let is_contended = |part: &Part| self.is_contended(&part.keys, now_ns);
        history.is_ordered |= history.may_queue && self.must_lock_in_order(split);
        let chosen = split.parts.iter().max_by_key(|(id, part)| {
            (!history.is_ordered)
                .then(|| (is_contended(part), part.keys.len(), self.router.partition(**id).lease_holds(now_ns)))
        });
        chosen.map_or(PartitionId(0), |(id, _)| *id)
    }
}
