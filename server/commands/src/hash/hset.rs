//! HSET and HMSET: <https://redis.io/docs/latest/commands/hset/>

use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Deprecated, Family, Handler, KeyAccess, OrCreate};
use larder_keyspace::changes;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static HSET: CommandSpec = CommandSpec {
    name: "hset",
    id: 128,
    arity: Arity::AtLeast(4),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::UPDATE],
    family: Family::Hash,
    since: "2.0.0",
    usage: "key <field value> ...",
    summary: "Store fields of a hash.",
    complexity: "O(N), N fields given",
    handler: Handler::Write(hset),
    ..CommandSpec::BASE
};

pub static HMSET: CommandSpec = CommandSpec {
    name: "hmset",
    id: 129,
    arity: Arity::AtLeast(4),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::UPDATE],
    family: Family::Hash,
    since: "2.0.0",
    usage: "key <field value> ...",
    summary: "The old form of HSET for several fields; replies OK.",
    complexity: "O(N), N fields given",
    deprecated: Some(Deprecated { since: "4.0.0", replaced_by: "`HSET`" }),
    event: Event::Named("hset"),
    handler: Handler::Write(hmset),
    ..CommandSpec::BASE
};

fn hset(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let added = set_all(context, args, "hset")?;
    reply.integer(added);
    Ok(())
}

fn hmset(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    set_all(context, args, "hmset")?;
    reply.ok();
    Ok(())
}

/// Sets every pair and counts the fields that are new.
fn set_all(context: &mut Context<'_>, args: Args<'_>, name: &'static str) -> Result<i64, CommandError> {
    if !args.len().is_multiple_of(2) {
        return Err(CommandError::Arity(name.into()));
    }
    let added = context.edit_hash(&args[1], OrCreate::Yes, |hash| {
        if changes::records_fields() {
            args.from(2).iter().step_by(2).for_each(changes::note_field);
        }
        let mut words = args.from(2).iter();
        let mut added = 0;
        while let (Some(field), Some(value)) = (words.next(), words.next()) {
            added += i64::from(hash.set(field, value));
        }
        Ok(added)
    })?;
    Ok(added.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn new_fields_are_counted() {
        Bench::new().expect(&[
            ("HSET h a 1 b 2", ":2|"),
            ("HSET h a 3 c 4", ":1|"),
            ("HSET h a 1 b", "-ERR wrong number of arguments for 'hset' command|"),
            ("HMSET h a 5 d 6", "+OK|"),
            ("HMSET h a 5 d", "-ERR wrong number of arguments for 'hmset' command|"),
            ("HGETALL h", "*8|$1|a|$1|5|$1|b|$1|2|$1|c|$1|4|$1|d|$1|6|"),
            ("SET s v", "+OK|"),
            ("HSET s a 1", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
            ("TYPE h", "+hash|"),
        ]);
    }

    #[test]
    fn a_deadline_stays() {
        let mut bench = Bench::new();
        bench.expect(&[("HSET h a 1", ":1|"), ("PEXPIRE h 5", ":1|"), ("HSET h a 2", ":0|"), ("PTTL h", ":5|")]);
        bench.now += 5;
        bench.expect(&[("HSET h b 1", ":1|"), ("HGETALL h", "*2|$1|b|$1|1|"), ("PTTL h", ":-1|")]);
    }
}
