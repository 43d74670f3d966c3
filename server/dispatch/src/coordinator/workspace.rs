//! The workspace in which a coordinator runs the commands of a coordinator-run transaction.
//!
//! Small values are copies in a scratch keyspace. A large one stays in its partition, and a call on it is answered by a
//! dry run there. Each write becomes a step of its partition's program. Where a value or a reply is not known yet, the
//! run goes on with a guess, so that one round can fetch all that it lacks; only a run that lacks nothing counts.

use super::missing_inputs::MissingInputs;
use super::scratch::ScratchPool;
use super::whole_database::ScanPage;
use crate::key_positions;
use crate::replies::replies_of;
use crate::watched_keys::Name;
use bytes::{Bytes, BytesMut};
use larder_base::byte_reader::ByteReader;
use larder_base::clock::{self, Tick, UnixMs};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_base::limits::{REPLY_BYTES_MAX, TRANSACTION_KEYS_MAX};
use larder_base::random::mix;
use larder_engine::client::monitors;
use larder_engine::exec::containment::{Aftermath, with_dropped_keys};
use larder_engine::exec::cost::{self, Cost, OFFLOAD_COST};
use larder_engine::exec::effects::is_message;
use larder_engine::exec::encoded_batch::{BatchReader, CommandOptions, Confinement};
use larder_engine::exec::events::{KeyEvent, PendingMessage};
use larder_engine::exec::run::{Interceptor, RunOutcome, run_one};
use larder_engine::internal::transaction::program::Step;
use larder_engine::internal::transaction::read_set::ReadSet;
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::internal::transaction::{claims, store};
use larder_engine::scripting::runner::NON_LOCAL;
use larder_engine::scripts::Scripts;
use larder_engine::services::transactional;
use larder_engine::spec::key_positions::can_find_keys;
use larder_engine::{CommandSpec, Context};
use larder_keyspace::key_map::KeyMap;
use larder_keyspace::transactions::Conditions;
use larder_keyspace::{HashSeed, Keyspace, reclaim};
use larder_protocol::{Args, ReplyBuffer, scan};
use larder_replication::partition::Replies;
use larder_telemetry::Stats;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

/// A run may lack this many things, or eight times as many as are known. Beyond that it is more likely to follow a
/// wrong guess for ever.
const LACKS_MIN: usize = 1024;
/// A run that lacks something ends after this much work without finding more.
const GUESSING_COST_MAX: Cost = 20_000_000;
/// The bookkeeping of a call.
const CALL_COST: Cost = 1000;
/// A round costs about as much as fetching this many bytes. A large value is fetched once its rounds have cost more.
const ROUND_BYTES: usize = 32 * 1024;
/// More than any transaction may fetch.
const UNFETCHABLE_BYTES: usize = 1 << 40;
/// After this many runs, a script is taken to loop over similar keys.
const RUNS_BEFORE_EXTRAPOLATION: u64 = 8;
/// The replies to this many calls of TIME are repeated in later runs.
const CLOCK_READINGS_MAX: usize = 4096;

/// What is the same in all runs.
pub struct Setup {
    pub commands: Bytes,
    pub scripts: Arc<Scripts>,
    pub scratch_pool: Arc<ScratchPool>,
    pub client: ClientId,
    pub read_clock: fn() -> Tick,
    pub hash_seed: HashSeed,
    pub seed: u64,
    pub level: FeatureLevel,
    pub map: Arc<KeyMap>,
    /// The partitions that the commands may use.
    pub partitions: Vec<PartitionId>,
    /// Whether the commands came on the cluster port.
    pub is_node_wide: bool,
    pub is_exclusive: bool,
    pub prefetches: bool,
    pub is_full: bool,
    /// The limit for the values, replies and programs together.
    pub bytes_max: usize,
}

/// A locked key as it was before the transaction.
enum Item {
    Absent,
    Exported(Bytes),
    /// It stays in its partition. `rounds` have been spent on it, the last after the run with this number.
    Large {
        bytes: usize,
        rounds: usize,
        last_run: u64,
    },
}

