//! CLIENT TRACKING, CACHING, TRACKINGINFO and GETREDIR: <https://redis.io/docs/latest/commands/client-tracking/>

use super::{CLIENT_ROW, COMMON};
use crate::connection::arguments::is;
use larder_engine::client::PortKind;
use larder_engine::exec::number::integer;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::invalidation::register_redirect;
use larder_engine::services::watchdog;
use larder_engine::spec::Prepares;
use larder_engine::tracking::{Mode, Options};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};
use std::sync::Arc;

pub(super) static TRACKING: CommandSpec = CommandSpec {
    name: "tracking",
    arity: Arity::AtLeast(3),
    flags: COMMON,
    since: "6.0.0",
    usage: "<ON | OFF> [REDIRECT client-id] [PREFIX prefix ...] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]",
    summary: "Turn invalidation messages for client-side caching on or off.",
    complexity: "O(1); O(N) for N prefixes",
    handler: Handler::Connection(&OnConnection(track)),
    ..CLIENT_ROW
};

pub(super) static CACHING: CommandSpec = CommandSpec {
    name: "caching",
    arity: Arity::Exactly(3),
    flags: COMMON,
    since: "6.0.0",
    usage: "<YES | NO>",
    summary: "Choose whether the keys that the next command reads are tracked.",
    prepares: Prepares::Caching,
    handler: Handler::Connection(&OnConnection(caching)),
    ..CLIENT_ROW
};

pub(super) static GETREDIR: CommandSpec = CommandSpec {
    name: "getredir",
    arity: Arity::Exactly(2),
    flags: COMMON,
    since: "6.0.0",
    summary: "Get the id of the client that receives this connection's invalidation messages.",
    handler: Handler::Connection(&OnConnection(get_redirect)),
    ..CLIENT_ROW
};

pub(super) static TRACKINGINFO: CommandSpec = CommandSpec {
    name: "trackinginfo",
    arity: Arity::Exactly(2),
    flags: COMMON,
    since: "6.2.0",
    summary: "Show this connection's client-side caching settings.",
    handler: Handler::Connection(&OnConnection(info)),
    ..CLIENT_ROW
};

const BOTH: CommandError = CommandError::text("ERR You can't specify both OPTIN mode and OPTOUT mode");
const WITH_BCAST: CommandError = CommandError::text("ERR OPTIN and OPTOUT are not compatible with BCAST");
const NEEDS_BCAST: CommandError = CommandError::text("ERR PREFIX option requires BCAST mode to be enabled");
const NO_TARGET: CommandError = CommandError::text("ERR The client ID you want redirect to does not exist");
const SWITCHES_BCAST: CommandError = CommandError::text(
    "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode.",
);
const SWITCHES_CHOICE: CommandError = CommandError::text(
    "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with a different mode.",
);

