//! The workspace in which a coordinator runs the commands of a coordinator-run transaction.
//!
//! Small values are copies in a scratch keyspace ([`keys`]). A large one stays in its partition, and a call on it is
//! answered by a dry run there ([`remote`]). Each write becomes a step of its partition's program ([`calls`]). The
//! commands run once, on true replies: where an input is missing they wait, and a [`script`] is suspended. Each round
//! also asks for what the next calls will probably need ([`foresight`]).

pub(super) mod accesses;
mod calls;
pub(crate) mod decompose;
mod foresight;
mod keys;
mod operands;
mod remote;
pub(super) mod scratch;
mod script;
mod search;
mod whole_database;

use super::supply::{Demand, Item, Supply};
use crate::arguments::Commands;
use crate::replies::replies_of;
use crate::watched_keys::Name;
use bytes::{Bytes, BytesMut};
use foresight::Foresight;
use larder_base::clock::{self, Tick, UnixMs};
use larder_base::env::Env;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_base::limits::{REPLY_BYTES_MAX, TRANSACTION_KEYS_MAX, TRANSACTION_ROUNDS_MAX};
use larder_base::random::mix;
use larder_engine::exec::cost::{Cost, OFFLOAD_COST};
use larder_engine::exec::effects::is_message;
use larder_engine::exec::encoded_batch::{BatchReader, CommandOptions, Confinement};
use larder_engine::exec::events::PendingMessage;
use larder_engine::exec::run::{RunOutcome, run_one};
use larder_engine::scripting::runner::KILLED;
use larder_engine::scripts::Scripts;
use larder_engine::scripts::limits::WaitClock;
use larder_engine::services::transactional;
use larder_engine::{CommandSpec, Context};
use larder_keyspace::key_map::KeyMap;
use larder_keyspace::transactions::Conditions;
use larder_keyspace::{HashSeed, Keyspace, reclaim};
use larder_protocol::{Args, ReplyBuffer};
use larder_replication::partition::Replies;
use scratch::ScratchPool;
use script::{Ended, Script, Suspension};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use tokio::sync::{mpsc, oneshot};

/// A scratch keyspace with more keys is not freed on a thread that serves connections.
const FREED_KEYS_MAX: usize = 1024;

/// The inputs that stay the same when a workspace's commands are run again.
pub(super) struct Setup {
    pub commands: Vec<Arc<Command>>,
    pub scripts: Arc<Scripts>,
    pub scratch_pool: Arc<ScratchPool>,
    pub client: ClientId,
    pub env: Env,
    pub waits: Arc<WaitClock>,
    pub hash_seed: HashSeed,
    pub seed: u64,
    pub level: FeatureLevel,
    /// See [`Context::held_ttls`].
    pub held_ttls: bool,
    pub map: Arc<KeyMap>,
    /// The partitions that the commands may use.
    pub partitions: Vec<PartitionId>,
    /// Whether the commands came on the cluster port.
    pub is_node_wide: bool,
    pub is_exclusive: bool,
    /// Whether keys may be fetched before a script uses them.
    pub anticipates: bool,
    /// Whether keyspace notifications are on, so that the order of writes shows.
    pub notifies: bool,
    /// See [`accesses::are_deferred`].
    pub defers_accesses: bool,
    pub is_full: bool,
    /// The limit for the values, replies and programs together.
    pub bytes_max: usize,
}

impl Setup {
    pub fn commands_of(batch: &[u8]) -> Vec<Arc<Command>> {
        let (mut reader, mut commands) = (BatchReader::new(batch), Vec::new());
        while let Ok(Some(command)) = reader.next_command() {
            let CommandOptions { version, no_touch, database, databases, user, .. } = command.options;
            let user = if command.spec.needs_user() { user } else { Default::default() };
            let options = CommandOptions { version, no_touch, database, databases, user, ..Default::default() };
            commands.push(Arc::new(Command::new(command.spec, options, command.args.iter())));
        }
        commands
    }

    pub fn first_database(&self) -> DatabaseNo {
        self.commands.first().map(|command| command.options.database).unwrap_or_default()
    }

