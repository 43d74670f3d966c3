//! Transactions that load a script or a library and then call it. The call is in the sub-batch, which runs in the place
//! of its first command, or before everything if keys are watched. So the loading has to run ahead of its place.

use super::{ClientExecutor, Transaction};
use bytes::Bytes;
use larder_engine::Handler;
use larder_protocol::ReplyBuffer;
use std::collections::VecDeque;

impl ClientExecutor {
    /// Caches the scripts that are loaded between position `from` and the last EVALSHA. Each SCRIPT LOAD runs again in
    /// its place, for its reply.
    pub(super) async fn load_scripts_ahead(&mut self, transaction: &Transaction, from: usize) {
        let last_call = transaction.entries.iter().rposition(|queued| queued.entry.name.starts_with("evalsha"));
        for (entry, args) in transaction.commands().take(last_call.unwrap_or(0)).skip(from) {
            if let ("script|load", Handler::Connection(load)) = (entry.name, &entry.spec.handler) {
                let mut unused = ReplyBuffer::default();
                let flow = self.call_connection(entry.spec, *load, args, &mut unused);
                self.finish(flow, &mut unused).await;
                self.read_clocks();
            }
        }
    }

    /// Runs the FUNCTION commands between position `from` and the first FCALL, and returns their positions and replies.
    /// Not for a transaction that watches keys: a library must not change if that is aborted.
    pub(super) async fn run_function_commands_ahead(
        &mut self,
        transaction: &Transaction,
        from: usize,
    ) -> VecDeque<(usize, Bytes)> {
        let first_call = transaction.entries.iter().position(|queued| queued.entry.name.starts_with("fcall"));
        let mut replies = VecDeque::new();
        for (at, (entry, args)) in transaction.commands().enumerate().take(first_call.unwrap_or(0)).skip(from) {
            if entry.name.starts_with("function|") {
                let mut reply = ReplyBuffer::default();
                self.exec_other(entry, args, &mut reply).await;
                replies.push_back((at, reply.take()));
                self.read_clocks();
            }
        }
        replies
    }
}
