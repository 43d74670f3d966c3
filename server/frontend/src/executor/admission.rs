//! Admission: decides whether a client's command may run. Of several errors, the client sees the first in this list.
//!
//! 1. The command is known ([`ClientExecutor::refuse_unknown`]).
//! 2. It passes the [`gates`].
//! 3. No script is busy, and it is no write behind one that has met an outage.
//! 4. For a cluster client, this port serves its slot (`runner::redirects`).
//! 5. CLIENT PAUSE does not hold it back.
//! 6. It writes nothing while the cluster follows another server.
//! 7. After MULTI, it can be queued ([`ClientExecutor::admit_to_queue`]).
//!
//! An admitted command may still have to wait for the pending ones (`pipeline-order`): sub-batches are delivered
//! concurrently, and a command that can be answered locally runs before all of them.
//!
//! What can change after a command was admitted is checked again where it runs: permissions at EXEC, and memory and
//! CLIENT PAUSE at the leader that it is forwarded to. The commands that a script calls have their own checks and error
//! texts, as in Redis (`scripting::runner`).

use super::blocking::{BlockedGuard, Parked};
use super::gates::{self, Candidate, GateState, Keys, check};
use super::runner::redirects;
use super::transaction::queue::Transaction;
use super::transaction::selected_after;
use super::{ClientExecutor, Next, Prerequisite};
use larder_base::feature_level::FeatureLevel;
use larder_base::limits;
use larder_base::planted::{Bug, planted};
use larder_config::OomCause;
use larder_config::PipelineOrder;
use larder_dispatch::rejection::Rejection;
use larder_engine::acl::denials::Origin;
use larder_engine::acl::user::DEFAULT;
use larder_engine::acl::{Call, User};
use larder_engine::client::PortKind;
use larder_engine::exec::budget;
use larder_engine::exec::encoded_batch::Confinement;
use larder_engine::scripting::busy;
use larder_engine::spec::lookup::{CommandEntry, Unknown};
use larder_engine::spec::{Family, read_only_scripts};
use larder_engine::{Control, Handler};
use larder_keyspace::key_map::Place;
use larder_protocol::{Args, Flags, KeySpec, ReplyBuffer};
use larder_telemetry::WarningLimiter;
use parking_lot::Mutex;
use std::sync::Arc;

/// After this many waits of one batch's scripts, a small cluster merges its keys.
const SCRIPT_WAITS_MAX: u32 = 8;

impl ClientExecutor {
    /// Answers a command that is not in the table, or closes the connection if it speaks HTTP.
    #[cold]
    pub(super) fn refuse_unknown(&mut self, unknown: Unknown, args: Args<'_>, out: &mut ReplyBuffer) {
        match unknown {
            // Redis closes these connections, too: a web page can make a browser send commands in the body of a
            // request.
            Unknown::Command if is_http(args) => {
                static HTTP: WarningLimiter = WarningLimiter::new();
                if let Some(silent) = HTTP.may_repeat() {
                    tracing::warn!(client = self.runner.session.client.id, address = %self.runner.session.client.address, silent,
                        "closing a connection that speaks HTTP: either a cross-protocol attack, or a health check \
                         that belongs on the HTTP port");
                }
                self.closing = true;
            }
            Unknown::Command => self.refuse(&Rejection::UnknownCommand, args, out),
            Unknown::Subcommand(container) => self.refuse(&Rejection::UnknownSubcommand(container), args, out),
        }
    }

