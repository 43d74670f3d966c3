//! Blocked commands (BLPOP and its kin), which wait at a partition until they can be served.
//!
//! ```text
//!  wait --attempt: null--> queue of each key <--touched-- keyspace <-- any mutation
//!                             |  in order of arrival
//!                             +--> solo:   attempts run under the lock hold that touched the key
//!                             +--> leader: a round of attempts, one sub-batch, proposed by the unblock task
//! ```
//! The queues are part of the partition's state, so an attempt and entering the queue are one atomic step. They are
//! served when the lock is released (by [`Partition::lock`]'s guard): after a command, a transaction or an entry, never
//! in the middle of one. They are also served between the requests of [`pipelines`].
//!
//! A leader has one round of attempts in flight at a time, as one sub-batch in order of arrival; keys that are touched
//! meanwhile trigger the next round. So no command overtakes another, and a command keeps its place if another client
//! was faster. Only the serving replica decides whether a command was served: one that is refused before an attempt was
//! proposed certainly was not.
//!
//! An element popped for a client whose node has died is lost. So before a round, the unblock task probes the origin
//! nodes of its commands, and skips the commands of a node until that node answers.

pub mod pipelines;
mod queue;
#[cfg(test)]
pub(crate) mod tests;
mod timed_attempts;
mod unblock_task;

pub(crate) use queue::Waiters;

use super::reply_guard::{Output, ReplyGuard};
use super::{Partition, PartitionState, Refusal, Replies, Role, SubBatchOutcome, lock_queue};
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use larder_base::clock;
use larder_base::ids::{ClientId, DatabaseNo, NodeNo};
use larder_base::limits::REPLY_BYTES_MAX;
use larder_engine::CommandError;
use larder_engine::exec::encoded_batch::{self, BatchReader, CommandOptions};
use larder_engine::exec::invocation::{Caller, DataCommand, Invocation, ReplyLimit};
use larder_engine::exec::settle::SETTLE;
use larder_engine::internal::request_id::RequestId;
use larder_engine::internal::transaction::{claims, program, reads};
use larder_engine::spec::blocking::{self, AttemptsFn, Blocking, WaitFor};
use larder_protocol::{Args, Flags, ProtocolVersion, ReplyBuffer, scan};
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The id that XREAD takes for "the last entry at this moment".
const INSTANT: &[u8] = b"$";

/// `$` is resolved within this time, unless there is no leader.
const PROMPT_MS: u64 = 50;

/// Probes whether a command's origin node still answers.
pub type NodeProbe = Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;

/// A key that a command is blocked on, and its database.
type Awaited = (DatabaseNo, Arc<[u8]>);

/// A blocking command, with its keys and timeout.
#[derive(Clone)]
pub struct BlockedCommand {
    /// The command, as [`encoded_batch`] encodes it.
    batch: Bytes,
    /// Its request id, if another node has sent it.
    request_id: Option<RequestId>,
    blocking: &'static Blocking,
    /// The database of its keys.
    database: DatabaseNo,
    /// The keys that it waits for.
    keys: Vec<Arc<[u8]>>,
    wait: WaitFor,
    version: ProtocolVersion,
    writes: bool,
    grows: bool,
    /// Whether it has unresolved `$` arguments.
    unsettled: bool,
    /// Whether it is an AWAIT, which only wakes the coordinator of a command on several partitions.
    is_turn: bool,
    /// Its arrival time, if this node knows it.
    came: Option<clock::UnixMs>,
    /// Its origin node, if the client is connected to another node.
    home: Option<(NodeNo, NodeProbe)>,
}