/// A command and its options.
#[derive(Clone, Copy)]
pub struct Call<'a> {
    pub spec: &'static CommandSpec,
    pub options: CommandOptions,
    pub args: Args<'a>,
}

impl Call<'_> {
    fn writes(&self) -> bool {
        self.spec.handler.data().is_some_and(|(_, writes)| writes)
    }
}

/// The state of one run.
#[derive(Default)]
pub struct Run {
    pub needs: MissingInputs,
    /// The databases whose keys now come from another one, after SWAPDB, or from none, after a flush.
    pub origins: BTreeMap<DatabaseNo, Option<DatabaseNo>>,
    /// Whether all other databases were flushed.
    pub is_flushed: bool,
    pub scan: Option<ScanPage>,
    /// Whether a scan has begun in this run, during which no key migrates.
    pub has_begun_scan: bool,
    pub programs: BTreeMap<PartitionId, BytesMut>,
    /// Counts the calls, including those into which others are decomposed.
    pub calls: u64,
    /// The writes so far and the calls without a reply, on the databases as they were before the transaction.
    previews: BTreeMap<PartitionId, BytesMut>,
    /// A hash of the calls so far on each large key, and of the writes in each preview.
    key_histories: HashMap<Name, u64>,
    pub histories: BTreeMap<PartitionId, u64>,
    /// The last reply to each command on each large key.
    guesses: HashMap<(Name, u16), Bytes>,
    /// The last reply to each command before the run lacked a key.
    precedents: HashMap<u16, Bytes>,
    imported: HashSet<Name>,
    messages: Vec<PendingMessage>,
    replies: Replies,
    lookups: RunOutcome,
    /// Set if the latest call on the scratch keyspace has panicked.
    aftermath: Option<Aftermath>,
    bytes: usize,
    cost: Cost,
    is_offloaded: bool,
    pub needs_thread: bool,
    clock_readings: usize,
    lacks: usize,
    /// `lacks`, and the script's cost when that last changed.
    last_lack: (usize, Cost),
}

pub(crate) struct Workspace {
    pub setup: Setup,
    pub run: Run,
    /// The time of the first run.
    tick: Option<Tick>,
    /// The time by which all calls judge expiry. Without it, each partition's own applies.
    now: Option<UnixMs>,
    clock_readings: Vec<Tick>,
    runs: u64,
    conditions: BTreeMap<PartitionId, Conditions>,
    items: HashMap<Name, Item>,
    /// A database of which `items` has every key.
    pub complete: Option<DatabaseNo>,
    /// The replies of dry runs, by the hash of the call and all that it depends on.
    replies: HashMap<u64, Bytes>,
    /// The errors of decomposed calls that have failed halfway, by [`Run::calls`].
    pub failures: HashMap<u64, Bytes>,
    bytes: usize,
}

impl Workspace {
    pub fn new(setup: Setup) -> Self {
        Self {
            setup,
            run: Run::default(),
            tick: None,
            now: None,
            clock_readings: Vec::new(),
            runs: 0,
            conditions: BTreeMap::new(),
            items: HashMap::new(),
            complete: None,
            replies: HashMap::new(),
            failures: HashMap::new(),
            bytes: 0,
        }
    }

    pub fn is_new(&self) -> bool {
        self.runs == 0
    }

    /// Makes the latest time of the partitions so far that of all calls, and returns it.
    pub(crate) fn fix_time(&mut self) -> Option<UnixMs> {
        self.now = self.conditions.values().map(|conditions| conditions.now).max();
        self.now
    }

    /// Whether a key was fetched.
    pub fn has(&self, database: DatabaseNo, key: &Bytes) -> bool {
        self.items.contains_key(&(database, key.clone()))
    }

    pub(crate) fn first_database(&self) -> DatabaseNo {
        let mut reader = BatchReader::new(&self.setup.commands);
        reader.next_command().ok().flatten().map(|command| command.options.database).unwrap_or_default()
    }