    /// The context of the command at position `number`.
    fn context<'a>(&'a self, keyspace: &'a mut Keyspace, number: usize, tick: Tick) -> Context<'a> {
        let options = self.commands[number].options;
        keyspace.select(options.database);
        Context {
            touch: (!options.no_touch).then_some(tick),
            databases: options.databases,
            seed: mix(self.seed.wrapping_add(number as u64)),
            scripts: Some(&self.scripts),
            client: self.client,
            user: options.user,
            confinement: self.confinement(),
            is_full: self.is_full,
            level: self.level,
            held_ttls: self.held_ttls,
            ..Context::new(keyspace, clock::ms_of(tick))
        }
    }

    fn confinement(&self) -> Confinement {
        if self.is_node_wide { Confinement::ClusterPort } else { Confinement::Final }
    }
}

/// A command that owns its arguments.
pub(super) struct Command {
    spec: &'static CommandSpec,
    options: CommandOptions,
    words: Commands,
}

impl Command {
    fn new<'a>(spec: &'static CommandSpec, options: CommandOptions, words: impl IntoIterator<Item = &'a [u8]>) -> Self {
        Self { spec, options, words: Commands::one(words) }
    }

    fn call(&self) -> Call<'_> {
        Call { spec: self.spec, options: self.options, args: self.words.get(0) }
    }
}

/// A command and its options.
#[derive(Clone, Copy)]
struct Call<'a> {
    spec: &'static CommandSpec,
    options: CommandOptions,
    args: Args<'a>,
}

impl Call<'_> {
    fn writes(&self) -> bool {
        self.spec.handler.data().is_some_and(|(_, writes)| writes)
    }
}

/// Why a run has not reached its end.
pub(super) enum Stop {
    /// The run takes too long for a thread that serves connections.
    NeedsThread,
    /// A command uses a whole database, and so needs partition locks.
    NeedsExclusive,
    TooLarge,
    /// The attempt has ended.
    Cancelled,
}

/// The result of a run.
#[derive(Default)]
pub(super) struct Outcome {
    pub replies: Replies,
    pub programs: BTreeMap<PartitionId, Bytes>,
    /// The commands that publish its messages.
    pub messages: BytesMut,
    pub lookups: RunOutcome,
    pub accesses: accesses::Accesses,
    /// A lower bound on the expiry times of the keys that the run has used.
    pub deadline: UnixMs,
    pub rounds: u64,
    /// The length of the values, dry runs, replies and programs that have travelled.
    pub moved_bytes: u64,
    /// Whether SCRIPT KILL or a script's limit has discarded its writes.
    pub is_discarded: bool,
}

/// What the partitions have supplied.
#[derive(Default)]
pub(super) struct Inputs {
    /// The time by which all calls judge expiry. Without it, each partition's own applies.
    now: Option<UnixMs>,
    conditions: BTreeMap<PartitionId, Conditions>,
    items: HashMap<Name, (Item, UnixMs)>,
    /// The length of the items, and of the dry runs and their replies.
    bytes: usize,
    dry_run_bytes: usize,
    rounds: usize,
}

impl Inputs {
    /// Keeps the items, and returns the replies of dry runs.
    pub fn absorb(&mut self, supply: Supply) -> BTreeMap<PartitionId, Vec<Bytes>> {
        for (partition, conditions) in supply.conditions {
            self.conditions.entry(partition).or_insert(conditions);
        }
        for (name, item, deadline) in supply.items {
            self.bytes += name.1.len() + if let Item::Exported(exported) = &item { exported.len() } else { 0 };
            self.items.insert(name, (item, deadline));
        }
        self.dry_run_bytes += supply.replies.values().flatten().map(Bytes::len).sum::<usize>();
        self.rounds += 1;
        supply.replies
    }

    /// Fixes the time of all calls at the latest partition clock seen so far, and returns it.
    pub fn fix_time(&mut self) -> Option<UnixMs> {
        self.now = self.conditions.values().map(|conditions| conditions.now).max();
        self.now
    }
}

/// The channel on which a run sends its fetch requests.
type Supplier = mpsc::UnboundedSender<(Demand, oneshot::Sender<Supply>)>;