impl BlockedCommand {
    /// Decodes an encoded batch of one command. Returns `None` if that is not a blocking command.
    ///
    /// # Errors
    /// If the command's arguments are invalid.
    pub fn read(mut batch: Bytes) -> Result<Option<Self>, CommandError> {
        let mut request_id = None;
        if let Ok(Some(first)) = BatchReader::new(&batch).next_command()
            && let Some((named, _)) = RequestId::read(first.spec, first.args)
        {
            request_id = Some((named, first.bytes));
        }
        let request_id = request_id.map(|(request_id, length)| {
            batch = batch.slice(length..);
            request_id
        });
        let inner = awaited_command(&batch);
        let is_turn = inner.len() != batch.len();
        let mut reader = BatchReader::new(&inner);
        let Ok(Some(command)) = reader.next_command() else { return Ok(None) };
        let Some(blocking) = blocking::of(command.spec) else { return Ok(None) };
        let wait = (blocking.timeout)(command.args)?;
        let (from, to) = (blocking.keys)(command.args);
        let mut seen = BTreeSet::new();
        let keys = command.args.between(from, to).iter().filter(|key| seen.insert(*key)).map(Arc::from).collect();
        let (CommandOptions { version, database, .. }, flags) = (command.options, command.spec.flags);
        let (writes, grows) = (!is_turn && flags.contains(Flags::WRITE), !is_turn && flags.contains(Flags::DENYOOM));
        // `$` may also be the name of a key; resolving then changes nothing.
        let unsettled = !is_turn && blocking.settle.is_some() && command.args.iter().any(|arg| arg == INSTANT);
        Ok(Some(Self {
            batch,
            request_id,
            blocking,
            database,
            keys,
            wait,
            version,
            writes,
            grows,
            unsettled,
            is_turn,
            came: None,
            home: None,
        }))
    }

    /// Records the command's arrival time. While there is no leader to resolve `$`, stream entries may be added.
    pub fn came_at(&mut self, now: clock::UnixMs) {
        self.came = Some(now);
    }

    /// Records the remote origin node, which is probed before anything is popped for the command.
    pub fn came_from(&mut self, node: NodeNo, ask: NodeProbe) {
        self.home = Some((node, ask));
    }

    /// The command's timeout.
    pub fn wait(&self) -> WaitFor {
        self.wait
    }

    /// Whether it may change data.
    pub fn writes(&self) -> bool {
        self.writes
    }

    /// The encoded command, for sending it to another node.
    pub fn batch(&self) -> &Bytes {
        &self.batch
    }

    /// Replaces the encoded command by the same for another scope.
    pub fn set_batch(&mut self, batch: Bytes) {
        self.batch = batch;
    }

    /// The reply after a timeout: a null array, whatever the command waits for, as in Redis.
    pub fn nothing(&self) -> Replies {
        let mut out = ReplyBuffer::new(self.version);
        out.null_array();
        Replies::one(out.take())
    }

    /// Replaces `$` arguments by the ids that they mean at this moment.
    fn settle(&mut self, state: &mut PartitionState, now: clock::UnixMs) {
        let Some(settle) = self.blocking.settle.filter(|_| self.unsettled) else { return };
        let mut reader = BatchReader::new(&self.batch);
        let Ok(Some(command)) = reader.next_command() else { return };
        let options = CommandOptions { no_touch: true, ..command.options };
        let meant = (settle.now)(&mut state.context(now, clock::tick_of(now), options, 0), command.args);
        self.put(meant, now);
    }

    /// The command that asks the leader to resolve the `$` arguments, to be sent before this command blocks there.
    /// `None` if there are none.
    pub fn question(&self) -> Option<Bytes> {
        let mut reader = BatchReader::new(&self.batch);
        let command = reader.next_command().ok().flatten().filter(|_| self.unsettled)?;
        let id = command.spec.id.to_string();
        let words = [b"", id.as_bytes()].into_iter().chain(command.args.iter().skip(1));
        let (mut bytes, mut ranges) = (Vec::new(), Vec::new());
        for word in words {
            ranges.push((bytes.len() as u32, (bytes.len() + word.len()) as u32));
            bytes.extend_from_slice(word);
        }
        let options = CommandOptions { version: ProtocolVersion::Resp2, no_touch: true, ..command.options };
        let mut out = BytesMut::new();
        encoded_batch::encode(&mut out, &SETTLE, options, Args::new(&bytes, &ranges));
        Some(out.freeze())
    }

