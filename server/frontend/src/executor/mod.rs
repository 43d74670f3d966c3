//! The client executor: runs the commands of one connection. It holds the session, the transaction, and the commands of
//! the batch that are not answered yet, and is owned by the connection's task.
//!
//! ```text
//!  batch -> for each command: admission -> route: - run now, and reply at once
//!                                                 - join the sub-batch of its partition, or that of the batcher
//!                                                 - barrier: the sub-batches first
//!           at the end: sub-batches -> dispatch: run here, propose, or forward; retry where refused
//!                                   -> replies spliced into their places
//! ```
//!
//! A *sub-batch* is the commands of one batch for one partition; it is applied atomically. Replies that are ready go
//! straight into the output. Once a batch has a sub-batch, the output also has placeholders for the replies that are
//! still to come.

mod admission;
mod barrier;
mod batcher;
mod blocking;
mod cut_reads;
mod flush_all;
mod gates;
mod key_filter;
mod keyed;
mod outstanding;
mod pending;
mod prefetch;
mod recorder;
mod route;
mod runner;
mod sampling;
mod transaction;
mod wait;
mod watching;

use batcher::later_reads::LaterRead;
use batcher::{Batching, Pipeline, PipelineBatcher};
use blocking::Parked;
use bytes::Bytes;
use futures::future::BoxFuture;
use gates::{Candidate, Keys};
use keyed::Cursor;
use larder_base::limits;
use larder_base::planted::{Bug, planted};
use larder_commands::scripting::eval::unknown_digest;
use larder_dispatch::Dispatcher;
use larder_engine::client::reply_credit::{Credit, Priority};
use larder_engine::exec::cost;
use larder_engine::node::session::Session;
use larder_engine::scripting::propagation;
use larder_engine::services::access;
use larder_engine::spec::lookup::{CommandEntry, Lookup};
use larder_protocol::{Args, CommandBatch, ReplyBuffer};
use outstanding::Outstanding;
use parking_lot::Mutex;
use prefetch::Prefetcher;
use recorder::{Completion, Took};
use route::{Barrier, Route, Situation};
use runner::Runner;
use sampling::Sampler;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use transaction::queue::Transaction;
use watching::ConnectionWatches;

/// The command executor of one connection. Only the connection's own task uses it.
pub struct ClientExecutor {
    runner: Runner,
    lookup: &'static Lookup,
    /// Set between MULTI and EXEC.
    transaction: Option<Box<Transaction>>,
    watches: ConnectionWatches,
    /// A blocking command that waits, or the end of CLIENT PAUSE.
    parked: Option<Parked>,
    batcher: PipelineBatcher,
    prefetcher: Prefetcher,
    sampler: Sampler,
    retry: RetryState,
    outstanding: Outstanding,
    last: Option<&'static CommandEntry>,
    /// The cost of the batch's commands that have run on this core, as far as it is known.
    spent: cost::Cost,
    closing: bool,
    /// See [`ClientExecutor::streamed`].
    is_streamed: bool,
    /// Whether a write of the pipeline has met an outage, so that the writes behind it are refused.
    has_failed_write: bool,
    /// Whether the next batch belongs to the same pipeline.
    continues_pipeline: bool,
    /// See [`ClientExecutor::expect_flush_all`].
    flush_all_exptime: Option<u64>,
}

/// Results of the steps taken before retrying a command, by its position in the batch.
#[derive(Default)]
struct RetryState {
    /// The command whose script was requested from the other nodes.
    sought: Option<usize>,
    /// The command for which the busy-script check ran, and its result.
    busy: Option<(usize, bool)>,
    /// Whether the change to the mode that `notify-keyspace-stream` needs has failed.
    lacks_event_stream: bool,
    /// How often a command has waited for a tentative script.
    script_waits: u32,
    /// How often reads were held until a sub-batch was answered.
    holds: u32,
}

