//! SINTER, SUNION, SDIFF, their STORE forms and SINTERCARD: <https://redis.io/docs/latest/commands/sinter/>

use crate::tips;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, Work};
use larder_keyspace::collections::set::SetRef;
use larder_keyspace::{DetachedCollection, ValueRef};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static SDIFF: CommandSpec = CommandSpec {
    name: "sdiff",
    id: 202,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY,
    keys: KeySpec::from(1, 1),
    family: Family::Set,
    since: "1.0.0",
    usage: "key ...",
    summary: "Get the members of the first set that are in none of the others.",
    complexity: "O(N), N members of all sets",
    tips: Some(&[tips::UNORDERED]),
    work: Work::Elements(200),
    handler: Handler::Read(|context, args, reply| show(Operation::Difference, context, args, reply)),
    ..CommandSpec::BASE
};

pub static SDIFFSTORE: CommandSpec = CommandSpec {
    name: "sdiffstore",
    id: 203,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::DENYOOM),
    keys: KeySpec::from(1, 1),
    access: &[KeyAccess::OVERWRITE, KeyAccess::READ],
    family: Family::Set,
    since: "1.0.0",
    usage: "destination key ...",
    summary: "Store the members of the first set that are in none of the others.",
    complexity: "O(N), N members of all sets",
    work: Work::Elements(200),
    handler: Handler::Write(|context, args, reply| store(Operation::Difference, context, args, reply)),
    ..CommandSpec::BASE
};

pub static SINTER: CommandSpec = CommandSpec {
    name: "sinter",
    id: 204,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY,
    keys: KeySpec::from(1, 1),
    family: Family::Set,
    since: "1.0.0",
    usage: "key ...",
    summary: "Get the members that are in all sets.",
    complexity: "O(N M), N members of the smallest set, M sets",
    tips: Some(&[tips::UNORDERED]),
    work: Work::Smallest,
    handler: Handler::Read(|context, args, reply| show(Operation::Intersection, context, args, reply)),
    ..CommandSpec::BASE
};

pub static SINTERCARD: CommandSpec = CommandSpec {
    name: "sintercard",
    id: 205,
    arity: Arity::AtLeast(3),
    flags: Flags::READONLY.union(Flags::MOVABLEKEYS),
    keys: KeySpec::Counted { count: 1 },
    family: Family::Set,
    since: "7.0.0",
    usage: "numkeys key ... [LIMIT limit]",
    summary: "Count the members that are in all sets, up to a limit.",
    complexity: "O(N M), N members of the smallest set, M sets",
    work: Work::Smallest,
    handler: Handler::Read(sintercard),
    ..CommandSpec::BASE
};

pub static SINTERSTORE: CommandSpec = CommandSpec {
    name: "sinterstore",
    id: 206,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::DENYOOM),
    keys: KeySpec::from(1, 1),
    access: &[KeyAccess::OVERWRITE, KeyAccess::READ],
    family: Family::Set,
    since: "1.0.0",
    usage: "destination key ...",
    summary: "Store the members that are in all sets.",
    complexity: "O(N M), N members of the smallest set, M sets",
    work: Work::Smallest,
    handler: Handler::Write(|context, args, reply| store(Operation::Intersection, context, args, reply)),
    ..CommandSpec::BASE
};

pub static SUNION: CommandSpec = CommandSpec {
    name: "sunion",
    id: 207,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY,
    keys: KeySpec::from(1, 1),
    family: Family::Set,
    since: "1.0.0",
    usage: "key ...",
    summary: "Get the members that are in any of the sets.",
    complexity: "O(N), N members of all sets",
    tips: Some(&[tips::UNORDERED]),
    work: Work::Elements(200),
    handler: Handler::Read(|context, args, reply| show(Operation::Union, context, args, reply)),
    ..CommandSpec::BASE
};

pub static SUNIONSTORE: CommandSpec = CommandSpec {
    name: "sunionstore",
    id: 208,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::DENYOOM),
    keys: KeySpec::from(1, 1),
    access: &[KeyAccess::OVERWRITE, KeyAccess::READ],
    family: Family::Set,
    since: "1.0.0",
    usage: "destination key ...",
    summary: "Store the members that are in any of the sets.",
    complexity: "O(N), N members of all sets",
    work: Work::Elements(200),
    handler: Handler::Write(|context, args, reply| store(Operation::Union, context, args, reply)),
    ..CommandSpec::BASE
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Operation {
    Difference,
    Intersection,
    Union,
}

/// Checks the types of the keys, renews their recency, and counts hits and misses.
fn look_up(context: &mut Context<'_>, keys: Args<'_>) -> Result<(), CommandError> {
    keys.iter().try_for_each(|key| context.read_set(key).map(|_| ()))
}

/// The sets at the keys, whose types were checked; `None` for a key that does not exist.
fn sets<'a>(context: &'a Context<'_>, keys: Args<'_>) -> Vec<Option<SetRef<'a>>> {
    let set = |key| match context.keyspace.peek(key, context.now).and_then(|item| item.plain()) {
        Some(ValueRef::Set(set)) => Some(set),
        _ => None,
    };
    keys.iter().map(set).collect()
}

