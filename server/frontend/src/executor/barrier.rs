//! Barrier commands, which run only after all earlier commands of the batch are answered.

use super::ClientExecutor;
use super::distributed::Occasion;
use super::gates::{Candidate, Keys};
use larder_commands::generic::flush::is_flushall;
use larder_dispatch::rejection::Rejection;
use larder_dispatch::replies::is_busy_reply;
use larder_engine::client::pause;
use larder_engine::{Control, Handler};
use larder_protocol::{Flags, ReplyBuffer};
use std::sync::Arc;

impl ClientExecutor {
    /// Flushes the pending commands, then runs a barrier command, which may itself have to wait.
    pub(super) async fn barrier(&mut self, candidate: Candidate<'_>, out: &mut ReplyBuffer) {
        let routed_by = Arc::clone(&self.cached.map);
        self.flush(out).await;
        self.cached.map = routed_by;
        let writer = self.writes(candidate.entry, candidate.args).then(|| Arc::clone(&self.dispatcher));
        let in_flight = match &writer {
            Some(dispatcher) => Some(dispatcher.node.clients().pause.admit(|| true).await),
            None => None,
        };
        if let Some((_, true)) = in_flight {
            self.read_clocks();
        }
        let mark = out.len();
        let (entry, args) = (candidate.entry, candidate.args);
        let is_connection = matches!(entry.spec.handler, Handler::Connection(_));
        // These time themselves, or wait for other servers. The commands of a transaction are timed one by one.
        let is_timed = !is_connection
            && ![Control::Exec, Control::Migrate, Control::Keys, Control::Snapshot, Control::Affinity]
                .into_iter()
                .any(|it| entry.controls(it));
        let begun = self.dispatcher.stats.timing.begin(true).filter(|_| is_timed);
        let result = self.execute_barrier(&candidate, out).await;
        match self.parked {
            Some(_) => self.log_when_unparked(begun, entry, args),
            None => self.log_remote_command(begun, entry, args, out.len() - mark),
        }
        let is_refused = || result.is_err() || is_busy_reply(&out.as_slice()[mark..]);
        if self.logging.monitored
            && !is_connection
            && (matches!(entry.spec.handler, Handler::Control(_)) || !is_refused())
        {
            self.show(entry, args);
        }
        let calls = std::mem::take(&mut self.script_calls);
        if !calls.is_empty() {
            self.show_all(calls);
        }
        drop(in_flight);
        if std::mem::take(&mut self.session.paused_in_exec) {
            // The reply is written, and the pause is in force regardless of the outcome of other clients' writes.
            pause::drain(&*self.dispatcher.node, self.session.port).await;
        }
        // EXEC applies CLIENT REPLY to its own reply, since that may be one of its commands.
        let tidied = result.is_ok() && candidate.entry.controls(Control::Exec);
        match result {
            Ok(()) => self.meter.answered(candidate.entry.index, &out.as_slice()[mark..]),
            Err(rejection) => {
                out.truncate(mark);
                self.fail(candidate.entry, &rejection, candidate.args, out);
            }
        }
        if self.parked.is_none() {
            self.end_command(if tidied { out.len() } else { mark }, out);
        }
        self.resume();
    }

    pub(super) async fn execute_barrier(
        &mut self,
        candidate: &Candidate<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        if candidate.entry.spec.runs_in_steps {
            return self.run_in_steps(candidate, out).await;
        }
        if candidate.entry.blocking.is_some_and(|blocking| super::waits(blocking, candidate.args))
            && let Keys::OnePartition(place) = candidate.keys
        {
            return self.begin_wait(candidate, place, out);
        }
        if candidate.spans && candidate.entry.is_data() {
            return self
                .transact(
                    candidate.entry,
                    candidate.args,
                    if candidate.needs_several { Occasion::SeveralSlots } else { Occasion::Fragments },
                    out,
                )
                .await;
        }
        match candidate.entry.spec.handler {
            Handler::Connection(handler) => {
                let begun = self.dispatcher.stats.timing.begin(!candidate.entry.has(Flags::FAST));
                let flow = self.call_connection(candidate.entry.spec, handler, candidate.args, out);
                self.show(candidate.entry, candidate.args);
                self.log_command(begun, candidate.entry, candidate.args, 0);
                self.finish(flow, out).await;
                Ok(())
            }
            Handler::ReadFanout(run, fanout) | Handler::WriteFanout(run, fanout)
                if candidate.keys == Keys::SeveralPartitions =>
            {
                let node = &self.dispatcher.node;
                let _scope = node.clients().tracking.broadcast_scope(node, self.session.client.id);
                self.split(candidate, run, fanout, out).await
            }
            Handler::ReadAll(..) | Handler::WriteAll(..) | Handler::Scan(_) => {
                let result = self.everywhere(candidate.entry, candidate.args, out).await;
                if is_flushall(candidate.entry.spec) && result.is_ok() {
                    self.persist_flush().await;
                }
                result
            }
            Handler::Control(control) => self.control(control, candidate, out).await,
            // No key was found among the arguments.
            Handler::Read(_) | Handler::Write(_) | Handler::ReadFanout(..) | Handler::WriteFanout(..) => {
                Err(Rejection::BadKeys)
            }
            Handler::Container(_) => Err(Rejection::Arity(candidate.entry.name)),
        }
    }
}
