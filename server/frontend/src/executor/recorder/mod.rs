//! Records a connection's commands: in the statistics, in SLOWLOG and the other command logs, and for MONITOR.
//!
//! Whatever its route, a command is counted by [`Recorder::begin`], and ends in [`Recorder::complete`]. The commands of
//! a sub-batch have only their encoded form by then, and end together in [`Recorder::complete_sub_batch`].

mod meter;
mod monitor;

use super::pending::ReplyPlaceholder;
use bytes::Bytes;
use larder_commands::cluster::larder::explain;
use larder_dispatch::Dispatcher;
use larder_dispatch::arguments::Commands;
use larder_dispatch::batch::{Delivery, EncodedBatch};
use larder_dispatch::coordinator::Expense;
use larder_engine::bus::request::Reason;
use larder_engine::client::Client;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::exec::key_costs::request_bytes;
use larder_engine::exec::run::RunOutcome;
use larder_engine::node::session::Session;
use larder_engine::node::{Clients, NodePort};
use larder_engine::services::command_logs::{self, Logged};
use larder_engine::spec::lookup::{CommandEntry, Lookup};
use larder_engine::spec::table;
use larder_protocol::{Args, Flags};
use larder_replication::partition::Replies;
use meter::Meter;
use monitor::MonitorQueue;
use std::sync::Arc;
use std::time::Instant;

pub(super) use meter::count_if_error;

/// A command that has run.
pub struct Completion<'a> {
    pub entry: &'a CommandEntry,
    pub args: Args<'a>,
    /// The beginning of its reply, which tells an error. Empty if the reply comes later.
    pub reply: &'a [u8],
    pub reply_bytes: usize,
    pub took: Took,
    /// Its lookups and changes, unless the node that ran it has counted them.
    pub outcome: RunOutcome,
    /// Whether MONITOR shows it: not if it was refused after it began.
    pub is_shown: bool,
    /// For MONITOR: the commands that its script has called.
    pub calls: &'a [Bytes],
}

impl<'a> Completion<'a> {
    #[inline]
    pub fn new(entry: &'a CommandEntry, args: Args<'a>, reply: &'a [u8], took: Took) -> Self {
        let outcome = RunOutcome::default();
        Self { entry, args, reply, reply_bytes: reply.len(), took, outcome, is_shown: true, calls: &[] }
    }
}

/// How long a command ran, in microseconds.
pub enum Took {
    /// It was not timed, or was fast.
    Little,
    /// In the connection's task, whose time the statistics count anyway.
    Here(u64),
    /// In another task, or on another node.
    Elsewhere(u64),
    /// Until it blocked. It enters the slow log when its wait ends.
    BeforeWait(u64),
    /// As an expensive distributed transaction.
    Distributed(Box<Expense>),
}

impl Took {
    #[inline]
    pub fn here(us: Option<u64>) -> Self {
        us.map_or(Self::Little, Self::Here)
    }

    /// The time of the command at `index` of a sub-batch.
    pub fn in_sub_batch(replies: &Replies, index: usize) -> Self {
        let slow = replies.slow.iter().flat_map(|slow| slow.iter()).find(|(at, _)| *at as usize == index);
        slow.map_or(Self::Little, |(_, us)| Self::Elsewhere(*us))
    }
}

pub struct Recorder {
    node: Arc<dyn NodePort>,
    meter: Meter,
    /// `Some` while any client runs MONITOR.
    monitor: Option<Box<MonitorQueue>>,
    /// The sizes in bytes from which a request and a reply count as large (COMMANDLOG).
    large_from: [usize; 2],
    inspects_each: bool,
    /// The parked command and the microseconds of its first attempt, if that was slow.
    parked_slow: Option<Box<(Commands, u64)>>,
}

impl Recorder {
    pub fn new(dispatcher: &Dispatcher) -> Self {
        Self {
            node: Arc::clone(&dispatcher.node),
            meter: Meter::new(Arc::clone(&dispatcher.stats), dispatcher.env.boot_ns),
            monitor: None,
            large_from: [usize::MAX; 2],
            inspects_each: false,
            parked_slow: None,
        }
    }

