//! HGETEX: <https://redis.io/docs/latest/commands/hgetex/>

use super::field_deadlines::{self, NOT_POSITIVE, TimeForm};
use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, OrCreate};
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
    differs: "As in Redis 8.0.",
    event: Event::Silent,
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    context.peek_hash(&args[1])?;
    let now = context.now;
    // `None` keeps the deadlines, `Some(None)` removes them, `Some(Some(_))` replaces them.
    let (change, at) = match TimeForm::of_option(&args[2]) {
        Some(form) => (Some(Some(form.deadline(&args[3], now, "hgetex")?)), 4),
        None if args[2].eq_ignore_ascii_case(b"PERSIST") => (Some(None), 3),
        None => (None, 2),
    };
    let fields = field_deadlines::fields(args, at, NOT_POSITIVE)?;
    reply.array_header(fields.len());
    let mut text = Default::default();
    let (database, mut event) = (context.keyspace.database(), None);
    let done = context.edit_hash(&args[1], OrCreate::No, |hash| {
        for field in fields.iter() {
            reply.bulk_or_null(hash.read().get(field).as_ref().map(|value| value.bytes(&mut text)));
            match change {
                Some(Some(deadline)) if deadline <= now => {
                    event = event.or(hash.remove(field).then_some("hdel"));
                }
                Some(deadline) => {
                    let old = hash.read().get_timed(field).map(|(_, old)| old);
                    if hash.set_deadline(field, deadline) && old != Some(deadline) {
                        event = event.or(Some(if deadline.is_some() { "hexpire" } else { "hpersist" }));
                    }
                }
                None => {}
            }
        }
        if let Some(event) = event {
            changes::note(database, &args[1], ChangeKind::Named(event));
        }
        Ok(())
    })?;
    if done.is_none() {
        fields.iter().for_each(|_| reply.null());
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
            ("HGETEX h EX 10 FIELDS", "-ERR Number of fields must be a positive integer|"),
            ("HGETEX h FOO FIELDS 1 a", "-ERR Mandatory argument FIELDS is missing or not at the right position|"),
        ]);
    }
}
