//! Executes calls, and turns their writes into a program for each partition.
//!
//! A write within one partition becomes a step as it is. A key that gets its value from another partition is *changed
//! by value*: later calls only change its copy, and one STORE carries the result.

use super::keys::Key;
use super::{Call, Command, Run, Stop, accesses, error};
use crate::key_positions;
use crate::watched_keys::Name;
use bytes::{Bytes, BytesMut};
use larder_base::clock;
use larder_base::ids::PartitionId;
use larder_base::limits::REPLY_BYTES_MAX;
use larder_base::random::mix;
use larder_commands::generic::del;
use larder_engine::exec::containment::{Aftermath, with_dropped_keys};
use larder_engine::exec::cost::{self, Cost};
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::exec::events::KeyEvent;
use larder_engine::exec::run::{RunOutcome, run_one};
use larder_engine::internal::transaction::program::Step;
use larder_engine::internal::transaction::{claims, store};
use larder_engine::scripting::runner::NON_LOCAL;
use larder_engine::spec::key_positions::can_find_keys;
use larder_engine::{Context, Family};
use larder_keyspace::Keyspace;
use larder_protocol::{Flags, ReplyBuffer};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The fixed overhead of a call.
const CALL_COST: Cost = 1000;

/// The writes of a run.
#[derive(Default)]
pub(super) struct Writes {
    /// How many calls may have written.
    pub count: u64,
    /// Whether the running call is part of a command on several keys.
    pub is_decomposing: bool,
    /// How many seeds were drawn.
    seeds: u64,
    programs: BTreeMap<PartitionId, BytesMut>,
    /// Under partition locks: the same steps for dry runs, addressed to the databases before any SWAPDB or flush.
    previews: BTreeMap<PartitionId, BytesMut>,
    /// The keys that were changed by value and are not stored yet, with their encoded notifications, and their order.
    changed: HashMap<Name, Vec<Vec<u8>>>,
    changed_order: BTreeMap<PartitionId, Vec<(CommandOptions, Bytes)>>,
}

/// The key of a call that uses exactly one.
pub(super) fn only_key(Call { spec, args, .. }: Call<'_>) -> Option<&[u8]> {
    let has_others = claims::is_everywhere(spec) || claims::is_open(spec, args) || spec.names_databases();
    let looks_up = spec.runs_in_steps && spec.keys.counted().is_some();
    if has_others || looks_up || spec.handler.data().is_none() || !can_find_keys(spec.keys, args) {
        return None;
    }
    let mut keys = key_positions(spec.keys, args).filter_map(|at| args.get(at));
    keys.next().filter(|first| keys.all(|other| other == *first))
}