    /// Makes checks 2 to 5 for the command at position `at` of the batch. Returns `None` if it is admitted; otherwise
    /// it was refused, or has to be retried.
    #[inline]
    pub(super) fn admit<'a>(
        &mut self,
        candidate: &mut Candidate<'a>,
        at: usize,
        out: &mut ReplyBuffer,
    ) -> Option<Next<'a>> {
        let (entry, args) = (candidate.entry, candidate.args);
        let mut admitted = gates::admit(&self.gate_state(), candidate);
        if self.runner.cached.scripts_run && admitted.is_ok() && self.yields_to_scripts(candidate) {
            match self.retry.busy.filter(|(checked, _)| *checked == at) {
                None => return Some(Next::Retry(Prerequisite::BusyCheck)),
                Some((_, true)) => admitted = Err(Rejection::Busy),
                Some((_, false)) => {}
            }
        }
        if admitted.is_ok() && self.follows_failed_write(entry, args) {
            admitted = Err(Rejection::BehindFailedWrite);
        }
        if admitted.is_ok() && self.runner.cached.stores_events && self.stores_events_elsewhere(entry) {
            if !self.retry.lacks_event_stream {
                return Some(Next::Retry(Prerequisite::EventStream));
            }
            if self.runner.dispatcher.node.level() >= FeatureLevel::COMPLETE_EVENT_STREAM {
                admitted = Err(Rejection::NoEventStream);
            }
        }
        if let Err(rejection) = admitted {
            self.reject(entry, rejection, args, out);
            return Some(Next::Done);
        }
        if entry.spec.runs_scripts {
            self.runner.is_full = candidate.is_full;
            let is_tentative = !self.runner.cached.map.is_single
                && gates::is_tentative(&self.gate_state(), entry)
                && !redirects::is_at_replica(&self.runner, candidate);
            self.runner.confinement = if is_tentative { Confinement::Tentative } else { Confinement::Final };
            self.runner.is_pipelined =
                self.transaction.is_none() && self.runner.dispatcher.node.level() >= FeatureLevel::DEFERRED_COMMANDS;
            if self.transaction.is_some() && self.lacks_script(entry, args, at) {
                return Some(Next::Retry(Prerequisite::Script));
            }
            if self.runner.cluster.is_some() {
                candidate.entry = redirects::script_at_replica(&self.runner, candidate);
            } else if self.runner.session.is_rest {
                candidate.entry = entry.for_rest(self.runner.dispatcher.node.level());
            }
        }
        if self.runner.cluster.is_some()
            && let Some(rejection) = self.misdirection(candidate)
        {
            self.reject(entry, rejection, args, out);
            return Some(Next::Done);
        }
        if self.is_paused(candidate.entry, args) {
            return Some(Next::Retry(Prerequisite::EndOfPause { writes: self.writes(candidate.entry, args) }));
        }
        if !self.passes_follower(entry, candidate) {
            self.reject(entry, Rejection::ReadOnly, args, out);
            return Some(Next::Done);
        }
        None
    }

    /// False for a client's write while the cluster follows another server. A script that does not declare writes runs
    /// by its read-only row then. `sent` is the row of the command as it was sent.
    #[inline]
    fn passes_follower(&self, sent: &'static CommandEntry, candidate: &mut Candidate<'_>) -> bool {
        let changes_data = |entry: &CommandEntry| entry.is_write() || entry.has(Flags::WRITE);
        let mut queued = self.transaction.iter().filter(|it| sent.controls(Control::Exec) && !it.aborted);
        let writes =
            changes_data(candidate.entry) || queued.any(|it| it.commands().any(|(entry, _)| changes_data(entry)));
        if !writes {
            return true;
        }
        let clients = self.runner.dispatcher.node.clients();
        let now_ns = self.runner.cached.now.boot_ns;
        if let Some(epoch) = self.runner.session.follower_epoch {
            return epoch == clients.following.epoch(now_ns);
        }
        if !clients.following.is_active(now_ns) {
            clients.following.note_write();
            return true;
        }
        let flags = || read_only_scripts::flags(&clients.scripts, sent.spec, candidate.args);
        let may_only_read = sent.spec.runs_scripts && flags().is_none_or(|flags| flags.no_writes || !flags.declared);
        if may_only_read {
            candidate.entry = sent.read_only_script();
        }
        may_only_read
    }

    /// Why the port that a cluster client has chosen does not serve a command.
    #[inline]
    fn misdirection(&mut self, candidate: &Candidate<'_>) -> Option<Rejection> {
        match redirects::refuse_at_replica(&self.runner, candidate) {
            None if !self.continues_transaction(candidate) => redirects::redirect(&mut self.runner, candidate),
            refusal => refusal,
        }
    }

    /// Whether a command belongs to a transaction that this port has begun to serve. That stays if its slot moves.
    fn continues_transaction(&self, candidate: &Candidate<'_>) -> bool {
        let Some(transaction) = &self.transaction else { return false };
        let is_accepted = transaction.place.is_some() || !self.watches.all.is_empty();
        // After READONLY, a replica has accepted the reads.
        is_accepted && (transaction.writes || !self.runner.session.readonly || !candidate.entry.is_write())
    }

    #[inline]
    pub(super) fn follows_failed_write(&self, entry: &CommandEntry, args: Args<'_>) -> bool {
        self.has_failed_write && self.writes(entry, args) && !planted(Bug::WriteFollowsFailure)
    }

    /// Whether a command may cause notifications whose stream is in another partition.
    #[cold]
    fn stores_events_elsewhere(&self, entry: &CommandEntry) -> bool {
        !self.runner.cached.map.is_single && (entry.is_write() || entry.has(Flags::WRITE))
    }

    /// Counts and answers a command that was not admitted.
    #[cold]
    pub(super) fn reject(&mut self, entry: &CommandEntry, rejection: Rejection, args: Args<'_>, out: &mut ReplyBuffer) {
        self.runner.recorder.reject(entry);
        if rejection == Rejection::TooManyClients {
            self.runner.dispatcher.node.stats().connections_rejected.add(1);
            self.closing = true;
        }
        if entry.controls(Control::Exec) {
            self.end_transaction();
            self.runner.write_error(&Rejection::ExecRefused(Box::new(rejection)), args, out);
        } else {
            self.refuse(&rejection, args, out);
        }
    }

    #[inline(always)]
    pub(super) fn gate_state(&self) -> GateState<'_> {
        GateState {
            dispatcher: &self.runner.dispatcher,
            session: &self.runner.session,
            transaction: self.transaction.as_deref(),
            watched: self
                .watches
                .all
                .first()
                .map(|watch| Place { partition: self.runner.cached.map.holder(watch.place.partition), ..watch.place }),
            map: &self.runner.cached.map,
            merged: self.runner.cached.map.is_single && self.runner.session.port == PortKind::Client,
        }
    }

    /// Checks that a command can be added to the open transaction.
    pub(super) fn admit_to_queue(&self, candidate: &Candidate<'_>) -> Result<(), Rejection> {
        let Some(transaction) = &self.transaction else { return Ok(()) };
        let (entry, args) = (candidate.entry, candidate.args);
        let overhead = limits::TRANSACTION_COMMAND_BYTES + args.len() * limits::TRANSACTION_ARGUMENT_BYTES;
        let all_bytes = transaction.bytes() + args.iter().map(<[u8]>::len).sum::<usize>() + overhead;
        if all_bytes > limits::TRANSACTION_BYTES_MAX {
            return Err(Rejection::TransactionTooLong);
        }
        let counted_bytes = all_bytes.saturating_sub(transaction.longest_bytes.max(args.span_bytes()));
        if counted_bytes > budget::request_bytes_max(self.runner.dispatcher.node.settings().live()) {
            return Err(Rejection::OutOfMemory(OomCause::Limit));
        }
        match candidate.keys {
            Keys::None if entry.is_data() => Err(Rejection::BadKeys),
            // Watched keys are checked when the sub-batch is applied. This command might have to run before that.
            Keys::None if matches!(entry.spec.handler, Handler::WriteAll(..)) && !self.watches.all.is_empty() => {
                Err(Rejection::NotInTransaction)
            }
            _ => Ok(()),
        }
    }

    /// Whether a command is refused while a script is busy.
    pub(super) fn yields_to_scripts(&self, candidate: &Candidate<'_>) -> bool {
        let (entry, spec) = (candidate.entry, candidate.entry.spec);
        // Operators have to find the script's node, and cluster clients the other nodes.
        let is_exempt = entry.has(Flags::ALLOW_BUSY)
            || spec.beyond_maxclients
            || spec.passes_pause
            || spec.family == Family::Cluster
            || self.runner.session.port == PortKind::Sentinel;
        if is_exempt {
            return false;
        }
        if candidate.keys == Keys::None && !entry.controls(Control::Exec) {
            return true;
        }
        // In sharded mode, the script may hold a different partition than the transaction's.
        self.transaction.is_some() && self.runner.cached.map.is_single
    }

    /// Whether a script is busy on this node, or on the merged partition that holds all keys of this connection.
    pub(super) async fn is_script_busy(&self) -> bool {
        busy::is_busy(
            &*self.runner.dispatcher.node,
            self.runner.cached.map.is_single && self.runner.session.port == PortKind::Client,
        )
        .await
    }

    /// Whether CLIENT PAUSE holds a command back.
    #[inline]
    pub(super) fn is_paused(&self, entry: &CommandEntry, args: Args<'_>) -> bool {
        let pause = &self.runner.dispatcher.node.clients().pause;
        let is_queued = || self.transaction.is_some() && !entry.spec.runs_in_multi;
        let is_exempt = || entry.spec.passes_pause || self.runner.session.port == PortKind::Sentinel;
        pause.is_set() && !is_exempt() && !is_queued() && pause.holds(self.writes(entry, args))
    }

    /// Whether CLIENT PAUSE counts a command as a write.
    pub(super) fn writes(&self, entry: &CommandEntry, args: Args<'_>) -> bool {
        if entry.controls(Control::Exec) {
            let queued = self.transaction.iter().filter(|transaction| !transaction.aborted);
            return queued.flat_map(|transaction| transaction.commands()).any(|(entry, args)| self.writes(entry, args));
        }
        if entry.spec.runs_scripts {
            return entry.is_write()
                && !read_only_scripts::is_declared(&self.runner.dispatcher.node.clients().scripts, entry.spec, args);
        }
        entry.is_write() || entry.has(Flags::WRITE) || entry.spec.paused_as_write || entry.spec.keys == KeySpec::Migrate
    }

    /// Parks the connection until CLIENT PAUSE is over, for writes or for all commands. The next command has not begun.
    pub(super) fn park_paused(&mut self, writes: bool) {
        let dispatcher = Arc::clone(&self.runner.dispatcher);
        let over = Box::pin(async move { dispatcher.node.clients().pause.until_over(writes).await });
        self.parked =
            Some(Parked::Pause { over: Mutex::new(over), mark: BlockedGuard::paused(&self.runner.session.client) });
    }

    /// Reloads the connection's user. A deleted user is logged out; `access::install` closes its connections.
    #[cold]
    pub(super) fn renew_user(&mut self) {
        let access = &self.runner.dispatcher.node.clients().access;
        self.runner.session.users_version = access.version();
        if !self.runner.session.authenticated {
            return;
        }
        let known = access.find(self.runner.session.user_name());
        let is_gone = match (&known, self.runner.session.user()) {
            (Some(user), Some(before)) => user.no != before.no,
            (None, Some(before)) => before.name != DEFAULT,
            (_, None) => false,
        };
        if is_gone {
            self.runner.session.authenticated = false;
            self.runner.session.client.close_when_idle();
        } else {
            self.runner.session.log_in(known);
        }
    }

    /// Checks the queued commands of a transaction again, and records a denial in the ACL log.
    pub(super) fn check_queued(&self, transaction: &Transaction) -> Result<(), Rejection> {
        let Some((user, call)) = self.first_denied(transaction) else { return Ok(()) };
        check(&self.runner.dispatcher, &self.runner.session, user, &call, Origin::Multi)
    }

    /// The first queued command that the user may not run now. There can be one only if the user's permissions have
    /// changed since it was queued, or a SELECT before it switches the database.
    pub(super) fn first_denied<'a>(&'a self, transaction: &'a Transaction) -> Option<(&'a User, Call<'a>)> {
        let session = &self.runner.session;
        let user = session.user().filter(|_| session.is_limited)?;
        if transaction.users_version == session.users_version && !user.is_bound_to_databases() {
            return None;
        }
        let mut options = self.runner.options();
        transaction.commands().find_map(|(entry, args)| {
            let call = Call { entry, args, database: options.database };
            options.database = selected_after(entry, args, options);
            user.check(&call).is_err().then_some((&**user, call))
        })
    }

    /// What a command needs that would overtake others. Tentative scripts on different partitions take one replication
    /// round each, so a long pipeline of them is far cheaper in single-partition mode. That costs no capacity while
    /// every node holds all keys anyway.
    #[cold]
    pub(super) fn prerequisite_for_order(&mut self) -> Prerequisite {
        let has_script = self.outstanding.pending.has_tentative_script;
        self.retry.script_waits += u32::from(has_script);
        let is_replicated = || self.runner.dispatcher.routes.topology().nodes.len() > 1;
        let may_merge = || {
            self.runner.session.port == PortKind::Client
                && is_replicated()
                && self.runner.dispatcher.placement.prefers_merge()
        };
        if has_script && self.retry.script_waits == SCRIPT_WAITS_MAX && may_merge() {
            return Prerequisite::SinglePartition;
        }
        Prerequisite::Order
    }

    /// Whether the pending commands have to be answered before this one starts. Barrier commands, PUBLISH among them,
    /// wait in any case.
    pub(super) fn would_overtake(&self, candidate: &Candidate<'_>) -> bool {
        let (entry, pending) = (candidate.entry, &self.outstanding.pending);
        let place = match (&self.transaction, candidate.keys) {
            (None, Keys::OnePartition(place)) => place,
            // The script may merge the keys, and the gates must then see this command again.
            _ if pending.has_tentative_script => return true,
            (Some(transaction), _) if entry.controls(Control::Exec) => match transaction.place {
                Some(place) => place,
                None => return false,
            },
            _ => return false,
        };
        if pending.batched_until.is_some() {
            return true;
        }
        // A tentative script may turn out to use any key.
        let may_share_keys = pending.has_tentative_script
            || entry.spec.runs_scripts && self.runner.confinement == Confinement::Tentative;
        let follows_reads = match self.runner.pipeline_order() {
            _ if may_share_keys
                && (self.runner.session.port == PortKind::Client || !self.runner.cached.map.is_settled()) =>
            {
                true
            }
            PipelineOrder::Strict | PipelineOrder::Connection => true,
            _ if self.runner.follows_writes(entry) => false,
            PipelineOrder::Queues | PipelineOrder::PerKey => return false,
        };
        pending.sub_batches.iter().any(|other| other.partition != place.partition && (follows_reads || other.writes))
    }
}

/// Whether a command is the beginning of an HTTP request, or its `Host` header.
fn is_http(args: Args<'_>) -> bool {
    args.get(0).is_some_and(|name| name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:"))
}
