//! Transactions that publish or subscribe.

use super::{ClientExecutor, Queued, Transaction};
use larder_dispatch::rejection::Rejection;
use larder_dispatch::watched_keys::Watch;
use larder_engine::client::session::PortKind;
use larder_engine::pubsub::reservation::Reservation;
use larder_engine::pubsub::transactional;
use larder_protocol::ReplyBuffer;

impl Transaction {
    /// Moves the commands that publish into the sub-batch, if there is one, but not past a command that has to run
    /// before or after it.
    pub(super) fn add_messages_to_sub_batch(&mut self, port: PortKind) {
        let Some(first) = self.entries.iter().position(|queued| queued.shared) else { return };
        let last = self.entries.iter().rposition(|queued| queued.shared).unwrap_or(first);
        let start = self.entries[..first].iter().rposition(Queued::comes_first).unwrap_or(0);
        let end = self.entries[last..].iter().position(Queued::comes_first).map_or(self.entries.len(), |at| last + at);
        for queued in &mut self.entries[start..end] {
            if transactional::command_for(queued.entry.spec, port).is_some() {
                (queued.shared, self.writes) = (true, true);
                self.data += 1;
            }
        }
    }
}

impl ClientExecutor {
    /// [`ClientExecutor::exec_queued`] for a transaction that works on keys and may publish or subscribe.
    pub(super) async fn exec_with_pubsub(
        &mut self,
        transaction: &Transaction,
        watch: &[Watch],
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let commands = transaction.commands().map(|(entry, args)| (entry.spec, args));
        let reservation = Reservation::new(&self.dispatcher.node, &self.session.client, commands);
        if let Some(reservation) = &reservation {
            self.meter.stop();
            reservation.attach().arrived().await;
            self.read_clocks();
        }
        self.exec_queued(transaction, watch, out).await?;
        // As for PUBLISH, the reply implies that the messages have reached the other nodes.
        self.dispatcher.node.clients().other_nodes.committed_messages().arrived().await;
        Ok(())
    }
}
