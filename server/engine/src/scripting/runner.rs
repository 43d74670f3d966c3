//! Executes the commands that a script calls.

use super::pace::Pace;
use super::savepoint::Savepoint;
use crate::Context;
use crate::acl::denials::Origin;
use crate::acl::{Call, User};
use crate::bus::message::Message;
use crate::client::address::Address;
use crate::client::client_memory::ClientMemory;
use crate::client::{Client, PortKind, monitors};
use crate::exec::cost::{self, Cost};
use crate::exec::encoded_batch::{CommandOptions, Confinement};
use crate::exec::number;
use crate::exec::run::{Interceptor, RunOutcome, run_one};
use crate::flow::Flow;
use crate::node::session::Session;
use crate::node::{ConnectionContext, OnConnection, node_of};
use crate::scripts::Scripts;
use crate::scripts::limits::ScriptRun;
use crate::scripts::vm::log;
use crate::services::{access, transactional};
use crate::spec::InScripts;
use crate::spec::key_positions::key_positions;
use crate::spec::lookup::{CommandEntry, Lookup};
use futures::FutureExt;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{DatabaseNo, UserNo};
use larder_base::limits::REPLY_BYTES_MAX;
use larder_base::planted::{Bug, planted};
use larder_config::OomCause;
use larder_keyspace::Extent;
use larder_keyspace::key_map::Ownership;
use larder_lua::{Host, LogLevel};
use larder_protocol::{Args, Flags, ReplyBuffer, slot_of};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Estimated cost of a command that is about the node.
const NODE_COMMAND: Cost = 50_000;
/// The error that aborts a script so that it can be restarted on an offload thread.
const AGAIN: &str = "AGAIN";
/// A distributed script is registered as long-running once it has waited for this long.
const WAITED_LONG: Duration = Duration::from_millis(100);
pub const KILLED: &str = "ERR Script killed by user with SCRIPT KILL...";
/// The limits that Redis does not have. A script that has met one is undone, even if it has caught the error.
const NO_MEMORY: &str = "ERR not enough memory for the script or its reply";
const LONG_REPLY: &str = "ERR the reply is longer than the memory that a script may have";
const MANY_MESSAGES: &str = "ERR the script has published more than one request may";
const TOO_MUCH: &str = "ERR the script has written more than one request may; see maxmemory-clients";
const TOO_LONG: &str = "ERR the value would be longer than maxmemory allows";
pub const NON_LOCAL: &str = "ERR Script attempted to access a non local key in a cluster node";
const FORBIDDEN: &str = "ERR This Redis command is not allowed from script";
/// Limit for the memory of a script's messages, which are buffered until it ends.
const PUBLISHED_BYTES_MAX: usize = 256 * 1024 * 1024;
/// Memory overhead per buffered message.
const MESSAGE_BYTES: usize = 96;

/// What a script may do.
#[derive(Debug, Clone, Copy)]
pub struct Permits<'a> {
    pub writes: bool,
    /// Whether it may run commands that need memory.
    pub growth: bool,
    /// The first of its keys, whose slot it may use.
    pub key: Option<&'a [u8]>,
    /// Whether it may use keys of other slots, too.
    pub any_slot: bool,
}

/// How a run has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Done {
        was_slow: bool,
    },
    /// It was rolled back, since it is tentative and has left its slot.
    LeftSlot,
    /// It was rolled back, and has to run on an offload thread.
    MustRestart,
    /// It was rolled back, since it has met the limit that has this error.
    MetLimit(&'static str),
}

/// The host of a running script.
pub struct Runner<'c, 'k> {
    context: &'c mut Context<'k>,
    scripts: &'c Scripts,
    permits: Permits<'c>,
    database: DatabaseNo,
    /// Number of commands called, for their seeds.
    calls: u64,
    wrote: bool,
    /// The memory of the partition's items before its first write.
    memory_before: usize,
    /// The length of its writes, if they are kept for other replicas or the write-ahead log.
    logged_bytes: usize,
    /// Memory of the messages that it has recorded.
    published_bytes: usize,
    pace: Pace<'k>,
    /// The running function and its command; `None` for a script.
    function: Option<(&'c str, Args<'c>)>,
    /// Set once the script is registered as long-running.
    run: Option<Arc<ScriptRun>>,
    /// The user whose permissions apply; `None` if unrestricted.
    user: Option<Arc<User>>,
    /// Set in a distributed transaction.
    interceptor: Option<&'k dyn Interceptor>,
    /// Set if the script may be rolled back.
    savepoint: Option<Savepoint>,
    /// The error of the first limit that it has met.
    limit: Option<&'static str>,
    is_tentative: bool,
    /// Whether a tentative script has left its slot. It is aborted, and its further calls fail.
    has_left: bool,
    /// Whether the script was aborted for a restart on an offload thread.
    must_restart: bool,
    /// The first key of another slot that it has used.
    pub elsewhere: Option<Vec<u8>>,
}