    /// Applies the leader's reply to [`BlockedCommand::question`]. After an error, each leader resolves the
    /// arguments again.
    pub fn answered(&mut self, reply: &[u8], now: clock::UnixMs) {
        self.unsettled = false;
        let Ok(elements) = scan::elements(reply) else { return };
        let text = |element: &[u8]| {
            let header = scan::header(element).ok()??;
            Some(element.get(header.length..element.len().checked_sub(2)?)?.to_vec())
        };
        let words: Option<Vec<Vec<u8>>> = elements.map(|element| text(element.ok()?)).collect();
        let place = |word: &[u8]| std::str::from_utf8(word).ok()?.parse().ok();
        let meant: Option<Vec<(usize, Vec<u8>)>> = words
            .unwrap_or_default()
            .as_chunks::<2>()
            .0
            .iter()
            .map(|pair| Some((place(&pair[0])?, pair[1].clone())))
            .collect();
        self.put(meant.unwrap_or_default(), now);
    }

    /// Writes the resolved arguments into the command, each at its position.
    fn put(&mut self, mut meant: Vec<(usize, Vec<u8>)>, now: clock::UnixMs) {
        self.unsettled = false;
        if let (Some(came), Some(settle)) = (self.came, self.blocking.settle)
            && now.saturating_sub(came) > PROMPT_MS
        {
            meant.iter_mut().for_each(|(_, value)| *value = (settle.earlier)(value, came, now));
        }
        let mut reader = BatchReader::new(&self.batch);
        let Ok(Some(command)) = reader.next_command() else { return };
        let meant = BTreeMap::from_iter(meant);
        let (mut bytes, mut ranges) = (Vec::new(), Vec::with_capacity(command.args.len()));
        for (at, arg) in command.args.iter().enumerate() {
            let arg = meant.get(&at).map_or(arg, Vec::as_slice);
            let start = bytes.len() as u32;
            bytes.extend_from_slice(arg);
            ranges.push((start, bytes.len() as u32));
        }
        let mut out = BytesMut::new();
        encoded_batch::encode(&mut out, command.spec, command.options, Args::new(&bytes, &ranges));
        self.batch = out.freeze();
    }

    /// Makes one attempt under the lock, and returns the reply.
    fn attempt(&self, state: &mut PartitionState, now: clock::UnixMs, seed: u64) -> Bytes {
        let mut out = ReplyBuffer::default();
        let mut reader = BatchReader::new(&self.batch);
        let Ok(Some(command)) = reader.next_command() else { return Bytes::new() };
        out.set_version(command.options.version);
        let Some(handler) = command.spec.handler.data() else { return Bytes::new() };
        let (caller, options) = (Caller::Batch { is_full: false }, command.options);
        let invocation = Invocation {
            caller,
            client: ClientId::NONE,
            options,
            now,
            tick: clock::tick_of(now),
            seed,
            may_restart_offloaded: false,
        };
        let command = DataCommand { spec: command.spec, handler, args: command.args, key_hash: None };
        let mut guard = if self.writes { ReplyGuard::of(state, &self.batch) } else { ReplyGuard::default() };
        guard.before(0, state, Output { out: &mut out, start: 0, ends: &mut [], effects: None });
        let execution = state.execute(command, invocation, ReplyLimit::Fail(REPLY_BYTES_MAX), None, &mut out);
        let ends = &mut [out.len() as u32];
        guard.after(self.batch.len(), state, Output { out: &mut out, start: 0, ends, effects: None });
        state.count(execution.outcome);
        out.take()
    }

    /// Whether a distributed transaction has locked one of its keys.
    fn is_locked(&self, state: &PartitionState) -> bool {
        claims::conflicts(state.keyspace.transactions(), &self.batch)
    }

