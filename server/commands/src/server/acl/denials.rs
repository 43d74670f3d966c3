//! ACL LOG.

use super::ADMIN;
use crate::connection::arguments::is;
use larder_base::clock;
use larder_engine::acl::denials::AclLogEntry;
use larder_engine::bus::request::PeerRequest;
use larder_engine::exec::number;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::exchange::{answer_with, ask};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static LOG: CommandSpec = CommandSpec {
    name: "log",
    arity: Arity::AtLeast(2),
    usage: "[count | RESET]",
    summary: "Show the latest commands and logins that were denied, or clear the log.",
    complexity: "O(N), N entries",
    differs: "On the client port, covers all nodes.",
    handler: Handler::Connection(&OnConnection(log)),
    ..ADMIN
};

/// Entries that are shown where no number is given.
const SHOWN: usize = 10;

fn log(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let count = match args.get(2) {
        _ if args.len() > 3 => return Err(CommandError::Arity("acl|log".into())),
        None => SHOWN,
        Some(word) if is(word, "RESET") => {
            return Ok(answer_with(ask(context, PeerRequest::ResetAclLog), reply, |_, out| out.ok()));
        }
        Some(count) => usize::try_from(number::integer(count)?).unwrap_or(0),
    };
    let replies = ask(context, PeerRequest::GetAclLog);
    Ok(answer_with(replies, reply, move |replies, out| {
        let mut entries: Vec<AclLogEntry> = replies
            .iter()
            .flat_map(|reply| serde_json::from_slice::<Vec<AclLogEntry>>(reply).unwrap_or_default())
            .collect();
        entries.sort_by_key(|entry| std::cmp::Reverse((entry.updated_ms, entry.id)));
        entries.truncate(count);
        out.array_header(entries.len());
        entries.iter().for_each(|entry| show(entry, out));
    }))
}

fn show(entry: &AclLogEntry, out: &mut ReplyBuffer) {
    let numbers = |out: &mut ReplyBuffer, fields: &[(&str, u64)]| {
        for (name, number) in fields {
            out.bulk(name.as_bytes());
            out.integer(*number as i64);
        }
    };
    out.map_header(10);
    numbers(out, &[("count", entry.count)]);
    for (name, text) in [
        ("reason", entry.denial.reason.word().as_bytes()),
        ("context", entry.denial.origin.word().as_bytes()),
        ("object", &entry.denial.object),
        ("username", &entry.denial.user),
    ] {
        out.bulk(name.as_bytes());
        out.bulk(text);
    }
    out.bulk(b"age-seconds");
    out.double(clock::unix_ms().saturating_sub(entry.created_ms) as f64 / 1000.0);
    out.bulk(b"client-info");
    out.bulk(entry.client.as_bytes());
    numbers(
        out,
        &[
            ("entry-id", entry.id),
            ("timestamp-created", entry.created_ms),
            ("timestamp-last-updated", entry.updated_ms),
        ],
    );
}