impl Drop for Runner<'_, '_> {
    fn drop(&mut self) {
        if let Some(run) = &self.run {
            self.scripts.running.remove(run);
            // Only now is it certain, and the script may have ended before it has noticed.
            self.interceptor.filter(|_| run.is_killed()).inspect(|interceptor| interceptor.discard_writes());
        }
    }
}

impl<'c, 'k> Runner<'c, 'k> {
    pub fn new(
        context: &'c mut Context<'k>,
        scripts: &'c Scripts,
        permits: Permits<'c>,
        function: Option<(&'c str, Args<'c>)>,
    ) -> Self {
        let database = context.keyspace.database();
        let user = (context.user != UserNo::default()).then(|| {
            let known = node_of(scripts).and_then(|node| node.clients().access.numbered(context.user));
            // The user was deleted, or has not reached this node yet.
            known.unwrap_or_else(|| Arc::new(User::new(Vec::new(), context.user)))
        });
        let is_tentative = context.confinement == Confinement::Tentative && !permits.any_slot;
        let (interceptor, may_restart) = (context.interceptor.take(), context.may_restart_offloaded);
        let is_on_core = interceptor.map_or(may_restart, Interceptor::is_on_core);
        let boot_ns = scripts.host().map_or(larder_base::clock::boot_ns as fn() -> u64, |host| host.env.boot_ns);
        Self {
            savepoint: (is_tentative || may_restart || context.level >= FeatureLevel::UNDONE_REQUESTS)
                .then(|| Savepoint::new(context)),
            limit: None,
            is_tentative,
            has_left: false,
            interceptor,
            context,
            scripts,
            permits,
            database,
            calls: 0,
            wrote: false,
            memory_before: 0,
            logged_bytes: 0,
            published_bytes: 0,
            pace: Pace::begin(is_on_core, boot_ns, interceptor.map(Interceptor::waits)),
            function,
            run: None,
            user,
            must_restart: false,
            elsewhere: None,
        }
    }

    /// Ends the script, and keeps or undoes its changes.
    pub fn end(mut self) -> Ending {
        let has_effects = self.wrote || self.published_bytes > 0;
        let limit = self.limit.filter(|_| has_effects && self.context.level >= FeatureLevel::UNDONE_REQUESTS);
        self.interceptor.filter(|_| limit.is_some()).inspect(|interceptor| interceptor.discard_writes());
        match self.savepoint.take() {
            Some(savepoint) if self.has_left || self.must_restart || limit.is_some() => {
                savepoint.rollback(self.context)
            }
            Some(savepoint) => savepoint.release(self.context),
            None => {}
        }
        self.context.spent = self.pace.running_ns().max(self.pace.spent);
        match () {
            () if self.must_restart => Ending::MustRestart,
            () if self.has_left => Ending::LeftSlot,
            () if let Some(error) = limit => Ending::MetLimit(error),
            // On a core, the time of one run says little: the thread may have been preempted.
            () => {
                let was_long = self.pace.is_expensive() || self.pace.has_read_much();
                Ending::Done { was_slow: was_long || !self.pace.is_on_core && self.pace.is_overdue() }
            }
        }
    }

    /// Aborts a script on a core, so that it runs again on an offload thread.
    fn restart(&mut self) {
        match self.interceptor {
            Some(interceptor) => _ = interceptor.must_stop(Cost::MAX),
            None => self.must_restart = !self.has_left,
        }
    }

