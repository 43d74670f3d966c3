//! MONITOR output for this connection: each executed command once, in the order in which the client sent them, and
//! after a script the commands that it called.

use super::Runner;
use crate::executor::pending::{Pending, ReplyPlaceholder};
use bytes::Bytes;
use larder_dispatch::batch::Delivery;
use larder_dispatch::replies::is_busy_reply;
use larder_engine::client::monitors;
use larder_engine::spec::lookup::CommandEntry;
use larder_protocol::Args;

/// A command that is shown when the pending commands of its batch are answered.
pub struct PendingMonitorLine {
    command: Bytes,
    /// The position of its reply among the pending ones; `None` if it has run.
    placeholder: Option<usize>,
}

impl Runner {
    fn describe(&self, entry: &CommandEntry, args: Args<'_>) -> Option<Bytes> {
        monitors::describe(self.session.client.address.monitored(), self.session.database, entry, args)
    }

    /// Shows a command that has run.
    #[inline]
    pub fn show(&mut self, entry: &CommandEntry, args: Args<'_>) {
        if self.logging.monitored {
            self.show_all(self.describe(entry, args));
        }
    }

    /// Shows commands that have run, behind those that are pending.
    #[cold]
    pub fn show_all(&mut self, commands: impl IntoIterator<Item = Bytes>) {
        let node = &self.dispatcher.node;
        for command in commands {
            match self.unshown.is_empty() {
                true => node.show_to_monitors(&command),
                false => self.unshown.push(PendingMonitorLine { command, placeholder: None }),
            }
        }
    }

    /// Shows the command that became pending last of these, once it has run.
    #[cold]
    pub fn show_later(&mut self, entry: &CommandEntry, args: Args<'_>, pending: &Pending) {
        let (command, placeholder) = (self.describe(entry, args), pending.placeholders.len().checked_sub(1));
        self.unshown.extend(command.map(|command| PendingMonitorLine { command, placeholder }));
    }

    /// Shows the commands that were waiting for these outcomes.
    #[cold]
    pub fn show_delivered(&mut self, placeholders: &[ReplyPlaceholder], delivered: &[Delivery]) {
        for PendingMonitorLine { command, placeholder } in std::mem::take(&mut self.unshown) {
            let Some(placeholder) = placeholder.map(|placeholder| &placeholders[placeholder]) else {
                self.show_all([command]);
                continue;
            };
            if let Delivery::Applied(replies) = &delivered[placeholder.sub_batch]
                && !is_busy_reply(replies.get(placeholder.index))
            {
                self.show_all([command].into_iter().chain(replies.calls_of(placeholder.index).cloned()));
            }
        }
    }
}
