//! The logs of slow and large commands, for SLOWLOG and COMMANDLOG.
//!
//! A command enters the logs of the node that its client is connected to. On the client port the logs of all nodes are
//! one. A single node numbers its entries from 0. In a cluster the id of an entry is its time in microseconds, so that
//! ids rise over all nodes and are the same whichever node is asked.

use super::session::Client;
use crate::bus::exchange::{answer_with, ask};
use crate::bus::request::PeerRequest;
use crate::node::{ConnectionContext, Flow, NodePort};
use crate::spec::lookup::CommandEntry;
use crate::spec::secrets;
use bytes::Bytes;
use larder_config::{SettingName, Settings, setting};
use larder_protocol::{Args, Flags, ReplyBuffer};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};

/// The kind of a command log, which determines what its entries measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The time that it took, in microseconds.
    Slow = 0,
    /// The length of the command in bytes.
    LargeRequest = 1,
    /// The length of its reply in bytes.
    LargeReply = 2,
}

impl Reason {
    pub(crate) const ALL: [Self; 3] = [Self::Slow, Self::LargeRequest, Self::LargeReply];

    /// Parses a log type of COMMANDLOG.
    pub fn parse(word: &[u8]) -> Option<Self> {
        let names = ["slow", "large-request", "large-reply"].iter().zip(Self::ALL);
        names.into_iter().find(|(name, _)| name.as_bytes().eq_ignore_ascii_case(word)).map(|(_, reason)| reason)
    }

    /// The setting for the length of its log.
    fn length(self) -> SettingName {
        match self {
            Self::Slow => setting!("slowlog-max-len"),
            Self::LargeRequest => setting!("commandlog-large-request-max-len"),
            Self::LargeReply => setting!("commandlog-large-reply-max-len"),
        }
    }
}

/// An entry of a command log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommandLogEntry {
    pub id: u64,
    pub unix_seconds: u64,
    /// The measured amount: microseconds or bytes. The serialized name dates from when only the slow log existed.
    #[serde(rename = "microseconds")]
    pub amount: u64,
    pub args: Vec<Vec<u8>>,
    client: String,
    name: Vec<u8>,
}

/// One log: the id of its next entry, and the entries, the latest last.
type Log = (u64, VecDeque<CommandLogEntry>);

/// The logs of a node's clients.
#[derive(Debug)]
pub struct CommandLogs {
    logs: [Mutex<Log>; 3],
    /// Size thresholds for large requests and large replies.
    large_from: [AtomicUsize; 2],
}

impl Default for CommandLogs {
    fn default() -> Self {
        Self { logs: Default::default(), large_from: [AtomicUsize::new(usize::MAX), AtomicUsize::new(usize::MAX)] }
    }
}

impl CommandLogs {
    /// Reads the size thresholds from the settings.
    pub fn configure(&self, settings: &Settings) {
        let from = [setting!("commandlog-request-larger-than"), setting!("commandlog-reply-larger-than")];
        for (threshold, name) in self.large_from.iter().zip(from) {
            // As in Valkey, the threshold is exclusive.
            let bytes = settings.get(name).parse::<i64>().ok().and_then(|bytes| usize::try_from(bytes).ok());
            threshold.store(bytes.map_or(usize::MAX, |bytes| bytes.saturating_add(1)), Relaxed);
        }
    }

    /// Size thresholds for large requests and large replies.
    #[inline]
    pub fn large_from(&self) -> [usize; 2] {
        self.large_from.each_ref().map(|bytes| bytes.load(Relaxed))
    }

    /// The entries of a log, in the form that [`merge`] takes.
    pub fn to_json(&self, reason: Reason) -> Bytes {
        serde_json::to_vec(&self.logs[reason as usize].lock().1).unwrap_or_default().into()
    }

    /// Removes the entries of a log.
    pub fn clear(&self, reason: Reason) {
        self.logs[reason as usize].lock().1.clear();
    }

