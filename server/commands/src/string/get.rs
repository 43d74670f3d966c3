//! GET: <https://redis.io/docs/latest/commands/get/>

use larder_engine::{CommandError, CommandSpec, Context, Family, Handler};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static GET: CommandSpec = CommandSpec {
    name: "get",
    id: 1,
    arity: Arity::Exactly(2),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::at(1),
    family: Family::String,
    since: "1.0.0",
    usage: "key",
    summary: "Get a string.",
    returns_value: true,
    handler: Handler::Read(read),
    ..CommandSpec::BASE
};

fn read(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    context.reply_with_string(&args[1], reply)
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn an_expired_key_is_absent() {
        let mut bench = Bench::new();
        bench.expect(&[("GET k", "$-1|"), ("SET k v PX 5", "+OK|"), ("GET k", "$1|v|")]);
        bench.now += 5;
        bench.expect(&[("GET k", "$-1|")]);
    }
}
