//! STRLEN: <https://redis.io/docs/latest/commands/strlen/>

use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static STRLEN: CommandSpec = CommandSpec {
    name: "strlen",
    id: 13,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::INSPECT],
    family: Family::String,
    since: "2.2.0",
    usage: "key",
    summary: "Get the length of a string in bytes.",
    handler: Handler::Read(read),
    ..CommandSpec::BASE
};

fn read(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let length = context.read_string(&args[1])?.map_or(0, <[u8]>::len);
    reply.integer(length as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn absent_is_empty() {
        Bench::new().expect(&[("STRLEN k", ":0|"), ("SET k abc", "+OK|"), ("STRLEN k", ":3|")]);
    }
}