    /// Notes a limit that the script has met, and returns its error.
    fn meet(&mut self, limit: &'static str) -> &'static str {
        self.limit.get_or_insert(limit);
        limit
    }

    /// Registers the script as long-running, and returns whether it was killed.
    fn is_killed(&mut self) -> bool {
        let run = self.run.get_or_insert_with(|| {
            // Encoded commands omit their names.
            let name = |word: &[u8]| if word.is_empty() { b"fcall".to_vec() } else { word.to_vec() };
            let command =
                |args: Args<'_>| args.iter().take(1).map(name).chain(args.iter().skip(1).map(<[u8]>::to_vec)).collect();
            let function = self.function.map(|(name, args)| (name.to_owned(), command(args)));
            self.scripts.running.add(Instant::now(), self.wrote && self.interceptor.is_none(), function)
        });
        self.interceptor.inspect(|interceptor| run.exclude_waits(interceptor.waits()));
        run.is_killed()
    }

    /// The command that `args` call, if the script may do so.
    fn admit(&mut self, args: Args<'_>) -> Result<&'static CommandEntry, &'static str> {
        let known = |entry: &&CommandEntry| entry.spec.level <= self.context.level;
        let entry = Lookup::for_clients().find(args).ok().filter(known);
        let entry = entry.ok_or("ERR Unknown Redis command called from script")?;
        if !entry.spec.arity_at(|| self.context.level).allows(args.len()) {
            return Err("ERR Wrong number of args calling Redis command from script");
        }
        if entry.has(Flags::NOSCRIPT) {
            return Err(FORBIDDEN);
        }
        if !self.permits.writes && (entry.is_write() || entry.spec.paused_as_write) {
            let follows =
                node_of(self.scripts).is_some_and(|it| it.clients().following.is_active((it.env().boot_ns)()));
            return Err(match follows {
                true => "READONLY You can't write against a read only replica.",
                false => "ERR Write commands are not allowed from read-only scripts.",
            });
        }
        // A script that has already written continues although memory is full, up to the limit of a request.
        if !self.permits.growth && !self.wrote && entry.has(Flags::DENYOOM) {
            return Err(node_of(self.scripts)
                .map_or(OomCause::Limit, |node| node.settings().live().oom_cause())
                .error());
        }
        if self.wrote && entry.is_write() && self.has_written_too_much(entry) {
            return Err(self.meet(TOO_MUCH));
        }
        Ok(entry)
    }

    /// Whether a key is in the script's slot, or in its partition of affinity groups, and is not migrating.
    fn is_within_reach(&self, key: &[u8]) -> bool {
        let (keyspace, is_in_slot) = (&*self.context.keyspace, || self.permits.key.map(slot_of) == Some(slot_of(key)));
        let Some(own) = keyspace.ownership() else { return is_in_slot() };
        let locks = keyspace.transactions();
        (own.owns(key) && !(locks.has_locks() && locks.is_locked(key, None)) || planted(Bug::ScriptIgnoresKeyMap))
            && (self.is_tentative && own.map.holds_groups(own.partition) || is_in_slot())
    }

    /// Checks that a command stays within the script's reach, unless the partition holds all keys.
    fn confine(&mut self, entry: &CommandEntry, args: Args<'_>) -> Result<(), &'static str> {
        if self.elsewhere.is_some() {
            return Ok(());
        }
        let mut keys = key_positions(entry.spec.keys, args).filter_map(|at| args.get(at));
        let own = self.permits.key;
        let elsewhere = keys.find(|key| own != Some(*key) && !self.is_within_reach(key));
        if self.permits.any_slot {
            self.elsewhere = elsewhere.filter(|_| self.interceptor.is_none()).map(<[u8]>::to_vec);
            return Ok(());
        }
        let leaves = elsewhere.is_some()
            || match self.context.confinement {
                Confinement::ClusterPort => entry.is_everywhere() && entry.is_write(),
                // A tentative SCAN leaves all the same, since its cursor may come from a scan of all partitions.
                Confinement::Final if entry.is_scan() => !lists_slot_of(own, scan_pattern(args)),
                _ if entry.spec.lists_keys() => {
                    let is_divided = |(ownership, pattern): (&Ownership, _)| {
                        !ownership.owns(pattern) || ownership.map.divides_tag(pattern)
                    };
                    !lists_slot_of(own, args.get(1))
                        || self.context.keyspace.ownership().zip(args.get(1)).is_some_and(is_divided)
                }
                Confinement::Final => entry.is_everywhere(),
                Confinement::Tentative => {
                    entry.is_everywhere()
                        || entry.spec.reaches.is_some_and(|reaches| reaches(args))
                        || entry.spec.name == "info" && counts_keys(args)
                }
            };
        self.has_left |= leaves && self.is_tentative;
        if leaves || self.has_left { Err(NON_LOCAL) } else { Ok(()) }
    }

    /// Nothing is evicted or logged while a script runs, so what it writes adds to what the node holds.
    fn has_written_too_much(&mut self, entry: &CommandEntry) -> bool {
        let bytes_max = self.scripts.request_bytes_max();
        if bytes_max == REPLY_BYTES_MAX {
            return self.logged_bytes > bytes_max;
        }
        // A leader holds logged writes twice as often as a reply: as items, in its log, and on their way to each
        // follower.
        self.logged_bytes > bytes_max / 2
            || entry.has(Flags::DENYOOM) && self.context.keyspace.measure() > self.memory_before + bytes_max
    }

    /// Whether the script's user may run a command; otherwise the text of the error.
    fn permit(&self, entry: &CommandEntry, args: Args<'_>) -> Result<(), Vec<u8>> {
        let Some(user) = &self.user else { return Ok(()) };
        let call = Call { entry, args, database: self.database };
        user.check(&call).map_err(|refused| {
            if let Some(node) = node_of(self.scripts) {
                let client = access::client_of(&*node, self.context.client);
                access::note(&*node, refused.denial(&call, &user.name, Origin::Lua), client.as_deref());
            }
            [b"ERR ACL failure in script: ", &refused.text(&call, &user.name, false)[..]].concat()
        })
    }

    fn data(&mut self, entry: &CommandEntry, args: Args<'_>, reply: &mut ReplyBuffer) -> bool {
        let Some(run) = crate::internal::in_script(entry.spec, self.context.level).handler.data() else { return false };
        self.context.keyspace.select(self.database);
        if !self.afford(entry, args, run.1) {
            self.must_restart = true;
            reply.error(AGAIN);
            return true;
        }
        let context = &mut *self.context;
        let seed = match &context.effects {
            Some(effects) if run.1 => effects.seed(),
            _ => crate::exec::effects::seed_of(context.seed, self.calls),
        };
        self.calls += 1;
        if run.1 && !self.wrote {
            self.memory_before = context.keyspace.measure();
            self.savepoint.iter_mut().for_each(|savepoint| savepoint.prepare_write(context));
        }
        let options = CommandOptions {
            version: reply.version(),
            no_touch: context.touch.is_none(),
            database: self.database,
            databases: context.databases,
            user: if entry.spec.needs_user() { context.user } else { UserNo::default() },
            ..CommandOptions::default()
        };
        let reply_bytes_max = match context.may_restart_offloaded {
            true => cost::REPLY_BYTES_MAX,
            // A longer reply would not fit into the interpreter.
            false => self.scripts.heap_bytes_max.load(Ordering::Relaxed),
        };
        let inner = context.for_script_call(seed);
        let counted = self.scripts.count_call(entry.index);
        let ran = match self.interceptor {
            Some(interceptor) => {
                interceptor.run(crate::internal::in_script(entry.spec, inner.level), options, args, reply);
                RunOutcome { failed: reply.as_slice().starts_with(b"-"), ..RunOutcome::default() }
            }
            None => run_one(entry.spec, run, inner, args, reply, reply_bytes_max),
        };
        if ran.cut {
            self.must_restart |= context.may_restart_offloaded;
            reply.truncate(0);
            reply.error(self.limit.get_or_insert(LONG_REPLY));
        } else if ran.failed && self.wrote && reply.as_slice().starts_with(b"-OOM ") {
            reply.truncate(0);
            reply.error(self.limit.get_or_insert(TOO_LONG));
        }
        counted.end(ran.failed);
        context.hits += ran.hits;
        context.misses += ran.misses;
        *context.changes.get_or_insert(0) += ran.changes;
        if run.1 {
            self.wrote = true;
            // A distributed script has changed nothing until it commits.
            if let (Some(run), None) = (&self.run, self.interceptor) {
                run.wrote.store(true, Ordering::Relaxed);
            }
            if let Some(effects) = &mut context.effects {
                let before = effects.batch().len();
                match ran.aftermath {
                    None => effects.note(entry.spec, options, args),
                    Some(aftermath) => aftermath.record(effects, entry.spec, options, args),
                }
                self.logged_bytes += effects.batch().len() - before;
            }
        }
        true
    }

    /// Adds the cost of a command. Returns false if the script has to be restarted on an offload thread for it.
    fn afford(&mut self, entry: &CommandEntry, args: Args<'_>, writes: bool) -> bool {
        let keyspace = &self.context.keyspace;
        self.pace.spend(match cost::depends_on_keys(entry.spec) {
            true => cost::of(entry.spec, args, keyspace),
            false => cost::COMMAND,
        });
        if writes && self.savepoint.is_some() {
            self.pace.spend(cost::under_savepoint(entry.spec, args, keyspace));
        }
        !self.context.may_restart_offloaded || !self.pace.is_expensive()
    }

    /// Executes a command that does not access data.
    fn other(&mut self, entry: &CommandEntry, args: Args<'_>, reply: &mut ReplyBuffer) {
        match entry.spec.in_scripts {
            InScripts::Answered(_)
                if let Some(interceptor) = self.interceptor
                    && entry.name == "time" =>
            {
                let us = interceptor.time_us();
                reply.array_header(2);
                [us / 1_000_000, us % 1_000_000].iter().for_each(|part| reply.bulk(part.to_string().as_bytes()));
            }
            InScripts::Answered(answer) => {
                if let Err(error) = answer(args, reply) {
                    error.write(reply);
                }
            }
            InScripts::Select => match number::database(&args[1], self.context.databases) {
                Ok(database) => {
                    self.database = database;
                    reply.ok();
                }
                Err(error) => error.write(reply),
            },
            InScripts::Publish(topic) => self.publish(Message::new(topic, &args[1], &args[2]), reply),
            InScripts::AsOnConnection if self.as_on_connection(entry, args, reply) => {}
            InScripts::AsOnConnection | InScripts::Refused => reply.error(FORBIDDEN),
        }
    }

    /// Runs a command that is about the node. False if its reply would have to be waited for.
    fn as_on_connection(&mut self, entry: &CommandEntry, args: Args<'_>, reply: &mut ReplyBuffer) -> bool {
        let (Some(OnConnection(run)), Some(node)) = (OnConnection::of(entry.spec), node_of(self.scripts)) else {
            return false;
        };
        let nobody = (Ipv4Addr::UNSPECIFIED, 0).into();
        let client = Client::new(
            0,
            Address::Tcp(nobody),
            Address::Tcp(nobody),
            0,
            ClientMemory::new(Arc::default(), Arc::default()),
        );
        let mut session = Session::new(Arc::new(client), PortKind::Client, true);
        session.version = reply.version();
        let mut stats = node.clients().cached_stats.read().clone();
        // As for DBSIZE, the keys are those that the script can reach, as they are now. Where it may not call DBSIZE,
        // they stay those of the node.
        if self.interceptor.is_none() && (self.permits.any_slot || self.context.confinement == Confinement::ClusterPort)
        {
            stats.keyspace.databases = self.context.keyspace.stats(self.context.now).into_iter().collect();
        }
        session.in_script = Some(Box::new(stats));
        self.pace.spend(NODE_COMMAND);
        let mark = reply.len();
        match run(&mut ConnectionContext { session: &mut session, node: &node }, args, reply) {
            Ok(Flow::Done) => true,
            Ok(Flow::Wait(later)) => later.now_or_never().map(|later| reply.raw(&later)).is_some(),
            Ok(Flow::Close) => false,
            Err(error) => {
                reply.truncate(mark);
                error.write(reply);
                true
            }
        }
    }

    /// Records a message, which is sent when the script commits, and replies with the number of its receivers.
    fn publish(&mut self, message: Message<'_>, reply: &mut ReplyBuffer) {
        let bytes_max = PUBLISHED_BYTES_MAX.min(self.scripts.request_bytes_max());
        if self.published_bytes > bytes_max {
            return reply.error(self.meet(MANY_MESSAGES));
        }
        let receivers = match transactional::record(self.context, message) {
            Ok(receivers) => receivers,
            Err(error) => return error.write(reply),
        };
        if receivers.is_some() {
            self.published_bytes += message.bytes() + MESSAGE_BYTES;
        }
        reply.integer(receivers.map_or(0, |[here, elsewhere]| here + elsewhere) as i64);
    }
}

impl Host for Runner<'_, '_> {
    fn call(&mut self, args: Args<'_>, reply: &mut ReplyBuffer) {
        if self.interceptor.is_some_and(|interceptor| interceptor.waits().total() > WAITED_LONG) && self.is_killed() {
            return reply.error(KILLED);
        }
        match self.admit(args) {
            _ if self.must_restart => reply.error(AGAIN),
            Ok(entry) => {
                if let Err(text) = self.permit(entry, args) {
                    return reply.error_bytes(&text);
                }
                if let Err(text) = self.confine(entry, args) {
                    return reply.error(text);
                }
                if self.scripts.is_monitored()
                    && let Some(node) = node_of(self.scripts)
                {
                    let calls = monitors::note_call(self.database, entry, args);
                    calls.iter().for_each(|call| node.show_to_monitors(call));
                }
                if !self.data(entry, args, reply) {
                    self.other(entry, args, reply);
                }
                self.pace.note_reply(reply.as_slice());
                if self.pace.is_on_core && self.pace.has_read_much() {
                    self.restart();
                    reply.truncate(0);
                    reply.error(AGAIN);
                }
            }
            Err(text) => reply.error(text),
        }
    }

    fn may_call(&self, args: Args<'_>) -> Option<bool> {
        let entry = Lookup::for_clients().find(args).ok()?;
        let call = Call { entry, args, database: self.database };
        Some(self.user.as_ref().is_none_or(|user| user.check(&call).is_ok()))
    }

    fn log(&mut self, level: LogLevel, text: &[u8]) {
        log(level, text);
    }

    fn interrupted(&mut self) -> Option<&'static str> {
        if self.has_left {
            return Some(NON_LOCAL);
        }
        self.pace.note_check();
        let is_too_long = self.interceptor.is_none() && self.pace.is_expensive();
        if self.pace.is_on_core && (is_too_long || self.pace.is_overdue()) {
            self.restart();
        }
        if self.must_restart || self.interceptor.is_some_and(|interceptor| interceptor.must_stop(self.pace.spent)) {
            return Some(AGAIN);
        }
        (!self.pace.is_on_core && self.is_killed()).then_some(KILLED)
    }

    fn is_brief(&self) -> bool {
        self.pace.is_on_core
    }

    fn note_outgrown(&mut self) {
        if self.pace.is_on_core { self.restart() } else { _ = self.meet(NO_MEMORY) }
    }
}

/// The pattern of SCAN. The last one counts.
fn scan_pattern(args: Args<'_>) -> Option<&[u8]> {
    let option = (2..args.len()).step_by(2).rfind(|at| args[*at].eq_ignore_ascii_case(b"match"));
    args.get(option? + 1)
}

/// Whether a pattern matches only keys in the slot of `key`, because its hash tag comes before any wildcard.
fn lists_slot_of(key: Option<&[u8]>, pattern: Option<&[u8]>) -> bool {
    let (Some(key), Some(pattern)) = (key, pattern) else { return false };
    let literal = pattern.split(|byte| b"*?[\\".contains(byte)).next().unwrap_or_default();
    let behind_brace = literal.splitn(2, |byte| *byte == b'{').nth(1).unwrap_or_default();
    let has_tag = behind_brace.iter().position(|byte| *byte == b'}').is_some_and(|length| length > 0);
    has_tag && slot_of(literal) == slot_of(key)
}

/// Whether INFO with these arguments includes the number of keys.
fn counts_keys(args: Args<'_>) -> bool {
    let sections = ["keyspace", "default", "all", "everything"];
    let has_keys = |word: &[u8]| sections.iter().any(|section| word.eq_ignore_ascii_case(section.as_bytes()));
    args.len() == 1 || args.iter().skip(1).any(has_keys)
}

/// Whether the partition holds the whole keyspace. A tentative script comes from a node that knows of other partitions,
/// so this one may merely have lost its key map.
pub fn holds_all(context: &Context<'_>) -> bool {
    context.keyspace.extent() == Extent::All
        || context.confinement != Confinement::Tentative && context.keyspace.holds_all_at(context.level)
}