    /// Reads what has to be recorded of a batch of `bytes`.
    #[inline]
    pub fn begin_batch(&mut self, clients: &Clients, bytes: usize) {
        if clients.monitors.any() != self.is_monitored() {
            self.monitor = self.monitor.is_none().then(Box::default);
        }
        self.large_from = clients.command_logs.large_from();
        self.inspects_each = self.is_monitored() || bytes >= self.large_from[0];
    }

    #[inline]
    pub fn is_monitored(&self) -> bool {
        self.monitor.is_some()
    }

    /// Whether the commands of this batch must be looked at one by one.
    #[inline]
    pub fn inspects_each(&self) -> bool {
        self.inspects_each
    }

    /// Logs an admitted command if it is large.
    #[inline]
    pub fn inspect(&self, client: &Client, entry: &CommandEntry, args: Args<'_>) {
        if self.inspects_each && request_bytes(args) >= self.large_from[0] {
            let amount = request_bytes(args) as u64;
            self.log(Reason::LargeRequest, client, Logged { entry, args, amount, note: None });
        }
    }

    /// Supplies the current time, which saves the next command a clock read.
    #[inline]
    pub fn set_time(&mut self, boot_ns: u64) {
        self.meter.set_time(boot_ns);
    }

    /// Counts a command that begins.
    #[inline(always)]
    pub fn begin(&mut self, entry: &CommandEntry) {
        self.meter.begin(entry);
    }

    /// Uncounts the last command, which will be retried.
    pub fn take_back(&mut self) {
        self.meter.take_back();
    }

    /// Adds the lookups and changes of a fragment of the command that began last.
    pub fn add(&mut self, outcome: RunOutcome) {
        self.meter.add(outcome);
    }

    /// Reports the lookups and changes so far.
    pub fn publish(&mut self) {
        self.meter.publish();
    }

    /// Reports all counts, at the end of a batch or before a wait: waiting is not work.
    #[inline]
    pub fn stop(&mut self) {
        self.meter.stop();
    }

    /// Counts a command that a gate refused.
    pub fn reject(&self, entry: &CommandEntry) {
        self.meter.stats().command(entry.index).rejected_calls.add(1);
    }

    /// Counts the error reply to a command that did not begin.
    pub fn count_refusal(&self, reply: &[u8]) {
        meter::count_error(self.meter.stats(), &reply[1..]);
    }

    /// Starts timing a command, if it needs to be timed.
    #[inline]
    pub fn start_timer(&self, may_take_long: bool) -> Option<Instant> {
        self.meter.stats().timing.begin(may_take_long)
    }

    /// The microseconds since [`Recorder::start_timer`], if they are worth recording.
    #[inline]
    pub fn elapsed_us(&self, begun: Option<Instant>, entry: &CommandEntry) -> Option<u64> {
        self.meter.stats().timing.end(begun?, entry.has(Flags::FAST))
    }

    /// Records a command that has run. The caller may hold a partition's lock, so its lines for MONITOR wait for
    /// [`Recorder::show`].
    #[inline(always)]
    pub fn complete(&mut self, session: &Session, done: Completion<'_>) {
        let Completion { entry, args, reply, reply_bytes, took, outcome, is_shown, calls } = done;
        self.meter.add(outcome);
        count_if_error(self.meter.stats(), entry.index, reply);
        if !matches!(took, Took::Little) || reply_bytes >= self.large_from[1] {
            self.log_outlier(&session.client, entry, args, took, reply_bytes);
        }
        if let Some(monitor) = &mut self.monitor {
            monitor.push(session, is_shown.then_some((entry, args)), calls);
        }
    }

    /// Records the reply of a command that was completed without one, since it had to wait.
    pub fn complete_wait(&mut self, client: &Client, entry: &CommandEntry, reply: &[u8]) {
        count_if_error(self.meter.stats(), entry.index, reply);
        if let Some(slow) = self.parked_slow.take() {
            self.log(Reason::Slow, client, Logged { entry, args: slow.0.get(0), amount: slow.1, note: None });
        }
    }

    /// Notes a command that has joined a sub-batch, with the position of its placeholder.
    #[inline]
    pub fn defer(&mut self, session: &Session, entry: &CommandEntry, args: Args<'_>, placeholder: usize) {
        if let Some(monitor) = &mut self.monitor {
            monitor.push_pending(session, entry, args, placeholder);
        }
    }