    /// Whether an attempt is worth making with what the keys hold now.
    fn is_worth(&self, state: &mut PartitionState, now: clock::UnixMs) -> bool {
        // XREADGROUP fails if its key does not exist, so it need not wait then.
        let always = (self.blocking.worth)(None) > 0;
        state.keyspace.select(self.database);
        always || self.keys.iter().any(|key| state.keyspace.peek(key, now).is_some())
    }
}

/// The blocking command of an encoded batch: the one that an AWAIT stands for, or else the batch itself.
fn awaited_command(batch: &Bytes) -> Bytes {
    match BatchReader::new(batch).next_command() {
        Ok(Some(command)) if command.spec.id == reads::AWAIT.id => {
            batch.slice_ref(program::only_command(&command.args[1]))
        }
        _ => batch.clone(),
    }
}

/// The result of a blocking command's first attempt.
pub enum WaitStart {
    /// The command need not block; this is its reply.
    Done(Replies),
    /// The command is blocked.
    Waits(Ticket),
    /// The command cannot block here; certainly nothing was done.
    Refused(Refusal),
    /// Offloaded work is in progress: try again after [`Partition::turn`].
    Later,
}

/// A command's place in the queues of a partition. Dropping it gives up the place, so that nothing is popped for a
/// disconnected client.
pub struct Ticket {
    partition: Arc<Partition>,
    id: u64,
    outcome: oneshot::Receiver<SubBatchOutcome>,
    /// Whether the passing of time alone may unblock it.
    ripens: bool,
}

impl Ticket {
    /// Waits for the outcome until `over` (the timeout) or `stop` resolves; what `stop` returned is returned as well.
    /// The outcome is then a null reply, unless an attempt is in flight, whose outcome decides.
    pub async fn outcome<T>(
        mut self,
        over: impl Future<Output = ()>,
        stop: impl Future<Output = T>,
    ) -> (SubBatchOutcome, Option<T>) {
        let ripening = async {
            match self.ripens {
                true => timed_attempts::attend(&self.partition, self.id).await,
                false => std::future::pending().await,
            }
        };
        let why = tokio::select! {
            biased;
            outcome = &mut self.outcome => return (outcome.unwrap_or(SubBatchOutcome::Uncertain), None),
            never = ripening => match never {},
            () = over => None,
            why = stop => Some(why),
        };
        if let Some(outcome) = self.partition.withdraw(self.id).await {
            return (outcome, why);
        }
        ((&mut self.outcome).await.unwrap_or(SubBatchOutcome::Uncertain), why)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let id = self.id;
        self.partition.run_or_defer(move |state| state.waiters.forget(id, &mut state.keyspace));
    }
}