    /// Takes the reply to a FETCH of `keys`. `None` if it is malformed or passes a limit.
    pub(crate) fn absorb_items(
        &mut self,
        partition: PartitionId,
        database: DatabaseNo,
        keys: Vec<Bytes>,
        reply: &Bytes,
    ) -> Option<()> {
        let mut elements = scan::elements(reply).ok()?;
        let conditions = Conditions::read(&mut ByteReader::new(string_of(elements.next()?.ok()?)?))?;
        self.conditions.entry(partition).or_insert(conditions);
        for key in keys {
            let element = elements.next()?.ok()?;
            let item = match (string_of(element), crate::fragment_replies::integer(element)) {
                (Some(exported), _) => Item::Exported(reply.slice_ref(exported)),
                (None, Some(0)) => Item::Absent,
                (None, bytes) => Item::Large { bytes: bytes?.try_into().ok()?, rounds: 0, last_run: 0 },
            };
            self.items.insert((database, key), item);
        }
        self.bytes += reply.len();
        (self.bytes <= self.setup.bytes_max && self.items.len() <= TRANSACTION_KEYS_MAX).then_some(())
    }

    /// Takes values that were read from the local replica.
    pub(crate) fn absorb_read_set(&mut self, partition: PartitionId, read_set: &ReadSet) {
        self.conditions.insert(partition, read_set.conditions);
        for (key, exported) in read_set.items() {
            self.items.insert((read_set.database, key.clone()), exported.map_or(Item::Absent, Item::Exported));
        }
    }

    /// The program whose dry run answers the last run's [calls](MissingInputs::calls) in a partition.
    pub(crate) fn preview(&self, partition: PartitionId) -> &[u8] {
        self.run.previews.get(&partition).map_or(&[], |preview| preview)
    }

    /// Takes the reply to a DRYRUN.
    pub(crate) fn absorb_replies(&mut self, calls: &[u64], reply: &Bytes) -> Option<()> {
        let mut elements = scan::elements(reply).ok()?;
        for call in calls {
            self.replies.insert(*call, reply.slice_ref(string_of(elements.next()?.ok()?)?));
        }
        self.bytes += reply.len();
        (self.bytes <= self.setup.bytes_max).then_some(())
    }

    pub(crate) fn take_programs(&mut self) -> BTreeMap<PartitionId, Bytes> {
        std::mem::take(&mut self.run.programs)
            .into_iter()
            .map(|(partition, program)| (partition, program.freeze()))
            .collect()
    }

    /// The commands that publish the last run's messages.
    pub fn messages(&self) -> BytesMut {
        let mut commands = BytesMut::new();
        self.run.messages.iter().for_each(|message| transactional::encode(message, &mut commands));
        commands
    }

    /// Counts the lookups of the last run, and returns its replies.
    pub fn finish(&mut self, stats: &Stats) -> Replies {
        self.run.lookups.count_into(stats);
        std::mem::take(&mut self.run.replies)
    }

    /// Runs the commands from the start, and returns what they have lacked. `None` if they take too long for this
    /// thread.
    pub fn run(&mut self, tick: Tick, is_offloaded: bool) -> Option<MissingInputs> {
        let tick = *self.tick.get_or_insert(tick);
        (self.run, self.runs) = (Run { is_offloaded, ..Run::default() }, self.runs + 1);
        // SCAN needs a region for each partition.
        let regions = if self.setup.is_exclusive { self.setup.map.layout.slots.initial } else { 1 };
        let mut scratch = self.setup.scratch_pool.take(self.setup.hash_seed, regions);
        if !self.setup.prefetches || self.prefetch(&mut Context::new(&mut scratch, clock::ms_of(tick))) {
            self.run_commands(&mut scratch, tick);
        }
        if !is_offloaded && scratch.total_len() > LACKS_MIN {
            reclaim::later(scratch);
        } else {
            self.setup.scratch_pool.give_back(scratch, self.items.keys());
        }
        (!self.run.needs_thread).then(|| std::mem::take(&mut self.run.needs).certain())
    }

