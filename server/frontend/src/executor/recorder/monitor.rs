//! MONITOR output for one connection: each executed command once, in the order in which the client sent them, and
//! after a script the commands that it called.

use crate::executor::pending::ReplyPlaceholder;
use bytes::Bytes;
use larder_dispatch::batch::Delivery;
use larder_dispatch::replies::is_busy_reply;
use larder_engine::client::monitors;
use larder_engine::node::NodePort;
use larder_engine::node::session::Session;
use larder_engine::spec::lookup::CommandEntry;
use larder_protocol::Args;
use std::collections::VecDeque;

/// The lines that are not shown yet.
#[derive(Default)]
pub(super) struct MonitorQueue(VecDeque<Line>);

struct Line {
    text: Bytes,
    /// The position of its command's placeholder; `None` if the command has run.
    placeholder: Option<usize>,
}

fn describe(session: &Session, entry: &CommandEntry, args: Args<'_>) -> Option<Bytes> {
    monitors::describe(session.client.address.monitored(), session.database, entry, args)
}

impl MonitorQueue {
    /// Adds a command that has run, and the calls of its script.
    #[cold]
    pub fn push(&mut self, session: &Session, command: Option<(&CommandEntry, Args<'_>)>, calls: &[Bytes]) {
        let own = command.and_then(|(entry, args)| describe(session, entry, args));
        self.0.extend(own.into_iter().chain(calls.iter().cloned()).map(|text| Line { text, placeholder: None }));
    }

    #[cold]
    pub fn push_pending(&mut self, session: &Session, entry: &CommandEntry, args: Args<'_>, placeholder: usize) {
        self.0.extend(describe(session, entry, args).map(|text| Line { text, placeholder: Some(placeholder) }));
    }

    #[cold]
    pub fn show_completed(&mut self, node: &dyn NodePort) {
        while let Some(line) = self.0.pop_front_if(|line| line.placeholder.is_none()) {
            node.show_to_monitors(&line.text);
        }
    }

    /// Shows all lines, except those of pending commands that did not run.
    #[cold]
    pub fn show_delivered(&mut self, node: &dyn NodePort, placeholders: &[ReplyPlaceholder], delivered: &[Delivery]) {
        for Line { text, placeholder } in self.0.drain(..) {
            let Some(placeholder) = placeholder.map(|placeholder| &placeholders[placeholder]) else {
                node.show_to_monitors(&text);
                continue;
            };
            if let Delivery::Applied(replies) = &delivered[placeholder.sub_batch]
                && !is_busy_reply(replies.get(placeholder.index))
            {
                node.show_to_monitors(&text);
                replies.calls_of(placeholder.index).for_each(|call| node.show_to_monitors(call));
            }
        }
    }
}
