//! SMOVE: <https://redis.io/docs/latest/commands/smove/>

use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static SMOVE: CommandSpec = CommandSpec {
    name: "smove",
    id: 198,
    arity: Arity::Exactly(4),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::Range { first: 1, last: 2, step: 1 },
    access: &[KeyAccess::TAKE, KeyAccess::ADD],
    family: Family::Set,
    since: "1.0.0",
    usage: "source destination member",
    summary: "Move a member from one set to another.",
    event: Event::By(|args, change| if change.key == args[1] { (0, &["srem"]) } else { (1, &["sadd"]) }),
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (from, to, member) = (&args[1], &args[2], &args[3]);
    // If the source does not exist, the destination's type is not checked.
    if !context.exists_for_write(from) {
        reply.integer(0);
        return Ok(());
    }
    context.peek_set(from)?;
    context.drop_expired(to);
    context.peek_set(to)?;
    if from == to {
        let found = context.peek_set(from)?.is_some_and(|set| set.contains(member));
        reply.integer(i64::from(found));
        return Ok(());
    }
    let removed = context.edit_set(from, OrCreate::No, |set| Ok(set.remove(member)))? == Some(true);
    if removed {
        context.edit_set(to, OrCreate::Yes, |set| {
            set.expect(member, 1);
            Ok(set.add(member))
        })?;
    }
    reply.integer(i64::from(removed));
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn a_member_moves() {
        Bench::new().expect(&[
            ("SMOVE a b x", ":0|"),
            ("SADD a x y", ":2|"),
            ("SMOVE a b x", ":1|"),
            ("SMOVE a b x", ":0|"),
            ("SMOVE a a y", ":1|"),
            ("SMOVE a a z", ":0|"),
            ("SMOVE a b y", ":1|"),
            ("EXISTS a", ":0|"),
            ("SCARD b", ":2|"),
            ("SET s v", "+OK|"),
            ("SMOVE a s y", ":0|"),
            ("SMOVE b s y", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
        ]);
    }
}