    fn run_commands(&mut self, scratch: &mut Keyspace, tick: Tick) {
        let (commands, scripts) = (self.setup.commands.clone(), Arc::clone(&self.setup.scripts));
        let (mut reader, mut messages) = (BatchReader::new(&commands), Vec::new());
        let (mut replies, mut monitored) = (Vec::new(), Vec::new());
        while let Ok(Some(command)) = reader.next_command() {
            let (options, mut out) = (command.options, ReplyBuffer::new(command.options.version));
            scratch.select(options.database);
            let mut context = Context {
                touch: (!options.no_touch).then_some(tick),
                databases: options.databases,
                seed: mix(self.setup.seed.wrapping_add(replies.len() as u64)),
                scripts: Some(&scripts),
                messages: Some(&mut messages),
                client: self.setup.client,
                user: options.user,
                confinement: if self.setup.is_node_wide { Confinement::ClusterPort } else { Confinement::Final },
                is_full: self.setup.is_full,
                level: self.setup.level,
                ..Context::new(scratch, clock::ms_of(tick))
            };
            match command.spec.handler.data() {
                Some(handler) if command.spec.runs_scripts => {
                    context.interceptor = Some(self);
                    run_one(command.spec, handler, context, command.args, &mut out, REPLY_BYTES_MAX);
                    monitored.extend(monitors::take_calls().into_iter().map(|call| (replies.len() as u32, call)));
                }
                Some(handler) if is_message(command.spec) => {
                    _ = run_one(command.spec, handler, context, command.args, &mut out, REPLY_BYTES_MAX)
                }
                _ => _ = Interceptor::run(self, command.spec, &mut context, command.args, &mut out),
            }
            self.charge(out.len());
            replies.push(out.take());
        }
        self.run.messages = messages;
        self.run.replies =
            Replies { calls: (!monitored.is_empty()).then(|| Box::new(monitored)), ..replies_of(replies) };
    }

    fn charge(&mut self, bytes: usize) {
        self.run.bytes += bytes;
        self.run.needs.is_too_large |= self.bytes + self.run.bytes > self.setup.bytes_max;
    }

    /// Adds to the estimated cost. Returns whether the run may go on.
    fn spend(&mut self, cost: Cost) -> bool {
        self.run.cost = self.run.cost.saturating_add(cost);
        self.run.needs_thread |= !self.run.is_offloaded && self.run.cost > OFFLOAD_COST;
        let lacks_max = LACKS_MIN.max(8 * (self.items.len() + self.replies.len()));
        !self.run.needs_thread && !self.run.needs.ends_run() && self.run.lacks <= lacks_max
    }

    pub fn partition_of(&self, key: &[u8]) -> PartitionId {
        self.setup.map.partition_of(key)
    }

    /// The database in which the keys of this one were before the transaction; `None` if it was flushed.
    pub fn origin(&self, database: DatabaseNo) -> Option<DatabaseNo> {
        self.run.origins.get(&database).copied().unwrap_or((!self.run.is_flushed).then_some(database))
    }

    /// Asks for the value of a key, whatever its size.
    pub(crate) fn need_whole(&mut self, name: Name) {
        let bytes = match self.items.get(&name) {
            Some(Item::Absent | Item::Exported(_)) => return,
            Some(Item::Large { bytes, .. }) => *bytes,
            None => 0,
        };
        if self.run.needs.whole.insert(name) {
            self.run.lacks += 1;
            self.charge(bytes);
        }
    }

    /// Puts a key into the scratch keyspace, or asks for it. Returns its name if it is large.
    fn load(&mut self, context: &mut Context<'_>, database: DatabaseNo, key: &[u8]) -> Option<Name> {
        let name = (self.origin(database)?, Bytes::copy_from_slice(key));
        match self.items.get(&name) {
            None if self.complete != Some(name.0) => self.run.lacks += usize::from(self.run.needs.keys.insert(name)),
            None | Some(Item::Absent) => {}
            Some(Item::Large { .. }) => return Some(name),
            Some(Item::Exported(exported)) => {
                let exported = exported.clone();
                if self.run.imported.insert(name) && self.spend(exported.len() as Cost) {
                    let imported =
                        context.in_database(database, |there| there.keyspace.import(key, &exported, there.touch));
                    self.run.needs.is_too_large |= imported.is_none();
                }
            }
        }
        None
    }

