//! CACHE.SET and CACHE.RELEASE.

use super::{CACHE, milliseconds, tags};
use crate::string::expiry::Expiry;
use larder_engine::exec::events::Event;
use larder_engine::spec::key_access::KeyAccess;
use larder_engine::{CommandError, CommandSpec, Context, Handler};
use larder_keyspace::Deadline;
use larder_keyspace::cache::{STALE_MS_MAX, TAGS_MAX, Token};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use larder_telemetry::VOID_TOKENS;
use std::sync::atomic::Ordering::Relaxed;

pub static SET: CommandSpec = CommandSpec {
    name: "cache.set",
    id: 32,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::DENYOOM),
    keys: KeySpec::at(1),
    access: &[KeyAccess::OVERWRITE],
    usage: "key value [TOKEN token] [EX seconds | PX milliseconds] [STALE milliseconds] [TAGS count tag ...]",
    summary: "Store a string with tags, unless its token is void.",
    complexity: "O(N), N tags",
    event: Event::Named("set"),
    uses_cache_state: Some(|args| parse(args).is_ok_and(|options| options.token.is_some())),
    handler: Handler::Write(set),
    ..CACHE
};

pub static RELEASE: CommandSpec = CommandSpec {
    name: "cache.release",
    id: 33,
    arity: Arity::Exactly(3),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::UPDATE],
    usage: "key token",
    summary: "Give a lease up, so that the next client gets it.",
    uses_cache_state: Some(|_| true),
    handler: Handler::Write(release),
    ..CACHE
};

#[derive(Default)]
struct Options<'a> {
    token: Option<&'a [u8]>,
    expiry: Option<Expiry<'a>>,
    stale_ms: u64,
    tags: Option<Args<'a>>,
}

fn parse(args: Args<'_>) -> Result<Options<'_>, CommandError> {
    let (mut options, mut at) = (Options::default(), 3);
    while let Some(word) = args.get(at) {
        let next = args.get(at + 1);
        if word.eq_ignore_ascii_case(b"TOKEN") && options.token.is_none() {
            options.token = Some(next.ok_or(CommandError::Syntax)?);
        } else if word.eq_ignore_ascii_case(b"STALE") {
            options.stale_ms = milliseconds("STALE", next, 0, STALE_MS_MAX)?;
        } else if word.eq_ignore_ascii_case(b"TAGS") && options.tags.is_none() {
            at += options.tags.insert(tags(args, at + 1, TAGS_MAX)?).len();
        } else {
            options.expiry = Some(Expiry::parse(word, next, options.expiry)?);
        }
        at += 2;
    }
    Ok(options)
}

fn set(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (key, options, now) = (&args[1], parse(args)?, context.now);
    let deadline = options.expiry.map(|expiry| expiry.deadline(now, "cache.set")).transpose()?;
    let annotation = context.keyspace.annotate(options.tags.iter().flat_map(|tags| tags.iter()), options.stale_ms);
    let mut is_valid =
        |text| Token::parse(text).is_some_and(|token| context.keyspace.redeem(key, token, &annotation, now));
    if options.token.is_some_and(|text| !is_valid(text)) {
        VOID_TOKENS.fetch_add(context.is_answered().into(), Relaxed);
        context.changes = Some(0);
        reply.null();
        return Ok(());
    }
    let deadline = deadline.map_or(Deadline::Clear, Deadline::At);
    context.replace(key, |context| context.keyspace.set_annotated(key, &args[2], &annotation, deadline, context.touch));
    if deadline != Deadline::Clear {
        context.also(key, "expire");
    }
    reply.ok();
    Ok(())
}

fn release(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    context.changes = Some(0);
    reply.integer(Token::parse(&args[2]).is_some_and(|token| context.keyspace.release_lease(&args[1], token)).into());
    Ok(())
}
