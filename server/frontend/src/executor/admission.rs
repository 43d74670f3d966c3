//! Admission: decides whether a client's command may run. Of several errors, the client sees the first in this list.
//!
//! 1. The command is known ([`ClientExecutor::refuse_unknown`]).
//! 2. It passes the [`gates`].
//! 3. No script is busy.
//! 4. CLIENT PAUSE does not hold it back.
//! 5. After MULTI, it can be queued ([`ClientExecutor::admit_to_queue`]).
//! 6. On the cluster port, this node serves its slot ([`ClientExecutor::moved`]). That is checked last, with the role
//!    that was read under the lock in which the command would run.
//!
//! What can change after a command was admitted is checked again where it runs: permissions at EXEC, and memory and
//! CLIENT PAUSE at the leader that it is forwarded to. The commands that a script calls have their own checks and error
//! texts, as in Redis (`scripting::runner`).

use super::gates::{self, Candidate, GateState, Keys};
use super::{ClientExecutor, Next, Prerequisite};
use larder_base::ids::PartitionId;
use larder_base::limits;
use larder_dispatch::batch::Failure;
use larder_dispatch::rejection::Rejection;
use larder_engine::client::session::PortKind;
use larder_engine::exec::budget;
use larder_engine::exec::encoded_batch::Confinement;
use larder_engine::spec::lookup::{CommandEntry, Unknown};
use larder_engine::{Control, Handler};
use larder_keyspace::key_map::Place;
use larder_protocol::{Args, ReplyBuffer};
use larder_replication::partition::{Partition, Role};
use larder_telemetry::WarningLimiter;
use std::sync::atomic::Ordering;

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
                    tracing::warn!(client = self.session.client.id, address = %self.session.client.address, silent,
                        "closing a connection that speaks HTTP: either a cross-protocol attack, or a health check \
                         that belongs on the HTTP port");
                }
                self.closing = true;
            }
            Unknown::Command => self.refuse(&Rejection::UnknownCommand, args, out),
            Unknown::Subcommand(container) => self.refuse(&Rejection::UnknownSubcommand(container), args, out),
        }
    }

    /// Makes checks 2 to 4 for the command at position `at` of the batch. Returns `None` if it is admitted; otherwise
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
        if self.cached.scripts_run && admitted.is_ok() && self.yields_to_scripts(candidate) {
            match self.retry.busy.filter(|(checked, _)| *checked == at) {
                None => return Some(Next::Retry(Prerequisite::BusyCheck)),
                Some((_, true)) => admitted = Err(Rejection::Busy),
                Some((_, false)) => {}
            }
        }
        if let Err(rejection) = admitted {
            self.reject(entry, rejection, args, out);
            return Some(Next::Done);
        }
        if self.cached.stores_events && self.stores_events_elsewhere(entry) {
            return Some(Next::Retry(Prerequisite::SinglePartition));
        }
        if entry.spec.runs_scripts {
            self.is_full = candidate.is_full;
            let is_tentative = !self.cached.map.is_single
                && gates::is_tentative(&self.gate_state(), entry)
                && !self.is_at_replica(candidate);
            self.confinement = if is_tentative { Confinement::Tentative } else { Confinement::Final };
            if self.transaction.is_some() && self.lacks_script(entry, args, at) {
                return Some(Next::Retry(Prerequisite::Script));
            }
            if self.session.readonly {
                candidate.entry = self.script_at_replica(candidate);
            }
        }
        if self.is_paused(candidate.entry, args) {
            return Some(Next::Retry(Prerequisite::EndOfPause { writes: self.writes(candidate.entry, args) }));
        }
        None
    }

    /// Whether a write, or a transaction that begins, may cause notifications whose stream is in another partition.
    #[cold]
    fn stores_events_elsewhere(&self, entry: &CommandEntry) -> bool {
        let may_write = entry.is_write() || entry.controls(Control::Multi);
        // A change of mode would end watches in several partitions.
        may_write && self.gate_state().may_distribute() && self.transaction.is_none() && self.watches.len() <= 1
    }

    /// Counts and answers a command that was not admitted.
    #[cold]
    fn reject(&mut self, entry: &CommandEntry, rejection: Rejection, args: Args<'_>, out: &mut ReplyBuffer) {
        self.meter.reject(entry);
        if rejection == Rejection::TooManyClients {
            self.dispatcher.node.stats().connections_rejected.fetch_add(1, Ordering::Relaxed);
            self.closing = true;
        }
        if entry.controls(Control::Exec) {
            self.end_transaction();
            self.write_error(&Rejection::ExecRefused(Box::new(rejection)), args, out);
        } else {
            self.refuse(&rejection, args, out);
        }
    }

    #[inline]
    pub(super) fn gate_state(&self) -> GateState<'_> {
        GateState {
            dispatcher: &self.dispatcher,
            session: &self.session,
            transaction: self.transaction.as_deref(),
            watched: self
                .watches
                .first()
                .map(|watch| Place { partition: self.cached.map.holder(watch.place.partition), ..watch.place }),
            map: &self.cached.map,
            merged: self.cached.map.is_single && self.session.port == PortKind::Client,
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
        if counted_bytes > budget::request_bytes_max(self.dispatcher.node.settings().live()) {
            return Err(Rejection::OutOfMemory);
        }
        match candidate.keys {
            Keys::None if entry.is_data() => Err(Rejection::BadKeys),
            // Watched keys are checked when the sub-batch is applied. This command might have to run before that.
            Keys::None if matches!(entry.spec.handler, Handler::WriteAll(..)) && !self.watches.is_empty() => {
                Err(Rejection::NotInTransaction)
            }
            Keys::OnePartition(place) if self.session.port == PortKind::Cluster => {
                let partition = self.dispatcher.partition(place.partition);
                self.moved(entry, partition, partition.role(), place).map_or(Ok(()), Err)
            }
            _ => Ok(()),
        }
    }

    /// Whether the client is sent to the leader of a partition. Otherwise its commands are forwarded.
    #[inline]
    pub(super) fn redirects(&self, partition: PartitionId) -> bool {
        self.session.port == PortKind::Cluster && self.cached.map.may_redirect(partition)
    }

    /// MOVED, if the client is on the cluster port and another node is known to lead the partition. After READONLY, a
    /// follower accepts reads instead.
    #[inline]
    pub(super) fn moved(
        &self,
        entry: &CommandEntry,
        partition: &Partition,
        role: Role,
        place: Place,
    ) -> Option<Rejection> {
        let is_served = match role {
            Role::Solo | Role::Leader => true,
            Role::Follower(_) => self.session.readonly && !entry.is_write(),
            Role::Absent => false,
        };
        if is_served || !self.redirects(partition.id()) {
            return None;
        }
        let leader = self.dispatcher.routes.leader_elsewhere(partition, role)?;
        Some(self.dispatcher.router.rejection(Failure::Elsewhere(leader), place.slot))
    }
}

/// Whether a command is the beginning of an HTTP request, or its `Host` header.
fn is_http(args: Args<'_>) -> bool {
    args.get(0).is_some_and(|name| name.eq_ignore_ascii_case(b"post") || name.eq_ignore_ascii_case(b"host:"))
}
