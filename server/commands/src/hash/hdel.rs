//! HDEL: <https://redis.io/docs/latest/commands/hdel/>

use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate};
use larder_keyspace::changes;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static HDEL: CommandSpec = CommandSpec {
    name: "hdel",
    id: 136,
    arity: Arity::AtLeast(3),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::SHRINK],
    family: Family::Hash,
    since: "2.0.0",
    usage: "key field ...",
    summary: "Delete fields; a hash is deleted with its last field.",
    complexity: "O(N), N fields given",
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let removed = context.edit_hash(&args[1], OrCreate::No, |hash| {
        let removed = args.iter().skip(2).filter(|field| hash.remove(field));
        Ok(removed.inspect(|field| changes::note_field(field)).count())
    })?;
    reply.integer(removed.unwrap_or(0) as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn an_empty_hash_is_gone() {
        Bench::new().expect(&[
            ("HSET h a 1 b 2 c 3", ":3|"),
            ("HDEL h a x a", ":1|"),
            ("HDEL h b c d", ":2|"),
            ("EXISTS h", ":0|"),
            ("HDEL h a", ":0|"),
        ]);
    }
}
