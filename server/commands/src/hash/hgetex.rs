//! HGETEX: <https://redis.io/docs/latest/commands/hgetex/>

use super::field_deadlines::{Expiry, Syntax, unknown, words};
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, OrCreate, Work};
use larder_keyspace::changes;
use larder_keyspace::changes::ChangeKind;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static HGETEX: CommandSpec = CommandSpec {
    name: "hgetex",
    id: 154,
    arity: Arity::AtLeast(5),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    family: Family::Hash,
    since: "8.0.0",
    usage: "key [EX seconds | PX milliseconds | EXAT unix-time-seconds | PXAT unix-time-milliseconds | PERSIST] FIELDS numfields field ...",
    summary: "Get the values of fields and set or remove their TTL.",
    complexity: "O(N), N fields given",
    event: Event::Silent,
    work: Work::Named,
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

const SYNTAX: Syntax = Syntax { name: "hgetex", width: 1, keyword: ("PERSIST", Expiry::Remove) };

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    context.peek_hash(&args[1])?;
    let now = context.now;
    // As in Redis, setting the same deadline again is an event. Older replicas would not store it.
    let reports_repeats = context.level >= FeatureLevel::FIELD_EVENTS;
    let (expiry, fields) = SYNTAX.parse(args, now, context.level, |word| Err(unknown(word)))?;
    // `None` keeps the deadlines, `Some(None)` removes them, `Some(Some(_))` replaces them.
    let change = expiry.map(|expiry| if let Expiry::At(deadline) = expiry { Some(deadline) } else { None });
    reply.array_header(fields.len());
    let mut text = Default::default();
    let (database, mut event) = (context.keyspace.database(), None);
    let done = context.edit_hash(&args[1], OrCreate::No, |hash| {
        for field in words(args, &fields) {
            reply.bulk_or_null(hash.read().get(field).as_ref().map(|value| value.bytes(&mut text)));
            let happened = match change {
                Some(Some(deadline)) if deadline <= now => hash.remove(field).then_some("hdel"),
                Some(deadline) => {
                    let old = hash.read().get_timed(field).map(|(_, old)| old);
                    let is_event = old != Some(deadline) || old.is_some() && deadline.is_some() && reports_repeats;
                    let is_changed = hash.set_deadline(field, deadline) && is_event;
                    is_changed.then_some(if deadline.is_some() { "hexpire" } else { "hpersist" })
                }
                None => None,
            };
            if happened.is_some() {
                changes::note_field(field);
                event = happened;
            }
        }
        if let Some(event) = event {
            changes::note(database, &args[1], ChangeKind::Named(event));
        }
        Ok(())
    })?;
    if done.is_none() {
        fields.for_each(|_| reply.null());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn reading_sets_deadlines() {
        Bench::new().expect(&[
            ("HSET h a 1 b 2", ":2|"),
            ("HGETEX h FIELDS 2 a x", "*2|$1|1|$-1|"),
            ("HGETEX h EX 10 FIELDS 2 a x", "*2|$1|1|$-1|"),
            ("HTTL h FIELDS 2 a b", "*2|:10|:-1|"),
            ("HGETEX h persist FIELDS 2 a b", "*2|$1|1|$1|2|"),
            ("HTTL h FIELDS 2 a b", "*2|:-1|:-1|"),
            ("HGETEX h PXAT 5 FIELDS 2 a b", "*2|$1|1|$1|2|"),
            ("EXISTS h", ":0|"),
            ("HGETEX h FIELDS 1 a", "*1|$-1|"),
            ("HGETEX h EX -1 FIELDS 1 a", "-ERR invalid expire time, must be >= 0|"),
            ("HGETEX h EX 99999999999 FIELDS 1 a", "-ERR invalid expire time in 'hgetex' command|"),
            ("HGETEX h EX 10 FIELDS", "-ERR wrong number of arguments for 'hgetex' command|"),
            ("HGETEX h FOO FIELDS 1 a", "-ERR unknown argument: FOO|"),
        ]);
    }
}
