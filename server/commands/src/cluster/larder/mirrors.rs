//! LARDER MIRROR, and the lines of LARDER STATUS on mirrors.

use super::LARDER_ROW;
use super::hot_spots::Reader;
use crate::connection::arguments::{is, text};
use futures::FutureExt;
use larder_engine::flow::Flow;
use larder_engine::node::mirrors::{MIRRORS_MAX, MirrorStatus};
use larder_engine::node::plan::time;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};
use std::sync::Arc;

/// Enough for any HOST:PORT.
const NAME_BYTES_MAX: usize = 260;
const TROUBLE_BYTES_MAX: usize = 1000;
const LAG_WARNING_MS: u64 = 10_000;

pub(super) static MIRROR: CommandSpec = CommandSpec {
    name: "mirror",
    arity: Arity::AtLeast(4),
    since: "0.4.0",
    usage: "<REPORT name target lag-ms pending refused trouble | FORGET name>",
    summary: "Record the state of a mirror for STATUS and the metrics, as `larder export --follow` does each second, or remove a mirror that has stopped from them.",
    handler: Handler::Connection(&OnConnection(mirror)),
    ..LARDER_ROW
};

fn mirror(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    if context.session.is_limited && !context.session.user().is_some_and(|user| Reader::Limited(user).sees_groups()) {
        return Err(CommandError::Other("NOPERM LARDER MIRROR needs the permission to read all keys".into()));
    }
    let (mirrors, env) = (Arc::clone(&context.node.clients().mirrors), context.node.env());
    match args.len() {
        9 if is(&args[2], "REPORT") => {
            if !mirrors.report(parse_report(args)?, env) {
                let error = format!("ERR at most {MIRRORS_MAX} mirrors are listed; see LARDER MIRROR FORGET");
                return Err(CommandError::Other(error.into()));
            }
            reply.ok();
            Ok(Flow::Done)
        }
        4 if is(&args[2], "FORGET") => {
            let (name, mut reply) = (parse_name(&args[3])?, ReplyBuffer::new(reply.version()));
            // This polls the other nodes, one of which may have a later report.
            let forgotten = context.node.workload().map(move |_| {
                reply.integer(i64::from(mirrors.forget(&name, env)));
                reply.take()
            });
            Ok(Flow::Wait(forgotten.boxed()))
        }
        _ => Err(CommandError::Syntax),
    }
}

fn parse_report(args: Args<'_>) -> Result<MirrorStatus, CommandError> {
    let number = |at: usize| text(&args[at]).parse::<u64>().map_err(|_| CommandError::NotInteger);
    let trouble = &args[8][..args[8].len().min(TROUBLE_BYTES_MAX)];
    Ok(MirrorStatus {
        name: parse_name(&args[3])?,
        target: parse_name(&args[4])?,
        lag_ms: if is(&args[5], "-1") { None } else { Some(number(5)?) },
        pending: number(6)?,
        refused: number(7)?,
        trouble: (!trouble.is_empty()).then(|| text(trouble).replace(char::is_control, " ")),
        ..MirrorStatus::default()
    })
}

fn parse_name(word: &[u8]) -> Result<String, CommandError> {
    match str::from_utf8(word) {
        Ok(name) if (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(char::is_control) => Ok(name.into()),
        _ => Err(CommandError::Other(
            format!("ERR a mirror's name and target must be 1 to {NAME_BYTES_MAX} bytes of printable UTF-8").into(),
        )),
    }
}

/// Withholds the text of a trouble from a reader who may not see the names of keys.
pub(super) fn for_reader(mut mirrors: Vec<MirrorStatus>, names_keys: bool) -> Vec<MirrorStatus> {
    for trouble in mirrors.iter_mut().filter(|_| !names_keys).filter_map(|mirror| mirror.trouble.as_mut()) {
        "see its output".clone_into(trouble);
    }
    mirrors
}

fn title(MirrorStatus { name, target, .. }: &MirrorStatus) -> String {
    if name == target { format!("mirror {name}") } else { format!("mirror {name} to {target}") }
}

pub(super) fn describe(mirror: &MirrorStatus) -> String {
    let lag = match mirror.lag_ms {
        None => "first scan".to_owned(),
        Some(ms) if ms < LAG_WARNING_MS => format!("lag {ms} ms"),
        Some(ms) => format!("lag {}", time(ms / 1000)),
    };
    let age = match mirror.report_age_ms / 1000 {
        seconds @ 2.. if !mirror.is_silent() => format!(" (as of {} ago)", time(seconds)),
        _ => String::new(),
    };
    format!("{}: {lag}, pending keys {}{age}", title(mirror), mirror.pending)
}

pub(super) fn warnings(mirror: &MirrorStatus) -> Vec<String> {
    let (title, mut warnings) = (title(mirror), Vec::new());
    if mirror.is_silent() {
        let age = time(mirror.report_age_ms / 1000);
        warnings
            .push(format!("{title} has not reported for {age}: restart it, or remove it with LARDER MIRROR FORGET"));
    } else if let Some(ms @ LAG_WARNING_MS..) = mirror.lag_ms {
        warnings.push(format!("{title} is {} behind", time(ms / 1000)));
    }
    warnings.extend(mirror.trouble.iter().map(|trouble| format!("{title} needs attention: {trouble}")));
    if mirror.refused > 0 {
        warnings.push(format!("{title} is incomplete: the target has refused {} of the keys", mirror.refused));
    }
    warnings
}