    /// Treats a locked key as too large ever to be fetched, so that dry runs answer the calls on it.
    fn leave_in_partition(&mut self, (database, key): (DatabaseNo, &[u8])) {
        let Some(name) = self.origin(database).map(|origin| (origin, Bytes::copy_from_slice(key))) else { return };
        let is_known = self.items.contains_key(&name) || self.complete == Some(name.0);
        if is_known && !matches!(self.items.get(&name), Some(Item::Large { bytes: UNFETCHABLE_BYTES, .. })) {
            self.items.insert(name, Item::Large { bytes: UNFETCHABLE_BYTES, rounds: 0, last_run: 0 });
            self.run.needs.rerun = true;
        }
    }

    /// Executes a call, wherever its keys are.
    pub fn call(&mut self, context: &mut Context<'_>, call: Call<'_>) -> Bytes {
        let Call { spec, options, args } = call;
        self.run.calls += 1;
        context.keyspace.select(options.database);
        if !self.spend(CALL_COST) {
            return error("ERR the transaction starts again");
        }
        if claims::is_everywhere(spec) {
            return self.call_everywhere(context, call);
        }
        if !can_find_keys(spec.keys, args) {
            // The handler reports the error.
            return self.reply_if_absent(context, call);
        }
        let mut keys: Vec<(DatabaseNo, &[u8])> =
            key_positions(spec.keys, args).filter_map(|at| Some((options.database, args.get(at)?))).collect();
        if let Some(last) = keys.last().copied().filter(|_| spec.names_databases()) {
            keys.push((spec.databases.grown(args, options.database), last.1));
        }
        keys.dedup();
        if self.is_out_of_scope(&keys) {
            return error(NON_LOCAL);
        }
        if spec.runs_in_steps && spec.keys.counted().is_some() {
            return self.look_up_each(context, call);
        }
        if spec.uses_cache_state.is_some_and(|uses| uses(args)) {
            self.leave_in_partition(keys[0]);
        }
        let mut large: Vec<Name> =
            keys.iter().filter_map(|(database, key)| self.load(context, *database, key)).collect();
        let by_pattern = match spec.reads_by_pattern {
            Some(reads) if reads(args) && large.is_empty() => {
                larder_commands::generic::sort::pattern_keys(context, args)
            }
            _ => Vec::new(),
        };
        let is_closed = !spec.reads_by_pattern.is_some_and(|reads| reads(args));
        keys.extend(by_pattern.iter().map(|key| (options.database, &key[..])));
        if !by_pattern.is_empty() && self.is_out_of_scope(&keys) {
            return error(NON_LOCAL);
        }
        large.extend(by_pattern.iter().filter_map(|key| self.load(context, options.database, key)));
        let partitions: BTreeSet<PartitionId> = keys.iter().map(|(_, key)| self.partition_of(key)).collect();
        match (partitions.first(), &large[..]) {
            (Some(partition), [name]) if keys.len() == 1 && is_closed => {
                self.call_large(context, call, *partition, name)
            }
            (Some(partition), []) if partitions.len() == 1 && is_closed && !spec.names_databases() => {
                let seed = mix(self.setup.seed ^ self.run.calls);
                let reply = self.execute(context, call, &partitions, seed, None);
                let preview = self.setup.is_exclusive.then_some(false);
                match self.run.aftermath {
                    None if call.writes() => self.record(*partition, call, seed, preview),
                    Some(Aftermath::KeysDropped) => with_dropped_keys(spec, args, |args| {
                        let spec = &larder_commands::generic::del::DEL;
                        self.record(*partition, Call { spec, options, args }, seed, preview);
                    }),
                    _ => {}
                }
                reply
            }
            _ => self.decompose(context, call).unwrap_or_else(|| {
                large.into_iter().for_each(|name| self.need_whole(name));
                self.call_across(context, call, &partitions)
            }),
        }
    }

    fn is_out_of_scope(&self, keys: &[(DatabaseNo, &[u8])]) -> bool {
        self.setup.is_node_wide && keys.iter().any(|(_, key)| !self.setup.partitions.contains(&self.partition_of(key)))
    }

