//! Logs slow and large commands, and answers SLOWLOG and COMMANDLOG from the logs of all nodes.

use super::exchange::{answer_with, ask};
use crate::bus::request::{PeerRequest, Reason};
use crate::client::Client;
use crate::client::logged_commands::{CommandLogEntry, merge};
use crate::flow::Flow;
use crate::node::{ConnectionContext, NodePort};
use crate::spec::lookup::CommandEntry;
use crate::spec::secrets;
use larder_config::setting;
use larder_protocol::{Args, Flags, ReplyBuffer};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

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
    let node = Arc::clone(context.node);
    answer_with(replies, reply, move |replies, out| {
        let commands = node.clients().command_logs.numbered(reason, &replies, length_max);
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

/// A command for one of the logs.
pub struct Logged<'a> {
    pub entry: &'a CommandEntry,
    pub args: Args<'a>,
    /// Microseconds or bytes.
    pub amount: u64,
    /// An explanation, which is shown as a last argument. With one, even EXEC is logged.
    pub note: Option<String>,
}

/// Logs a command, and drops the oldest entries beyond the length limit.
#[cold]
pub fn add(reason: Reason, node: &dyn NodePort, client: &Client, Logged { entry, args, amount, note }: Logged<'_>) {
    if entry.has(Flags::SKIP_SLOWLOG) && note.is_none() {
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
    shown.extend(note.map(|note| format!("... ({note})").into_bytes()));
    let (client, name) = (client.address.to_string(), client.labels.lock().name.clone());
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let (id, unix_seconds) = (now.as_micros() as u64, now.as_secs());
    let entry = CommandLogEntry { id, unix_seconds, amount, args: shown, client, name, origin: 0, position: 0 };
    let length_max = length_max(node, reason);
    node.clients().command_logs.logs[reason as usize].lock().add(entry, length_max);
}

fn length_max(node: &dyn NodePort, reason: Reason) -> usize {
    node.settings().number(reason.length()) as usize
}

fn shorten(arg: &[u8], bytes_max: usize) -> Vec<u8> {
    match arg.len().checked_sub(bytes_max) {
        None | Some(0) => arg.to_vec(),
        Some(more) => [&arg[..bytes_max], format!("... ({more} more bytes)").as_bytes()].concat(),
    }
}