impl Partition {
    /// Attempts a command, and puts it into the queues of its keys if it has to wait. `boot_ns` must have been read
    /// after the command was. `$` arguments are replaced by the ids that they mean now, so that they mean the same at
    /// another node.
    pub fn wait(self: &Arc<Self>, wanted: &mut BlockedCommand, now: clock::UnixMs, boot_ns: u64) -> WaitStart {
        let Some(mut guard) = self.enter() else { return WaitStart::Later };
        let state = &mut *guard;
        match state.role {
            Role::Absent => return WaitStart::Refused(Refusal::NoReplica),
            Role::Follower(leader) => return WaitStart::Refused(Refusal::NotLeader(leader)),
            Role::Solo | Role::Leader
                if !state.serves(encoded_batch::scope(&wanted.batch)) || !self.has_node_lease(boot_ns) =>
            {
                return WaitStart::Refused(Refusal::NotLeader(None));
            }
            Role::Solo | Role::Leader
                if wanted.request_id.is_some_and(|request_id| self.fences.shut_out(request_id)) =>
            {
                return WaitStart::Refused(Refusal::Unreachable);
            }
            Role::Solo | Role::Leader if wanted.is_locked(state) => return WaitStart::Refused(Refusal::Locked),
            Role::Solo | Role::Leader if claims::is_misrouted(state.keyspace.ownership(), &wanted.batch) => {
                return WaitStart::Refused(Refusal::Misrouted);
            }
            Role::Solo if wanted.writes && state.is_solo_on_full_disk() => {
                return WaitStart::Refused(Refusal::DiskFull);
            }
            Role::Solo | Role::Leader => {}
        }
        let now = now.max(state.clock);
        let has_lease = state.role == Role::Solo || self.lease_holds(boot_ns);
        let alone = has_lease && !state.has_uncommitted();
        if wanted.blocking.settle.is_some() {
            if !has_lease || state.panic_mark().is_some() {
                // Only a leader with a lease knows what `$` means now.
                return WaitStart::Refused(Refusal::NotLeader(None));
            }
            wanted.settle(state, now);
        }
        let mut pending = false;
        if state.role == Role::Solo || (alone && !wanted.writes) {
            let reply = wanted.attempt(state, now, boot_ns);
            if !blocking::is_null(&reply) || wanted.wait == WaitFor::Nothing {
                return WaitStart::Done(Replies::one(reply));
            }
        } else {
            // Under the lease, an empty key is known to be empty; without it, only a proposal can decide.
            pending = !alone || wanted.is_worth(state, now);
        }
        let (done, outcome) = oneshot::channel();
        let id = state.waiters.add(wanted.clone(), pending, done, &mut state.keyspace);
        if state.role == Role::Leader {
            unblock_task::attend(self, &mut state.waiters);
        }
        drop(guard);
        let ripens = wanted.blocking.ripens.is_some();
        WaitStart::Waits(Ticket { partition: Arc::clone(self), id, outcome, ripens })
    }

    /// [`Partition::wait`], repeated until no offloaded work and no lock is in the way. `read_clocks` returns wall
    /// clock and boot time.
    pub async fn wait_in_turn(
        self: &Arc<Self>,
        wanted: &mut BlockedCommand,
        read_clocks: impl Fn() -> (clock::UnixMs, u64),
    ) -> WaitStart {
        let (mut turn, mut ticket) = (None, None);
        loop {
            let (now, boot_ns) = read_clocks();
            match self.wait(wanted, now, boot_ns) {
                WaitStart::Later => {
                    drop(turn.take());
                    turn = self.turn().await;
                }
                WaitStart::Refused(Refusal::Locked) => {
                    drop(turn.take());
                    let ticket = match &ticket {
                        Some(ticket) => ticket,
                        None => ticket.insert(lock_queue::join(self, &wanted.batch, None).await),
                    };
                    if !ticket.turn().await {
                        return WaitStart::Refused(Refusal::Locked);
                    }
                }
                begun => return begun,
            }
        }
    }

    /// Removes a command from the queues since it will not wait any longer. Returns `None` if it may have been served:
    /// then its outcome follows.
    async fn withdraw(&self, id: u64) -> Option<SubBatchOutcome> {
        let mut guard = self.locked().await;
        let state = &mut *guard;
        // Without the lease, another leader may have filled the list: only one more attempt can decide.
        let boot_ns = (state.waiters.env.boot_ns)();
        let sure = state.role != Role::Leader || self.lease_holds(boot_ns);
        state.waiters.withdraw(id, sure, &mut state.keyspace)
    }

    /// Number of keys that blocked commands wait for, and how many of them by commands that also end when the key is
    /// deleted.
    pub fn blocking_keys(&self) -> (usize, usize) {
        self.read_or_summary(PartitionState::blocking_keys, |summary| summary.blocking_keys)
    }

    /// Number of blocked commands, and the bytes that they take.
    pub fn waiting(&self) -> (usize, usize) {
        self.read_or_summary(PartitionState::waiting, |summary| summary.waiting)
    }