pub(super) struct Workspace {
    pub setup: Arc<Setup>,
    pub inputs: Inputs,
}

impl Workspace {
    pub fn new(setup: Setup) -> Box<Self> {
        Box::new(Self { setup: Arc::new(setup), inputs: Inputs::default() })
    }

    /// Runs the commands from the start. The future must stay on the thread that first polls it.
    pub async fn run(&mut self, tick: Tick, supplier: Supplier, is_offloaded: bool) -> Result<Outcome, Stop> {
        let setup = &self.setup;
        // SCAN needs a region for each partition.
        let regions = if setup.is_exclusive { setup.map.layout.slots.initial } else { 1 };
        let mut run = Run {
            scratch: setup.scratch_pool.take(setup.hash_seed, regions),
            setup,
            inputs: &mut self.inputs,
            supplier,
            tick,
            cost_left: if is_offloaded { Cost::MAX } else { OFFLOAD_COST },
            bytes: 0,
            position: 0,
            foresight: None,
            places: keys::Places::default(),
            writes: calls::Writes::default(),
            databases: whole_database::DatabaseState::default(),
            lookups: RunOutcome::default(),
            accesses: accesses::Accesses::default(),
        };
        let result = run.run_commands().await;
        let scratch = run.scratch;
        if !is_offloaded && scratch.total_len() > FREED_KEYS_MAX {
            reclaim::later(scratch);
        } else {
            setup.scratch_pool.give_back(scratch, self.inputs.items.keys());
        }
        result
    }
}

/// One run of a workspace's commands.
struct Run<'a> {
    setup: &'a Arc<Setup>,
    inputs: &'a mut Inputs,
    supplier: Supplier,
    scratch: Keyspace,
    tick: Tick,
    /// How much more work it may do on this thread.
    cost_left: Cost,
    /// The length of its programs and replies.
    bytes: usize,
    /// The position of the running command.
    position: usize,
    /// Set while a script runs.
    foresight: Option<Foresight>,
    places: keys::Places,
    writes: calls::Writes,
    databases: whole_database::DatabaseState,
    lookups: RunOutcome,
    accesses: accesses::Accesses,
}