impl Run<'_> {
    /// Executes a call, wherever its keys are.
    pub(super) async fn call(&mut self, call: Call<'_>) -> Result<Bytes, Stop> {
        self.writes.count += u64::from(call.writes());
        self.accesses.notes_misses = self.setup.notifies && !call.writes();
        match only_key(call) {
            Some(_) => self.call_on_key(call).await,
            None => Box::pin(self.call_on_several(call)).await,
        }
    }

    /// Executes a call that has an [`only_key`].
    pub(super) async fn call_on_key(&mut self, call: Call<'_>) -> Result<Bytes, Stop> {
        self.spend(CALL_COST)?;
        let Some(key) = only_key(call).map(|key| (call.options.database, key)) else {
            return Ok(self.reply_if_absent(call));
        };
        if !self.is_in_scope(key.1) {
            return Ok(error(NON_LOCAL));
        }
        self.load(&[key]).await?;
        if call.spec.uses_cache_state.is_some_and(|uses| uses(call.args)) {
            self.pin(key)?;
        }
        if let Some(name) = self.name_of(key).filter(|name| self.remote_bytes(name).is_some())
            && let Some(reply) = Box::pin(self.call_remotely(call, name)).await?
        {
            return Ok(reply);
        }
        if call.spec.reports_accesses
            && let Some(reply) = Box::pin(accesses::report(self, call, key)).await?
        {
            return Ok(reply);
        }
        self.call_in_partition(call, &[key])
    }

    async fn call_on_several(&mut self, call: Call<'_>) -> Result<Bytes, Stop> {
        let Call { spec, options, args } = call;
        self.spend(CALL_COST)?;
        if claims::is_everywhere(spec) {
            return self.call_everywhere(call).await;
        }
        if !can_find_keys(spec.keys, args) {
            // The handler reports the error.
            return Ok(self.reply_if_absent(call));
        }
        let mut keys: Vec<Key<'_>> =
            key_positions(spec.keys, args).filter_map(|at| Some((options.database, args.get(at)?))).collect();
        if let Some(last) = keys.last().copied().filter(|_| spec.names_databases()) {
            keys.push((spec.databases.grown(args, options.database), last.1));
        }
        if !keys.iter().all(|(_, key)| self.is_in_scope(key)) {
            return Ok(error(NON_LOCAL));
        }
        self.load(&keys).await?;
        let is_open = claims::is_open(spec, args);
        let is_within = !is_open && !spec.names_databases() && self.partitions_of(&keys).len() == 1;
        let is_here = keys.iter().filter_map(|key| self.name_of(*key)).all(|name| self.remote_bytes(&name).is_none());
        if is_within && is_here && spec.uses_cache_state.is_none() && !spec.runs_in_steps {
            return self.call_in_partition(call, &keys);
        }
        self.writes.is_decomposing = true;
        let reply = match self.decompose(call).await? {
            None => self.call_on_stand_ins(call, &keys).await?,
            reply => reply,
        };
        self.writes.is_decomposing = false;
        match reply {
            Some(reply) => Ok(reply),
            None if is_within => self.call_in_partition(call, &keys),
            None => self.call_with_patterns(call, keys).await,
        }
    }

    fn partitions_of(&self, keys: &[Key<'_>]) -> Vec<PartitionId> {
        Vec::from_iter(BTreeSet::from_iter(keys.iter().map(|(_, key)| self.partition_of(key))))
    }

    pub(super) fn next_seed(&mut self) -> u64 {
        self.writes.seeds += 1;
        mix(self.setup.seed ^ self.writes.seeds)
    }

    /// Runs a call on the scratch keyspace, with the time and limits of the partition whose clock is earliest.
    pub(super) fn execute(
        &mut self,
        Call { spec, options, args }: Call<'_>,
        partitions: &[PartitionId],
        seed: u64,
        events: Option<&mut Vec<KeyEvent>>,
    ) -> Result<(Bytes, RunOutcome), Stop> {
        let Some(handler) = spec.handler.data() else {
            return Ok((error("ERR this command cannot run here"), RunOutcome::default()));
        };
        self.scratch.select(options.database);
        self.spend(cost::of(spec, args, &self.scratch))?;
        let conditions = partitions.iter().filter_map(|id| self.inputs.conditions.get(id)).min_by_key(|it| it.now);
        conditions.inspect(|conditions| _ = self.scratch.set_limits(conditions.limits));
        let now = self.inputs.now.or(conditions.map(|it| it.now)).unwrap_or(clock::ms_of(self.tick));
        let context = Context {
            touch: (!options.no_touch).then_some(self.tick),
            databases: options.databases,
            level: self.setup.level,
            held_ttls: self.setup.held_ttls,
            seed,
            events: events.or((self.accesses.notes_misses && !handler.1).then_some(&mut self.accesses.misses)),
            scripts: Some(&self.setup.scripts),
            confinement: self.setup.confinement(),
            client: self.setup.client,
            ..Context::new(&mut self.scratch, now)
        };
        let mut out = ReplyBuffer::new(options.version);
        let ran = run_one(spec, handler, context, args, &mut out, self.setup.bytes_max);
        if ran.cut {
            return Err(Stop::TooLarge);
        }
        self.lookups += RunOutcome { changes: 0, ..ran };
        // Short commands can create long values. The factor allows for values being larger in memory than encoded.
        let bytes_max = self.setup.bytes_max + 4 * self.inputs.bytes;
        if spec.flags.contains(Flags::DENYOOM)
            && self.setup.bytes_max != REPLY_BYTES_MAX
            && self.scratch.measure() > bytes_max
        {
            return Err(Stop::TooLarge);
        }
        Ok((out.take(), ran))
    }

    /// The reply to a call if none of its keys exists.
    pub(super) fn reply_if_absent(&self, Call { spec, options, args }: Call<'_>) -> Bytes {
        let Some(handler) = spec.handler.data() else { return Bytes::new() };
        let (mut empty, mut out) = (Keyspace::new(self.setup.hash_seed), ReplyBuffer::new(options.version));
        let base = Context::new(&mut empty, clock::ms_of(self.tick));
        let context = Context { databases: options.databases, level: self.setup.level, ..base };
        run_one(spec, handler, context, args, &mut out, REPLY_BYTES_MAX);
        out.take()
    }

    /// Executes a call whose keys are in the scratch keyspace, and belong to one partition.
    fn call_in_partition(&mut self, call: Call<'_>, keys: &[Key<'_>]) -> Result<Bytes, Stop> {
        let (partition, seed) = (self.partition_of(keys[0].1), self.next_seed());
        if !call.writes() {
            return Ok(self.execute(call, &[partition], seed, None)?.0);
        }
        if keys.iter().any(|key| self.is_changed_by_value(*key)) {
            // STORE cannot emit notifications that name hash fields, so such writes are recorded as commands.
            if !(self.setup.notifies && call.spec.family == Family::Hash) {
                return self.call_by_value(call, keys);
            }
            self.store_changed(partition)?;
        }
        let (reply, RunOutcome { aftermath, changes, .. }) = self.execute(call, &[partition], seed, None)?;
        for key in keys {
            if changes == 0 {
                accesses::note_idle_write(self, *key);
            }
            self.note_changed(*key);
        }
        let mut result = Ok(reply);
        match aftermath {
            None => self.record(partition, call, seed)?,
            Some(Aftermath::KeysDropped) => with_dropped_keys(call.spec, call.args, |args| {
                if let Err(stop) = self.record(partition, Call { spec: &del::DEL, args, ..call }, seed) {
                    result = Err(stop);
                }
            }),
            Some(Aftermath::Unchanged) => {}
        }
        result
    }

    fn note_changed(&mut self, key: Key<'_>) {
        if let Some(name) = self.name_of(key) {
            self.places.remote.remove(&name);
            self.places.local.insert(name, true);
        }
    }

    pub(super) fn is_changed_by_value(&self, (database, key): Key<'_>) -> bool {
        !self.writes.changed.is_empty() && self.writes.changed.contains_key(&(database, Bytes::copy_from_slice(key)))
    }

    /// Executes a call whose keys are in the scratch keyspace, and notes those that it has changed.
    pub(super) fn call_by_value(&mut self, call: Call<'_>, keys: &[Key<'_>]) -> Result<Bytes, Stop> {
        let (mut events, seed) = (Vec::new(), self.next_seed());
        let (reply, _) = self.execute(call, &self.partitions_of(keys), seed, call.writes().then_some(&mut events))?;
        self.accesses.misses.extend(events.extract_if(.., |event| event.name == "keymiss"));
        for event in &events {
            let (key, encoded) = (Bytes::copy_from_slice(&event.key), store::encode_event(event));
            self.charge(encoded.len())?;
            self.note_changed((event.database, &key));
            let (partition, Writes { changed, changed_order, .. }) = (self.partition_of(&key), &mut self.writes);
            let events = changed.entry((event.database, key.clone())).or_insert_with(|| {
                let options = CommandOptions { database: event.database, ..call.options };
                changed_order.entry(partition).or_default().push((options, key));
                Vec::new()
            });
            events.push(encoded);
        }
        Ok(reply)
    }

    /// Adds a STORE to a partition's program for each of its keys that was changed by value.
    pub(super) fn store_changed(&mut self, partition: PartitionId) -> Result<(), Stop> {
        for (options, key) in self.writes.changed_order.remove(&partition).unwrap_or_default() {
            self.scratch.select(options.database);
            self.spend(self.scratch.item_bytes(&key).unwrap_or(0) as Cost)?;
            let exported = self.scratch.export(&key).unwrap_or_default();
            let events = self.writes.changed.remove(&(options.database, key.clone())).unwrap_or_default();
            let words = [&[][..], &key, &exported].into_iter().chain(events.iter().map(Vec::as_slice));
            self.record(partition, Command::new(&store::STORE, options, words).call(), 0)?;
        }
        Ok(())
    }

    pub(super) fn store_all_changed(&mut self) -> Result<(), Stop> {
        while let Some(partition) = self.writes.changed_order.keys().next() {
            self.store_changed(*partition)?;
        }
        Ok(())
    }

    /// Adds a write to its partition's program.
    pub(super) fn record(&mut self, partition: PartitionId, call: Call<'_>, seed: u64) -> Result<(), Stop> {
        if self.setup.notifies {
            self.store_changed(partition)?;
        }
        self.charge(call.args.span_bytes())?;
        let step = Step { spec: call.spec, options: call.options, seed, now: self.inputs.now, wants_reply: false };
        step.encode(self.writes.programs.entry(partition).or_default(), call.args);
        if self.setup.is_exclusive
            && !claims::is_everywhere(call.spec)
            && let Some(database) = self.databases.origin(call.options.database)
        {
            let options = CommandOptions { database, ..call.options };
            Step { options, ..step }.encode(self.writes.previews.entry(partition).or_default(), call.args);
        }
        Ok(())
    }

    /// The program that brings a partition's keys to their present state, in the databases where they were before.
    pub(super) fn writes_in(&self, partition: PartitionId) -> &[u8] {
        let programs = if self.setup.is_exclusive { &self.writes.previews } else { &self.writes.programs };
        programs.get(&partition).map_or(&[], |program| program)
    }

    pub(super) fn take_programs(&mut self) -> Result<BTreeMap<PartitionId, Bytes>, Stop> {
        self.store_all_changed()?;
        Ok(std::mem::take(&mut self.writes.programs).into_iter().map(|(id, program)| (id, program.freeze())).collect())
    }
}