    /// Logs the commands of the sub-batch at position `number` that were slow or have a large reply. Their errors are
    /// counted when their placeholders are filled, which may be on another thread.
    #[inline]
    pub fn complete_sub_batch(
        &mut self,
        client: &Client,
        number: usize,
        batch: &EncodedBatch,
        delivered: &Delivery,
        placeholders: &[ReplyPlaceholder],
    ) {
        if let Delivery::Applied(replies) = delivered
            && (replies.slow.is_some() || replies.bytes.len() >= self.large_from[1])
        {
            self.log_outliers(client, number, batch, replies, placeholders);
        }
    }

    /// Shows the completed commands to MONITOR, up to the first pending one. The caller must hold no partition's lock.
    #[inline]
    pub fn show(&mut self) {
        if let Some(monitor) = &mut self.monitor {
            monitor.show_completed(&*self.node);
        }
    }

    /// Shows the commands that were waiting for these outcomes.
    #[inline]
    pub fn show_delivered(&mut self, placeholders: &[ReplyPlaceholder], delivered: &[Delivery]) {
        if let Some(monitor) = &mut self.monitor {
            monitor.show_delivered(&*self.node, placeholders, delivered);
        }
    }

    #[cold]
    fn log_outliers(
        &mut self,
        client: &Client,
        number: usize,
        batch: &EncodedBatch,
        replies: &Replies,
        placeholders: &[ReplyPlaceholder],
    ) {
        let mut reader = BatchReader::new(&batch.bytes);
        for index in 0.. {
            let Ok(Some(command)) = reader.next_command() else { return };
            let took = Took::in_sub_batch(replies, index);
            let reply_bytes = if index < replies.len() { replies.get(index).len() } else { 0 };
            if (!matches!(took, Took::Little) || reply_bytes >= self.large_from[1])
                && let Some(placeholder) = placeholders.iter().find(|it| it.sub_batch == number && it.index == index)
                && let Some((name, _)) = table::named().get(usize::from(placeholder.command))
            {
                // An encoded batch does not contain the name of a command, or that of the container if it is a
                // subcommand.
                let name = name.split('|').next().unwrap_or(name);
                let name = if placeholder.is_lowercase { name.to_owned() } else { name.to_ascii_uppercase() };
                let words = Commands::one([name.as_bytes()].into_iter().chain(command.args.iter().skip(1)));
                if let Ok(entry) = Lookup::global().find(words.get(0)) {
                    self.log_outlier(client, entry, words.get(0), took, reply_bytes);
                }
            }
        }
    }

    /// Logs a command if it was slow, or has a large reply.
    #[cold]
    fn log_outlier(&mut self, client: &Client, entry: &CommandEntry, args: Args<'_>, took: Took, reply_bytes: usize) {
        let us = match &took {
            Took::Little => None,
            Took::Here(us) | Took::Elsewhere(us) | Took::BeforeWait(us) => Some(*us),
            Took::Distributed(expense) => Some(expense.0.us),
        };
        if let (Took::Elsewhere(_) | Took::Distributed(_), Some(us)) = (&took, us) {
            self.meter.took(entry.index, us);
        }
        if let Some(amount) = us.filter(|us| self.meter.stats().timing.is_slow(*us)) {
            match took {
                Took::BeforeWait(_) => self.parked_slow = Some(Box::new((Commands::one(args.iter()), amount))),
                Took::Distributed(expense) => {
                    let note = format!("distributed transaction: {}", explain(expense.0, expense.1, |_| true));
                    self.log(Reason::Slow, client, Logged { entry, args, amount, note: Some(note) });
                }
                _ => self.log(Reason::Slow, client, Logged { entry, args, amount, note: None }),
            }
        }
        if reply_bytes >= self.large_from[1] {
            self.log(Reason::LargeReply, client, Logged { entry, args, amount: reply_bytes as u64, note: None });
        }
    }

    #[cold]
    fn log(&self, reason: Reason, client: &Client, logged: Logged<'_>) {
        command_logs::add(reason, &*self.node, client, logged);
    }
}