impl Run<'_> {
    async fn run_commands(&mut self) -> Result<Outcome, Stop> {
        let setup = self.setup;
        let (mut replies, mut monitored) = (Vec::new(), Vec::new());
        let mut messages: Vec<PendingMessage> = Vec::new();
        for (position, command) in setup.commands.iter().enumerate() {
            self.position = position;
            let reply = match command.spec.handler.data() {
                Some(_) if command.spec.runs_scripts => {
                    let writes_before = self.writes.count;
                    let ended = self.run_script().await?;
                    let has_failed = ended.reply.starts_with(b"-");
                    if ended.is_discarded && (self.writes.count > writes_before || !has_failed) {
                        let reply = if has_failed { ended.reply } else { error(KILLED) };
                        let replies = replies_of(setup.commands.iter().map(|_| &reply));
                        return Ok(Outcome { replies, is_discarded: true, ..Outcome::default() });
                    }
                    messages.extend(ended.messages);
                    monitored.extend(ended.monitored.into_iter().map(|call| (position as u32, call)));
                    ended.reply
                }
                Some(handler) if is_message(command.spec) => {
                    let context = setup.context(&mut self.scratch, position, self.tick);
                    let context = Context { messages: Some(&mut messages), ..context };
                    let mut out = ReplyBuffer::new(command.options.version);
                    run_one(command.spec, handler, context, command.call().args, &mut out, REPLY_BYTES_MAX);
                    out.take()
                }
                _ => self.call(command.call()).await?,
            };
            self.charge(reply.len())?;
            replies.push(reply);
        }
        let mut outcome = Outcome {
            replies: Replies { calls: (!monitored.is_empty()).then(|| Box::new(monitored)), ..replies_of(replies) },
            programs: self.take_programs()?,
            lookups: self.lookups,
            accesses: accesses::take(self),
            deadline: self.places.deadline.unwrap_or(UnixMs::MAX),
            rounds: self.inputs.rounds as u64,
            ..Outcome::default()
        };
        let written: usize = outcome.programs.values().map(Bytes::len).sum();
        outcome.moved_bytes = (self.inputs.bytes + self.inputs.dry_run_bytes + written) as u64;
        messages.iter().for_each(|message| transactional::encode(message, &mut outcome.messages));
        Ok(outcome)
    }

    async fn run_script(&mut self) -> Result<Ended, Stop> {
        let is_on_core = self.cost_left != Cost::MAX;
        let mut script =
            Script::new(Arc::clone(self.setup), self.position, self.tick, is_on_core).ok_or(Stop::TooLarge)?;
        self.foresight = Some(Foresight::new(&self.setup.commands[self.position]));
        let result = self.answer_calls(&mut script).await;
        self.foresight = None;
        // A script that was just killed must not restart. The empty reply makes the caller discard all writes.
        result.or_else(|stop| {
            script
                .abort()
                .filter(|ended| ended.is_discarded)
                .map(|ended| Ended { reply: Bytes::new(), ..ended })
                .ok_or(stop)
        })
    }

    async fn answer_calls(&mut self, script: &mut Script) -> Result<Ended, Stop> {
        let (mut reply, mut spent_before) = (Bytes::new(), 0);
        loop {
            reply = match script.resume(reply) {
                Ok(ended) => return Ok(ended),
                Err(Suspension::Call(command)) => {
                    self.foresight.iter_mut().for_each(|foresight| foresight.note_call(&command));
                    let reply = self.call(command.call()).await?;
                    self.foresight.iter_mut().for_each(|foresight| foresight.note_reply(&reply));
                    reply
                }
                Err(Suspension::Spent(spent)) => {
                    self.spend(spent.saturating_sub(std::mem::replace(&mut spent_before, spent)))?;
                    if self.supplier.is_closed() {
                        return Err(Stop::Cancelled);
                    }
                    Bytes::new()
                }
            };
        }
    }

    /// Sends a fetch request, and waits for the result. Returns the replies of its dry runs.
    async fn demand(&mut self, demand: Demand) -> Result<BTreeMap<PartitionId, Vec<Bytes>>, Stop> {
        let (reply, supply) = oneshot::channel();
        self.inputs.dry_run_bytes += demand.dry_run_bytes();
        self.supplier.send((demand, reply)).map_err(|_| Stop::Cancelled)?;
        let replies = self.inputs.absorb(self.setup.waits.measure(supply).await.map_err(|_| Stop::Cancelled)?);
        if self.inputs.items.len() > TRANSACTION_KEYS_MAX || self.inputs.rounds > TRANSACTION_ROUNDS_MAX {
            return Err(Stop::TooLarge);
        }
        self.charge(0).map(|()| replies)
    }

    fn bytes_left(&self) -> Option<usize> {
        self.setup.bytes_max.checked_sub(self.inputs.bytes + self.bytes)
    }

    fn charge(&mut self, bytes: usize) -> Result<(), Stop> {
        self.bytes += bytes;
        self.bytes_left().map(drop).ok_or(Stop::TooLarge)
    }

    /// Adds to the estimated cost, before the work is done.
    fn spend(&mut self, cost: Cost) -> Result<(), Stop> {
        if self.cost_left != Cost::MAX {
            self.cost_left = self.cost_left.checked_sub(cost).ok_or(Stop::NeedsThread)?;
        }
        Ok(())
    }

    /// The commands that follow the running one: those of the transaction, or what a script is expected to call.
    fn upcoming(&self, count: usize) -> Vec<Arc<Command>> {
        match &self.foresight {
            Some(foresight) => foresight.next_calls(count),
            None => {
                let rest = self.setup.commands[self.position + 1..].iter();
                rest.take_while(|command| !command.spec.runs_scripts).take(count).cloned().collect()
            }
        }
    }
}

/// An encoded error.
fn error(text: &str) -> Bytes {
    format!("-{text}\r\n").into()
}

fn is_error(reply: &[u8]) -> bool {
    reply.starts_with(b"-")
}