/// Calls `visit` with the members of the intersection until it returns false.
fn intersect(sets: &[Option<SetRef<'_>>], visit: &mut dyn FnMut(&[u8]) -> bool) {
    let Some(mut sets) = sets.iter().copied().collect::<Option<Vec<_>>>() else { return };
    sets.sort_by_key(|set| set.len());
    let mut text = Default::default();
    for member in sets[0].members() {
        let member = member.bytes(&mut text);
        if sets[1..].iter().all(|set| set.contains(member)) && !visit(member) {
            return;
        }
    }
}

/// Calls `visit` with all members of the difference, whatever it returns.
fn subtract(sets: &[Option<SetRef<'_>>], visit: &mut dyn FnMut(&[u8]) -> bool) {
    let others: Vec<_> = sets[1..].iter().flatten().collect();
    let mut text = Default::default();
    for member in sets[0].iter().flat_map(|set| set.members()) {
        let member = member.bytes(&mut text);
        if !others.iter().any(|other| other.contains(member)) {
            visit(member);
        }
    }
}

/// Builds the result as a new set.
fn build(operation: Operation, context: &Context<'_>, sets: &[Option<SetRef<'_>>]) -> DetachedCollection {
    context.build_set(|result| {
        let mut add = |member: &[u8]| {
            if result.read().len() == 0 {
                result.expect(member, 1);
            }
            result.add(member);
            true
        };
        match operation {
            Operation::Intersection => intersect(sets, &mut add),
            Operation::Difference => subtract(sets, &mut add),
            Operation::Union => {
                let mut text = Default::default();
                for member in sets.iter().flatten().flat_map(|set| set.members()) {
                    add(member.bytes(&mut text));
                }
            }
        }
    })
}

fn show(
    operation: Operation,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let keys = args.from(1);
    look_up(context, keys)?;
    let sets = sets(context, keys);
    let (mut shown, mut count) = (reply.nested(), 0);
    let mut write = |member: &[u8]| {
        shown.bulk(member);
        count += 1;
        true
    };
    match operation {
        Operation::Intersection => intersect(&sets, &mut write),
        Operation::Difference => subtract(&sets, &mut write),
        Operation::Union => {
            let union = build(operation, context, &sets);
            if let ValueRef::Set(set) = union.value() {
                let mut text = Default::default();
                for member in set.members() {
                    write(member.bytes(&mut text));
                }
            }
        }
    }
    reply.set_header(count);
    reply.append(shown);
    Ok(())
}

fn store(
    operation: Operation,
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let keys = args.from(2);
    look_up(context, keys)?;
    let built = build(operation, context, &sets(context, keys));
    let length = match built.value() {
        ValueRef::Set(set) => set.len(),
        _ => 0,
    };
    context.store_built(&args[1], built);
    reply.integer(length as i64);
    Ok(())
}

fn sintercard(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let keys = number::key_count(&args[1], args.len() - 2)?;
    let mut limit = 0;
    let mut words = args.from(2 + keys).iter();
    while let Some(word) = words.next() {
        let value = words.next().filter(|_| word.eq_ignore_ascii_case(b"LIMIT")).ok_or(CommandError::Syntax)?;
        limit = number::not_negative(value, NEGATIVE_LIMIT)?;
    }
    let keys = args.between(2, 2 + keys);
    look_up(context, keys)?;
    let mut count = 0;
    intersect(&sets(context, keys), &mut |_| {
        count += 1;
        count != limit
    });
    reply.integer(count as i64);
    Ok(())
}

const NEGATIVE_LIMIT: CommandError = CommandError::text("ERR LIMIT can't be negative");

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn sets_are_combined() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("SADD a 1 2 3 4", ":4|"),
            ("SADD b 3 4 x", ":3|"),
            ("SINTER a b", "*2|$1|3|$1|4|"),
            ("SINTER a b none", "*0|"),
            ("SUNION a b none", "*5|$1|1|$1|2|$1|3|$1|4|$1|x|"),
            ("SDIFF a b", "*2|$1|1|$1|2|"),
            ("SDIFF none a", "*0|"),
            ("SDIFF a a", "*0|"),
            ("SINTERSTORE c a b", ":2|"),
            ("SMEMBERS c", "*2|$1|3|$1|4|"),
            ("SUNIONSTORE c c b", ":3|"),
            ("SDIFFSTORE c none a", ":0|"),
            ("EXISTS c", ":0|"),
            ("SINTERCARD 2 a b", ":2|"),
            ("SINTERCARD 2 a b LIMIT 1", ":1|"),
            ("SINTERCARD 2 a b LIMIT 0", ":2|"),
            ("SINTERCARD 0 a", "-ERR numkeys should be greater than 0|"),
            ("SINTERCARD 3 a b", "-ERR Number of keys can't be greater than number of args|"),
            ("SINTERCARD 1 a LIMIT -1", "-ERR LIMIT can't be negative|"),
            ("SET s v", "+OK|"),
            ("SINTER none s", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
            ("SUNIONSTORE s a b", ":5|"),
            ("TYPE s", "+set|"),
        ]);
    }
}