    /// Logs a command, and drops the oldest entries beyond the length limit.
    #[cold]
    pub fn add(
        &self,
        reason: Reason,
        node: &dyn NodePort,
        client: &Client,
        (entry, args): (&CommandEntry, Args<'_>),
        amount: u64,
    ) {
        if entry.has(Flags::SKIP_SLOWLOG) {
            return;
        }
        let limits = [setting!("slowlog-entry-max-argc"), setting!("slowlog-entry-max-string-len")];
        let [args_max, bytes_max] = limits.map(|name| node.settings().number(name) as usize);
        let args_shown = if args.len() > args_max { args_max - 1 } else { args.len() };
        let mut shown: Vec<Vec<u8>> =
            secrets::shown(entry, args)[..args_shown].iter().map(|arg| shorten(arg, bytes_max)).collect();
        if args_shown < args.len() {
            shown.push(format!("... ({} more arguments)", args.len() - args_shown).into_bytes());
        }
        let is_alone = node.topology().nodes.len() <= 1;
        let (client, name) = (client.address.to_string(), client.labels.lock().name.clone());
        let length_max = length_max(node, reason);
        let (next, commands) = &mut *self.logs[reason as usize].lock();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let id = if is_alone { *next } else { (now.as_micros() as u64).max(*next) };
        commands.push_back(CommandLogEntry { id, unix_seconds: now.as_secs(), amount, args: shown, client, name });
        *next = id + 1;
        let surplus = commands.len().saturating_sub(length_max);
        commands.drain(..surplus);
    }
}

fn shorten(arg: &[u8], bytes_max: usize) -> Vec<u8> {
    match arg.len().checked_sub(bytes_max) {
        None | Some(0) => arg.to_vec(),
        Some(more) => [&arg[..bytes_max], format!("... ({more} more bytes)").as_bytes()].concat(),
    }
}

/// The length of a command as clients encode it.
pub fn request_bytes(args: Args<'_>) -> usize {
    let header = |number: usize| number.checked_ilog10().unwrap_or(0) as usize + "*1\r\n".len();
    args.iter().fold(header(args.len()), |sum, arg| sum + header(arg.len()) + arg.len() + "\r\n".len())
}

/// The latest `length_max` entries of several logs, the latest last.
pub fn merge(replies: &[Bytes], length_max: usize) -> Vec<CommandLogEntry> {
    let entries = |reply: &Bytes| serde_json::from_slice::<Vec<CommandLogEntry>>(reply).unwrap_or_default();
    let mut all: Vec<CommandLogEntry> = replies.iter().flat_map(entries).collect();
    all.sort_by(|one, other| (one.id, &one.client).cmp(&(other.id, &other.client)));
    // Two nodes may have used the same id.
    let mut next = 0;
    for command in &mut all {
        command.id = command.id.max(next);
        next = command.id.saturating_add(1);
    }
    all.drain(..all.len().saturating_sub(length_max));
    all
}

fn length_max(node: &dyn NodePort, reason: Reason) -> usize {
    node.settings().number(reason.length()) as usize
}

/// The slow commands of all nodes that answer, the latest last.
pub async fn of_all_nodes(node: &dyn NodePort) -> Vec<CommandLogEntry> {
    let mut replies = vec![node.clients().command_logs.to_json(Reason::Slow)];
    if let Some(others) = node.ask_other_nodes(&PeerRequest::GetCommandLog(Reason::Slow)) {
        replies.extend(others.await);
    }
    merge(&replies, length_max(node, Reason::Slow))
}

/// Replies with the latest entries of a log.
pub fn get(context: &ConnectionContext<'_>, reason: Reason, count: usize, reply: &mut ReplyBuffer) -> Flow {
    let replies = ask(context, PeerRequest::GetCommandLog(reason));
    let length_max = length_max(&**context.node, reason);
    answer_with(replies, reply, move |replies, out| {
        let commands = merge(&replies, length_max);
        let count = count.min(commands.len());
        out.array_header(count);
        for command in commands.into_iter().rev().take(count) {
            out.array_header(6);
            out.integer(command.id as i64);
            out.integer(command.unix_seconds as i64);
            out.integer(command.amount as i64);
            out.array_header(command.args.len());
            command.args.iter().for_each(|arg| out.bulk(arg));
            out.bulk(command.client.as_bytes());
            out.bulk(&command.name);
        }
    })
}

/// Replies with the number of entries of a log.
pub fn len(context: &ConnectionContext<'_>, reason: Reason, reply: &mut ReplyBuffer) -> Flow {
    let replies = ask(context, PeerRequest::GetCommandLog(reason));
    let length_max = length_max(&**context.node, reason);
    answer_with(replies, reply, move |replies, out| out.integer(merge(&replies, length_max).len() as i64))
}

/// Clears a log.
pub fn reset(context: &ConnectionContext<'_>, reason: Reason, reply: &mut ReplyBuffer) -> Flow {
    let replies = ask(context, PeerRequest::ResetCommandLog(reason));
    answer_with(replies, reply, |_, out| out.ok())
}