    /// Runs a call on the scratch keyspace, under the earliest conditions of its partitions.
    pub fn execute(
        &mut self,
        context: &mut Context<'_>,
        Call { spec, options, args }: Call<'_>,
        partitions: &BTreeSet<PartitionId>,
        seed: u64,
        events: Option<&mut Vec<KeyEvent>>,
    ) -> Bytes {
        self.run.aftermath = None;
        let (Some(handler), true) = (spec.handler.data(), self.spend(cost::of(spec, args, context.keyspace))) else {
            return error("ERR the transaction starts again");
        };
        let mut inner = Context { events, now: self.now.unwrap_or(context.now), ..context.for_script_call(seed) };
        if let Some(conditions) = partitions.iter().filter_map(|id| self.conditions.get(id)).min_by_key(|it| it.now) {
            inner.keyspace.set_limits(conditions.limits);
            inner.now = self.now.unwrap_or(conditions.now);
        }
        let mut out = ReplyBuffer::new(options.version);
        let ran = run_one(spec, handler, inner, args, &mut out, self.setup.bytes_max);
        self.run.aftermath = ran.aftermath;
        self.run.lookups += RunOutcome { changes: 0, ..ran };
        out.take()
    }

    /// The reply to a call if none of its keys exists.
    pub(crate) fn reply_if_absent(&self, context: &Context<'_>, Call { spec, options, args }: Call<'_>) -> Bytes {
        let Some(handler) = spec.handler.data() else { return Bytes::new() };
        let (mut empty, mut out) = (Keyspace::new(self.setup.hash_seed), ReplyBuffer::new(options.version));
        let base = Context::new(&mut empty, context.now);
        let context = Context { databases: options.databases, level: context.level, ..base };
        run_one(spec, handler, context, args, &mut out, REPLY_BYTES_MAX);
        out.take()
    }

    /// Adds a write to its partition's program. With `preview`, also adds the call to the preview, whose dry run then
    /// returns its reply or not.
    pub fn record(&mut self, partition: PartitionId, call: Call<'_>, seed: u64, preview: Option<bool>) {
        let step = Step { spec: call.spec, options: call.options, seed, now: self.now, wants_reply: false };
        if call.writes() {
            step.encode(self.run.programs.entry(partition).or_default(), call.args);
            self.charge(call.args.span_bytes());
        }
        if let (Some(wants_reply), Some(database)) = (preview, self.origin(call.options.database)) {
            let options = CommandOptions { database, ..call.options };
            Step { options, wants_reply, ..step }.encode(self.run.previews.entry(partition).or_default(), call.args);
            if call.writes() && self.setup.is_exclusive {
                let history =
                    self.hash_call(self.run.histories.get(&partition).map_or(seed, |it| mix(*it) ^ seed), call);
                self.run.histories.insert(partition, history);
            }
        }
    }

    /// Identifies a call that follows the calls of `history`. The hash is keyed, so clients cannot make collisions.
    pub(crate) fn hash_call(&self, history: u64, Call { spec, options, args }: Call<'_>) -> u64 {
        let origin = self.origin(options.database).unwrap_or_default();
        let head = u64::from(spec.id) << 32 | u64::from(origin.0) << 16 | options.version as u64;
        args.iter().skip(1).fold(mix(history) ^ head, |hash, arg| mix(hash) ^ self.setup.hash_seed.hash(arg))
    }

    /// The reply of a dry run to the call with this hash. If there was none yet, asks for it.
    pub(crate) fn call_remotely(&mut self, partition: PartitionId, call: Call<'_>, hash: u64) -> Option<Bytes> {
        let reply = self.replies.get(&hash).cloned();
        if reply.is_none() {
            self.run.needs.calls.entry(partition).or_default().push(hash);
            self.run.lacks += 1;
        }
        if reply.is_none() || call.writes() {
            self.record(partition, call, mix(self.setup.seed ^ hash), Some(reply.is_none()));
        }
        reply
    }

