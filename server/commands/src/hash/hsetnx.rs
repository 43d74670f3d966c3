//! HSETNX: <https://redis.io/docs/latest/commands/hsetnx/>

use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate};
use larder_keyspace::changes;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static HSETNX: CommandSpec = CommandSpec {
    name: "hsetnx",
    id: 130,
    arity: Arity::Exactly(4),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::ADD],
    family: Family::Hash,
    since: "2.0.0",
    usage: "key field value",
    summary: "Store a field if the hash does not have it.",
    event: Event::Named("hset"),
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let set = context.edit_hash(&args[1], OrCreate::Yes, |hash| {
        let is_set = hash.read().get(&args[2]).is_none() && hash.set(&args[2], &args[3]);
        if is_set {
            changes::note_field(&args[2]);
        }
        Ok(is_set)
    })?;
    reply.integer(i64::from(set == Some(true)));
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn what_is_there_stays() {
        Bench::new().expect(&[("HSETNX h a 1", ":1|"), ("HSETNX h a 2", ":0|"), ("HGET h a", "$1|1|")]);
    }
}