/// Reads the options after ON or OFF.
fn parse(context: &ConnectionContext<'_>, args: Args<'_>) -> Result<Options, CommandError> {
    let (mut redirect, mut prefixes) = (None, Vec::new());
    let [mut broadcast, mut opt_in, mut opt_out, mut no_loop] = [false; 4];
    let mut words = args.from(3).iter();
    while let Some(word) = words.next() {
        match word {
            word if is(word, "BCAST") => broadcast = true,
            word if is(word, "OPTIN") => opt_in = true,
            word if is(word, "OPTOUT") => opt_out = true,
            word if is(word, "NOLOOP") => no_loop = true,
            word if is(word, "PREFIX") => prefixes.push(words.next().ok_or(CommandError::Syntax)?.to_vec()),
            word if is(word, "REDIRECT") => {
                let id = integer(words.next().ok_or(CommandError::Syntax)?)?;
                if redirect.is_some() {
                    return Err(CommandError::text("ERR A client can only redirect to a single other client"));
                }
                let clients = context.node.clients();
                let may_be = |number: &u64| match clients.node_of(*number) {
                    // That port reveals no other connection.
                    _ if context.session.port == PortKind::Sentinel => false,
                    Some(node) => clients.other_nodes.is_linked(node),
                    None => clients.numbered(*number).is_some(),
                };
                redirect = Some(u64::try_from(id).ok().filter(may_be).ok_or(NO_TARGET)?);
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    let mode = match (broadcast, opt_in, opt_out) {
        _ if is(&args[2], "OFF") => Mode::Read,
        (false, ..) if !prefixes.is_empty() => return Err(NEEDS_BCAST),
        (true, false, false) if prefixes.is_empty() => Mode::Prefixes(vec![Vec::new()]),
        (true, false, false) => Mode::Prefixes(prefixes),
        (true, ..) => return Err(WITH_BCAST),
        (_, true, true) => return Err(BOTH),
        (_, true, false) => Mode::OptIn,
        (_, false, true) => Mode::OptOut,
        (_, false, false) => Mode::Read,
    };
    Ok(Options { mode, redirect, no_loop })
}

/// Checks that the new mode is compatible with the current one.
fn check(old: Option<&Mode>, new: &Mode) -> Result<(), CommandError> {
    let none = Vec::new();
    let old_prefixes = match (old, new) {
        (None, _) => &none,
        (Some(Mode::Prefixes(old)), Mode::Prefixes(_)) => old,
        (Some(Mode::Prefixes(_)), _) | (_, Mode::Prefixes(_)) => return Err(SWITCHES_BCAST),
        (Some(Mode::OptIn), Mode::OptOut) | (Some(Mode::OptOut), Mode::OptIn) => return Err(SWITCHES_CHOICE),
        _ => return Ok(()),
    };
    let Mode::Prefixes(prefixes) = new else { return Ok(()) };
    // BCAST without PREFIX is compatible with any other prefixes.
    if matches!(&prefixes[..], [only] if only.is_empty()) {
        return Ok(());
    }
    let overlap = |one: &[u8], other: &[u8]| one.starts_with(other) || other.starts_with(one);
    let error = |one: &[u8], what: &[u8], other: &[u8]| {
        let end = b"'. Prefixes for a single client must not overlap.";
        Err(CommandError::repeating(&[b"ERR Prefix '", one, b"' overlaps with ", what, b" prefix '", other, end]))
    };
    for (at, prefix) in prefixes.iter().enumerate() {
        if let Some(other) = old_prefixes.iter().find(|other| overlap(prefix, other)) {
            return error(prefix, b"an existing", other);
        }
        if let Some(other) = prefixes[at + 1..].iter().find(|other| overlap(prefix, other)) {
            return error(prefix, b"another provided", other);
        }
    }
    Ok(())
}

fn track(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let options = parse(context, args)?;
    let client = Arc::clone(&context.session.client);
    let tracking = &context.node.clients().tracking;
    if is(&args[2], "OFF") {
        tracking.unset(&client);
        (context.session.tracked, context.session.caching) = (None, None);
        reply.ok();
        return Ok(Flow::Done);
    }
    if !is(&args[2], "ON") {
        return Err(CommandError::Syntax);
    }
    if context.session.port == PortKind::Sentinel {
        // A Sentinel has no keys, so there is nothing to invalidate.
        reply.ok();
        return Ok(Flow::Done);
    }
    if let (Mode::Prefixes(prefixes), Some(user)) = (&options.mode, context.session.user())
        && !prefixes.iter().all(|prefix| user.reads_prefix(prefix))
    {
        // Invalidations would reveal keys that the user may not read.
        return Err(CommandError::text("NOPERM No permissions to access a key"));
    }
    let old = tracking.options(&client);
    check(old.as_ref().map(|(old, _)| &old.mode), &options.mode)?;
    context.session.tracked = (!matches!(options.mode, Mode::Prefixes(_))).then(|| options.mode.clone());
    let node = Arc::clone(context.node);
    let elsewhere = options.redirect.filter(|number| node.clients().node_of(*number).is_some());
    if elsewhere.is_none() {
        tracking.set(node.clients(), &client, options.clone());
    }
    Ok(Flow::Wait(Box::pin(async move {
        let mut reply = ReplyBuffer::default();
        if let Some(number) = elsewhere {
            if !register_redirect(&node, number).await {
                NO_TARGET.write(&mut reply);
                return reply.take();
            }
            node.clients().tracking.set(node.clients(), &client, options);
        }
        watchdog::begin(&node).await;
        reply.ok();
        reply.take()
    })))
}

fn caching(context: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let session = &mut *context.session;
    let choice = match (&session.tracked, is(&args[2], "YES"), is(&args[2], "NO")) {
        (Some(Mode::OptIn), true, _) => true,
        (Some(Mode::OptOut), _, true) => false,
        (Some(Mode::OptIn | Mode::OptOut), false, false) => return Err(CommandError::Syntax),
        (Some(Mode::OptOut), true, _) => {
            return Err(CommandError::text(
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.",
            ));
        }
        (Some(Mode::OptIn), ..) => {
            return Err(CommandError::text(
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
            ));
        }
        _ => {
            return Err(CommandError::text(
                "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
            ));
        }
    };
    session.caching = Some(choice);
    reply.ok();
    Ok(Flow::Done)
}

fn get_redirect(
    context: &mut ConnectionContext<'_>,
    _: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
    let options = context.node.clients().tracking.options(&context.session.client);
    reply.integer(options.map_or(-1, |(options, _)| options.redirect.unwrap_or(0) as i64));
    Ok(Flow::Done)
}

fn info(context: &mut ConnectionContext<'_>, _: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let options = context.node.clients().tracking.options(&context.session.client);
    let mut flags = vec![if options.is_some() { "on" } else { "off" }];
    let (mut redirect, mut prefixes) = (-1, Vec::new());
    if let Some((options, is_broken)) = options {
        flags.extend(match &options.mode {
            Mode::Read => None,
            Mode::OptIn => Some("optin"),
            Mode::OptOut => Some("optout"),
            Mode::Prefixes(_) => Some("bcast"),
        });
        flags.extend(match (&options.mode, context.session.caching) {
            (Mode::OptIn, Some(true)) => Some("caching-yes"),
            (Mode::OptOut, Some(false)) => Some("caching-no"),
            _ => None,
        });
        flags.extend(options.no_loop.then_some("noloop"));
        flags.extend(is_broken.then_some("broken_redirect"));
        redirect = options.redirect.unwrap_or(0) as i64;
        if let Mode::Prefixes(all) = options.mode {
            prefixes = all;
        }
    }
    reply.map_header(3);
    reply.bulk(b"flags");
    reply.set_header(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"redirect");
    reply.integer(redirect);
    reply.bulk(b"prefixes");
    reply.array_header(prefixes.len());
    prefixes.iter().for_each(|prefix| reply.bulk(prefix));
    Ok(Flow::Done)
}