    fn call_large(&mut self, context: &mut Context<'_>, call: Call<'_>, partition: PartitionId, name: &Name) -> Bytes {
        let hash = self.hash_call(self.run.key_histories.get(name).copied().unwrap_or(0), call);
        self.run.key_histories.insert(name.clone(), hash);
        let guessed = (name.clone(), call.spec.id);
        if let Some(reply) = self.call_remotely(partition, call, hash) {
            self.run.guesses.insert(guessed, reply.clone());
            return reply;
        }
        if let Some(Item::Large { bytes, rounds, last_run }) = self.items.get_mut(name) {
            *rounds += usize::from(std::mem::replace(last_run, self.runs) != self.runs);
            if *rounds > 2 && *bytes <= (*rounds * ROUND_BYTES).min(self.setup.bytes_max / 8) {
                self.need_whole(name.clone());
            }
        }
        self.run.guesses.get(&guessed).cloned().unwrap_or_else(|| self.reply_if_absent(context, call))
    }

    /// Runs a call that needs the values of several partitions or databases, and stores the keys that it has changed.
    fn call_across(&mut self, context: &mut Context<'_>, call: Call<'_>, partitions: &BTreeSet<PartitionId>) -> Bytes {
        let (mut events, seed) = (Vec::new(), mix(self.setup.seed ^ self.run.calls));
        let reply = self.execute(context, call, partitions, seed, call.writes().then_some(&mut events));
        let mut changed: BTreeMap<(DatabaseNo, &[u8]), Vec<Vec<u8>>> = BTreeMap::new();
        for event in events.iter().filter(|event| event.name != "keymiss") {
            changed.entry((event.database, &event.key)).or_default().push(store::encode_event(event));
        }
        for ((database, key), events) in changed {
            let exported = context.in_database(database, |there| there.keyspace.export(key)).unwrap_or_default();
            let words = [&[][..], key, &exported].into_iter().chain(events.iter().map(Vec::as_slice));
            let words = crate::arguments::Commands::one(words);
            let stored =
                Call { spec: &store::STORE, options: CommandOptions { database, ..call.options }, args: words.get(0) };
            self.record(self.partition_of(key), stored, seed, self.setup.is_exclusive.then_some(false));
        }
        reply
    }
}

/// An encoded error.
pub fn error(text: &str) -> Bytes {
    format!("-{text}\r\n").into()
}

impl Interceptor for Workspace {
    fn run(
        &mut self,
        spec: &'static CommandSpec,
        context: &mut Context<'_>,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> RunOutcome {
        let options = CommandOptions {
            version: out.version(),
            no_touch: context.touch.is_none(),
            database: context.keyspace.database(),
            databases: context.databases,
            ..CommandOptions::default()
        };
        let lacking = self.run.needs.keys.len();
        let mut reply = self.call(context, Call { spec, options, args });
        // A loop that fails on nil would find one key in each run. With the reply for the key before, it goes on.
        if self.runs > RUNS_BEFORE_EXTRAPOLATION {
            if self.run.needs.keys.is_empty() {
                self.run.precedents.insert(spec.id, reply.clone());
            } else if self.run.needs.keys.len() > lacking {
                reply = self.run.precedents.get(&spec.id).cloned().unwrap_or(reply);
            }
        }
        out.raw(&reply);
        RunOutcome { failed: reply.starts_with(b"-"), ..RunOutcome::default() }
    }

    fn must_stop(&mut self, spent: Cost) -> bool {
        self.run.needs_thread |= !self.run.is_offloaded && spent > OFFLOAD_COST;
        if self.run.last_lack.0 != self.run.lacks || spent < self.run.last_lack.1 {
            self.run.last_lack = (self.run.lacks, spent);
        }
        !self.spend(0) || self.run.lacks > 0 && spent - self.run.last_lack.1 > GUESSING_COST_MAX
    }

    fn time_us(&mut self) -> u64 {
        let tick = self.clock_readings.get(self.run.clock_readings).copied().unwrap_or_else(self.setup.read_clock);
        self.run.clock_readings += 1;
        if self.clock_readings.len() < self.run.clock_readings.min(CLOCK_READINGS_MAX) {
            self.clock_readings.push(tick);
        }
        tick / (clock::TICKS_PER_MS / 1000)
    }
}