    /// Whether an attempt for a blocked command is pending or in flight.
    pub fn has_attempts(&self) -> bool {
        self.read_or_summary(|state| state.waiters.has_pending() || !state.waiters.is_between_rounds(), |_| true)
    }
}

impl PartitionState {
    pub(crate) fn blocking_keys(&self) -> (usize, usize) {
        (self.waiters.keys().count(), self.waiters.keys_that_may_go())
    }

    pub(crate) fn waiting(&self) -> (usize, usize) {
        (self.waiters.len(), self.waiters.bytes())
    }

    /// Serves blocked commands, or wakes the unblock task. Called before the lock is released, and between commands
    /// that run under one hold of it.
    #[inline]
    pub fn serve_blocked(&mut self) {
        if !self.waiters.is_empty() {
            self.serve_waiters();
        }
    }

    #[inline(never)]
    fn serve_waiters(&mut self) {
        self.waiters.dismiss_misrouted(&mut self.keyspace);
        self.waiters.unpark(self.keyspace.transactions().releases(), self.role == Role::Solo);
        match self.role {
            _ if self.offload_in_progress => {}
            _ if self.keyspace.extent().is_elsewhere() => {
                self.waiters.dismiss(Refusal::NotLeader(None), &mut self.keyspace);
            }
            Role::Solo => self.serve_alone(),
            Role::Leader => {
                if self.keyspace.has_touched() || self.waiters.has_pending() {
                    self.waiters.wake();
                }
            }
            Role::Follower(leader) => self.waiters.dismiss(Refusal::NotLeader(leader), &mut self.keyspace),
            Role::Absent => self.waiters.dismiss(Refusal::NoReplica, &mut self.keyspace),
        }
    }

    /// Serves the commands whose keys were touched. That may touch other keys, so it goes on until none is touched any
    /// more.
    fn serve_alone(&mut self) {
        // Maintenance takes the lock periodically, so no timer is needed.
        self.waiters.pass_turns_on();
        let mut unlocked = self.waiters.take_untaken();
        while self.keyspace.has_touched() || !unlocked.is_empty() {
            let now = self.waiters.env.unix_ms().max(self.clock);
            for awaited in self.keyspace.take_touched().into_iter().chain(std::mem::take(&mut unlocked)) {
                for worth in self.waiters.lines(&awaited) {
                    self.serve_line(&awaited, worth, now);
                }
            }
        }
    }

    /// How many attempts are worth making with what a key holds.
    fn worth_of(&mut self, (database, key): &Awaited, worth: AttemptsFn, now: clock::UnixMs) -> usize {
        self.keyspace.select(*database);
        worth(self.keyspace.peek(key, now).and_then(|item| item.plain()))
    }

    /// Serves one line of a key's queue in order of arrival, while the key has something for it.
    fn serve_line(&mut self, awaited: &Awaited, worth: AttemptsFn, now: clock::UnixMs) {
        // An AWAIT takes nothing yet, so what it is woken for is left alone.
        let (mut from, mut turns) = (0, 0);
        while self.worth_of(awaited, worth, now) > turns
            && let Some(id) = self.waiters.next_in_line(awaited, worth, from)
        {
            from = id + 1;
            let Some(wanted) = self.waiters.wanted(id) else { continue };
            if wanted.is_locked(self) {
                self.waiters.park(id, &mut self.keyspace);
                continue;
            }
            let seed = (self.waiters.env.boot_ns)();
            let reply = wanted.attempt(self, now, seed);
            if !blocking::is_null(&reply) {
                turns += usize::from(wanted.is_turn);
                self.waiters.answer(id, SubBatchOutcome::Applied(Replies::one(reply)), &mut self.keyspace);
            }
        }
    }

    /// Registers the awaited keys with a keyspace that has replaced the old one.
    pub(super) fn register_awaited_keys(&mut self) {
        for (database, key) in self.waiters.keys() {
            self.keyspace.select(*database);
            self.keyspace.expect(key);
        }
    }
}
