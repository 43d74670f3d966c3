//! TYPE: <https://redis.io/docs/latest/commands/type/>

use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static TYPE: CommandSpec = CommandSpec {
    name: "type",
    id: 68,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::INSPECT],
    family: Family::Generic,
    since: "1.0.0",
    usage: "key",
    summary: "Get the type of a key's value.",
    handler: Handler::Read(read),
    ..CommandSpec::BASE
};

fn read(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    reply.simple(context.peek(&args[1]).map_or("none", |item| item.type_name()));
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn absent_has_no_type() {
        Bench::new().expect(&[("TYPE k", "+none|"), ("SET k v", "+OK|"), ("TYPE k", "+string|")]);
    }
}