/// How a batch continues after a command.
enum Next<'a> {
    /// With the next command.
    Done,
    /// With this command, once everything before it is answered.
    Barrier(Candidate<'a>, Barrier),
    /// With this read and those behind it, before this position, once everything before them is answered.
    BatchedReads(Candidate<'a>, usize),
    /// With the next command, once this reply has arrived.
    Reply(BoxFuture<'static, Bytes>),
    /// With the same command, once everything before it is answered and the prerequisite is met.
    Retry(Prerequisite),
}

/// What a command needs before it is tried again.
#[derive(Clone, Copy)]
enum Prerequisite {
    /// Nothing else: it must not overtake the earlier commands.
    Order,
    /// The cluster has changed to single-partition mode, or failed to.
    SinglePartition,
    /// The same for a write whose notifications are stored.
    EventStream,
    /// The other nodes were asked for the script that it names.
    Script,
    /// It is known whether a script is busy.
    BusyCheck,
    /// CLIENT PAUSE is over for writes, or for all commands.
    EndOfPause { writes: bool },
}

impl ClientExecutor {
    pub fn new(dispatcher: Arc<Dispatcher>, session: Session) -> Self {
        let seed = dispatcher.router.next_seed();
        Self {
            runner: Runner::new(dispatcher, session, seed),
            lookup: Lookup::for_clients(),
            transaction: None,
            watches: ConnectionWatches::default(),
            parked: None,
            batcher: PipelineBatcher::default(),
            prefetcher: Prefetcher::default(),
            sampler: Sampler::new(seed),
            retry: RetryState::default(),
            outstanding: Outstanding::default(),
            last: None,
            spent: 0,
            closing: false,
            is_streamed: false,
            has_failed_write: false,
            continues_pipeline: false,
            flush_all_exptime: None,
        }
    }

    /// For a caller that sends the output as it is. Replies share long values with their items, so it must read the
    /// output as [`ReplyBuffer::allow_sharing`] says. Whenever a batch is pending, it must send the client's
    /// `early_replies`, and after a batch it must [take the credit](ClientExecutor::take_credit).
    pub fn streamed(mut self) -> Self {
        self.is_streamed = true;
        self
    }

    /// The credit for the replies of the last batch, to be held until they are written.
    #[inline]
    pub fn take_credit(&mut self) -> Option<Box<Credit>> {
        self.runner.window.credit.take()
    }

    pub fn session(&self) -> &Session {
        &self.runner.session
    }

    /// Authenticates the client as the user that its certificate names, if there is one.
    pub fn take_certificate(&mut self, name: Option<Vec<u8>>) {
        let client = &self.runner.session.client;
        if let Some(user) = name.and_then(|name| access::certified(&*self.runner.dispatcher.node, name, client)) {
            self.runner.session.log_in(user);
        }
    }

    /// Resolves when the replies may be sent: once the changes that they reflect are in the write-ahead log, if there
    /// is one.
    pub async fn until_logged(&mut self) {
        let has_written = std::mem::take(&mut self.runner.written.lately);
        self.runner.dispatcher.routes.until_logged(has_written).await;
    }

    /// Queues invalidations for the keys that the client has written itself. Must be called before its replies are
    /// sent.
    pub fn invalidate_own_writes(&mut self) {
        self.runner.invalidate_own_writes();
    }

    /// Whether a command waits; then [`ClientExecutor::finish_wait`] is next.
    pub fn is_parked(&self) -> bool {
        self.parked.is_some()
    }

    /// Whether a write of the present pipeline got CLUSTERDOWN or UNCERTAIN.
    pub fn has_failed_write(&self) -> bool {
        self.has_failed_write
    }

    /// Sets whether the next batches continue the pipeline. Otherwise each begins one.
    pub fn continue_pipeline(&mut self, continues: bool) {
        self.continues_pipeline = continues;
    }

    /// Makes the next FLUSHDB a `flush_all` with this expiry time, of which 0 is now.
    pub fn expect_flush_all(&mut self, exptime: u64) {
        self.flush_all_exptime = Some(exptime);
    }

    /// The boot time at which the last batch began, or ended its last wait.
    pub fn last_boot_ns(&self) -> u64 {
        self.runner.cached.now.boot_ns
    }

    /// Whether to close the connection once the output is sent.
    pub fn is_closing(&self) -> bool {
        self.closing
    }

    /// Runs the commands of `batch` from position `from` on and appends their replies to `out`, in order.
    ///
    /// Returns the position to continue from. That is before the end of the batch if the output has grown long, the
    /// commands have taken long, the connection closes, or a command has to wait; in that last case
    /// [`ClientExecutor::finish_wait`] is next.
    ///
    /// Call it right after the bytes of the batch were read: the leases for its reads are checked against the clock as
    /// read here.
    pub async fn execute(&mut self, input: &[u8], batch: &CommandBatch, from: usize, out: &mut ReplyBuffer) -> usize {
        self.begin_batch(input.len());
        if self.has_failed_write && from == 0 {
            self.has_failed_write = self.continues_pipeline;
        }
        self.runner.window.priority = match batch.len() {
            _ if self.runner.session.client.memory.reads_slowly.load(Ordering::Relaxed) => Priority::SlowReader,
            1 => Priority::SingleCommand,
            _ => Priority::Pipeline,
        };
        let mut rest = Cursor { input, batch, at: from };
        while rest.at < batch.len()
            && !self.closing
            && self.parked.is_none()
            && self.spent <= cost::OFFLOAD_COST
            && out.total_len() < limits::OUTPUT_BATCH_BYTES_MAX
        {
            self.prefetcher.prefetch_if_needed(&self.runner, &rest);
            if !self.outstanding.deferred.is_empty() && !self.next_joins_deferred(&rest) {
                Box::pin(self.flush(out)).await;
            }
            let mark = out.len();
            match self.run(&mut rest, out) {
                Next::Done => {
                    if !self.outstanding.deferred.is_empty() {
                        let reply = Bytes::copy_from_slice(&out.as_slice()[mark..]);
                        self.outstanding.deferred.push(Mutex::new(Box::pin(std::future::ready(reply))));
                        out.truncate(mark);
                    }
                    self.end_command(mark, out);
                    if self.outstanding.pending.placeholders.len() >= self.runner.window.commands() {
                        Box::pin(self.flush(out)).await;
                    }
                }
                Next::Barrier(candidate, barrier) => Box::pin(self.barrier(candidate, barrier, out)).await,
                Next::BatchedReads(first, until) => Box::pin(self.read_together(first, until, &mut rest, out)).await,
                Next::Retry(prerequisite) => {
                    rest.at -= 1;
                    Box::pin(self.prepare_retry(prerequisite, &rest, out)).await;
                }
                Next::Reply(reply) if self.may_defer_reply() => self.outstanding.deferred.push(Mutex::new(reply)),
                Next::Reply(reply) => Box::pin(self.late_reply(mark, reply, out)).await,
            }
        }
        if !self.outstanding.is_empty() {
            Box::pin(self.flush(out)).await;
        }
        let commands = rest.at - from;
        if commands > 1 {
            self.prefetcher.learn(input.len() * commands / batch.len() + out.len(), commands);
        }
        self.sampler.sample_commands(&self.runner, input, batch, from..rest.at);
        self.end_batch(commands);
        rest.at
    }

    /// [`ClientExecutor::execute`] for other crates, which would otherwise compile a copy of the whole executor.
    #[inline(never)]
    pub fn execute_boxed<'a>(
        &'a mut self,
        input: &'a [u8],
        batch: &'a CommandBatch,
        from: usize,
        out: &'a mut ReplyBuffer,
    ) -> BoxFuture<'a, usize> {
        Box::pin(self.execute(input, batch, from, out))
    }

    /// Reads the clocks and the node's state, which the commands of a batch of `bytes` share.
    #[inline]
    fn begin_batch(&mut self, bytes: usize) {
        if !planted(Bug::LeaseByCachedClock) {
            self.runner.cached.now = self.runner.dispatcher.now();
        }
        larder_base::activity::note(self.runner.cached.now.boot_ns);
        self.runner.recorder.set_time(self.runner.cached.now.boot_ns);
        self.read_routes();
        let live = self.runner.dispatcher.node.settings().live();
        self.runner.cached.stores_events = live.stores_notifications();
        (self.runner.session.databases, self.runner.cached.pipeline_order) = (live.databases(), live.pipeline_order());
        (self.retry, self.spent) = (RetryState::default(), 0);
        let clients = self.runner.dispatcher.node.clients();
        self.runner.cached.scripts_run = clients.scripts.running.may_be_busy();
        self.runner.cached.read_bytes_max = if clients.replies.excess_bytes() == 0 {
            cost::REPLY_BYTES_MAX
        } else {
            clients.replies.credit.room_bytes()
        };
        self.runner.recorder.begin_batch(clients, bytes);
        if clients.access.version() != self.runner.session.users_version {
            self.renew_user();
        }
        self.prefetcher.clear();
    }

    fn end_batch(&mut self, commands: usize) {
        self.runner.recorder.stop();
        if !self.is_streamed {
            self.runner.window.credit = None;
        }
        let client = &self.runner.session.client;
        // Only this task writes it.
        client.commands.store(client.commands.load(Ordering::Relaxed) + commands as u64, Ordering::Relaxed);
        client.last_active_boot_ms.store(self.runner.cached.now.boot_ms(), Ordering::Relaxed);
    }

    /// Answers everything before the next command, and obtains what that command needs.
    async fn prepare_retry(&mut self, prerequisite: Prerequisite, rest: &Cursor<'_>, out: &mut ReplyBuffer) {
        self.flush(out).await;
        match prerequisite {
            Prerequisite::Order => {}
            Prerequisite::SinglePartition => {
                Box::pin(self.runner.dispatcher.coordinator.choose_single_partition()).await;
            }
            Prerequisite::EventStream => {
                let placement = &self.runner.dispatcher.placement;
                let is_ready = placement.expects_one_partition() && Box::pin(placement.merge_keys()).await;
                self.retry.lacks_event_stream = !is_ready;
            }
            Prerequisite::Script => {
                let digest = rest.batch.args(rest.input, rest.at).get(1).unwrap_or_default();
                Box::pin(propagation::find(&self.runner.dispatcher.node, digest)).await;
                self.retry.sought = Some(rest.at);
            }
            Prerequisite::BusyCheck => self.retry.busy = Some((rest.at, Box::pin(self.is_script_busy()).await)),
            Prerequisite::EndOfPause { writes } => return self.park_paused(writes),
        }
        self.resume();
    }

    /// Runs the next command as far as possible without waiting, and those after it that may run under the same lock
    /// hold.
    fn run<'a>(&mut self, rest: &mut Cursor<'a>, out: &mut ReplyBuffer) -> Next<'a> {
        let args = rest.batch.args(rest.input, rest.at);
        let prefetched = self.prefetcher.of(rest.at);
        rest.at += 1;
        if out.version() != self.runner.session.version {
            out.set_version(self.runner.session.version);
        }
        let found = prefetched.map_or_else(|| self.lookup.find(args), |prefetched| Ok(prefetched.entry));
        let entry = match found {
            Ok(entry) => entry,
            Err(unknown) => {
                self.refuse_unknown(unknown, args, out);
                return Next::Done;
            }
        };
        let mut candidate = Candidate { key: prefetched.and_then(|it| it.key), ..Candidate::new(entry, args) };
        if let Some(next) = self.admit(&mut candidate, rest.at - 1, out) {
            return next;
        }
        let has_pending = !self.outstanding.pending.is_empty();
        let mut is_batched = false;
        if has_pending {
            match self.pass_pending(&mut candidate, rest) {
                Ok(joins_batched_writes) => is_batched = joins_batched_writes,
                Err(prerequisite) => return Next::Retry(prerequisite),
            }
        }
        let (in_transaction, has_following) = (self.transaction.is_some(), rest.at < rest.batch.len());
        let route = Route::of(&candidate, Situation { in_transaction, has_pending, has_following, is_batched });
        self.note(candidate.entry);
        self.runner.recorder.inspect(&self.runner.session.client, candidate.entry, args);
        if !matches!(route, Route::Queued) {
            self.begin_command(&candidate);
        }
        self.start(candidate, route, rest, out)
    }

    /// Decides whether a command may start while earlier ones are pending. Returns whether the batcher has taken it,
    /// or else what it has to wait for.
    #[inline(never)]
    fn pass_pending(&mut self, command: &mut Candidate<'_>, rest: &Cursor<'_>) -> Result<bool, Prerequisite> {
        if !self.runner.cached.map.is_single && self.would_overtake(command) {
            return match self.offer_to_batcher(command, rest) {
                Some(Batching::Write) => Ok(true),
                _ => Err(self.prerequisite_for_order()),
            };
        }
        if let (None, Keys::OnePartition(place)) = (&self.transaction, command.keys)
            && self.may_stay_out(command.entry, place, rest.at - 1)
        {
            let pipeline = Pipeline { runner: &self.runner, transaction: None, rest };
            match pipeline.place_read(command, place.partition, &self.prefetcher, &mut self.outstanding.pending) {
                LaterRead::Joins => {}
                LaterRead::Overtakes => command.overtakes = true,
                LaterRead::Held => {
                    self.retry.holds += 1;
                    return Err(Prerequisite::Order);
                }
            }
        }
        Ok(false)
    }

    /// Counts, samples and tracks a command that is about to run.
    #[inline]
    fn begin_command(&mut self, candidate: &Candidate<'_>) {
        let (entry, args) = (candidate.entry, candidate.args);
        if candidate.needs_several {
            self.runner.note_several_slots(entry, std::iter::once((entry, args)));
        }
        if entry.single_key == 0 && (self.runner.cached.map.is_single || self.runner.cached.map.version != 0) {
            sampling::sample_grouped(&self.runner, self.transaction.as_deref(), candidate);
        }
        if self.runner.session.tracked.is_some() {
            self.runner.track(entry, args);
            // A lease must hold after the keys are tracked, or their invalidation may have passed already.
            self.runner.cached.now.boot_ns = (self.runner.dispatcher.env.boot_ns)();
        }
        self.runner.recorder.begin(entry);
    }

    /// Takes a command's route, as far as that needs no wait.
    #[inline]
    fn start<'a>(
        &mut self,
        command: Candidate<'a>,
        route: Route,
        rest: &mut Cursor<'a>,
        out: &mut ReplyBuffer,
    ) -> Next<'a> {
        let (entry, args) = (command.entry, command.args);
        match route {
            Route::Keyed(place, handler) => return self.keyed(&command, place, handler, rest, out),
            Route::Connection => return self.connection(entry, args, out),
            Route::Queued => self.queue(&command, out),
            Route::Multi => self.multi(entry, args, out),
            Route::BatchedWrite => self.push_batched(&command, out),
            Route::LocalFanout if self.runner.fan_out_locally(&command, out) => {}
            Route::PipelinedExec if self.exec_pipelined(out) => {}
            Route::LocalFanout | Route::PipelinedExec => {
                let barrier = Barrier::of(&command);
                return self.batch_or_wait(command, barrier, rest, out);
            }
            Route::Barrier(barrier) => return self.batch_or_wait(command, barrier, rest, out),
        }
        Next::Done
    }

    #[inline(never)]
    fn multi(&mut self, entry: &CommandEntry, args: Args<'_>, out: &mut ReplyBuffer) {
        let begun = self.runner.recorder.start_timer(false);
        self.begin_transaction();
        out.ok();
        let took = Took::here(self.runner.recorder.elapsed_us(begun, entry));
        self.runner.complete(Completion::new(entry, args, &[], took));
    }

    /// Lets a barrier command share its round trips with the commands behind it, if it can.
    #[inline(never)]
    fn batch_or_wait<'a>(
        &mut self,
        command: Candidate<'a>,
        barrier: Barrier,
        rest: &Cursor<'a>,
        out: &ReplyBuffer,
    ) -> Next<'a> {
        match self.offer_to_batcher(&command, rest) {
            None => Next::Barrier(command, barrier),
            Some(Batching::Reads { until }) => Next::BatchedReads(command, until),
            Some(Batching::Write) => {
                self.push_batched(&command, out);
                Next::Done
            }
        }
    }

    /// Asks the batcher about a command that would have to wait for the earlier ones.
    #[inline(never)]
    fn offer_to_batcher(&mut self, command: &Candidate<'_>, rest: &Cursor<'_>) -> Option<Batching> {
        let transaction = self.transaction.as_deref().map(|queued| (queued, self.may_pipeline(queued)));
        let pipeline = Pipeline { runner: &self.runner, transaction, rest };
        self.batcher.offer(&pipeline, command, &mut self.outstanding.pending)
    }

    /// Whether the script of the command at position `at` is unknown here and has not been requested from other nodes
    /// yet.
    fn lacks_script(&self, entry: &CommandEntry, args: Args<'_>, at: usize) -> bool {
        entry.spec.runs_scripts
            && self.retry.sought != Some(at)
            && unknown_digest(&self.runner.dispatcher.node.clients().scripts, entry.spec, args).is_some()
    }

    /// Refreshes the clocks, against which leases are checked, and the key map after a wait. No command may be
    /// pending.
    fn resume(&mut self) {
        self.runner.read_clocks();
        self.read_routes();
    }

    #[inline]
    fn read_routes(&mut self) {
        let routes = &self.runner.dispatcher.routes;
        if let Some(view) = &mut self.runner.cluster {
            view.refresh(routes);
        }
        if !routes.is_current(&self.runner.cached.map) && self.transaction.is_none() {
            self.runner.read_key_map();
            self.prefetcher.clear();
        }
    }

    /// For CLIENT LIST: the name of the last command.
    fn note(&mut self, entry: &'static CommandEntry) {
        if !self.last.is_some_and(|last| std::ptr::eq(last, entry)) {
            self.last = Some(entry);
            self.runner.session.client.labels.lock().last_command = entry.name;
        }
    }
}

impl Drop for ClientExecutor {
    fn drop(&mut self) {
        self.end_transaction();
    }
}
