//! TOUCH: <https://redis.io/docs/latest/commands/touch/>

use larder_base::clock;
use larder_engine::{CommandError, CommandSpec, Context, Family, Fanout, Handler, KeyAccess};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static TOUCH: CommandSpec = CommandSpec {
    name: "touch",
    id: 67,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY.union(Flags::FAST),
    keys: KeySpec::from(1, 1),
    access: &[KeyAccess::INSPECT],
    family: Family::Generic,
    since: "3.2.1",
    usage: "key ...",
    summary: "Mark keys as just used, and count those that exist.",
    complexity: "O(N), N keys",
    handler: Handler::ReadFanout(read, Fanout::Sum),
    ..CommandSpec::BASE
};

/// TOUCH alters recency even under CLIENT NO-TOUCH: it is what the client asks for.
fn read(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    context.touch = Some(clock::tick_of(context.now));
    let found = args.iter().skip(1).filter(|key| context.read(key).is_some()).count();
    reply.integer(found as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::generic::object;
    use crate::testing::Bench;

    #[test]
    fn recency_is_renewed() {
        let mut bench = Bench::new();
        bench.run("SET k v");
        bench.now += 5_000;
        assert_eq!(bench.call(&object::IDLETIME, "OBJECT IDLETIME k"), ":5|");
        bench.expect(&[("TOUCH k k x", ":2|")]);
        assert_eq!(bench.call(&object::IDLETIME, "OBJECT IDLETIME k"), ":0|");
    }

    #[test]
    fn a_write_renews_the_keys_that_it_only_looks_up() {
        let mut bench = Bench::new();
        bench.run("SADD k member");
        for line in ["EXPIRE k 100", "EXPIRE k 100 NX", "PERSIST k", "SETNX k v", "SUNIONSTORE d k", "ZDIFFSTORE d 1 k"]
        {
            bench.now += 5_000;
            assert_eq!(bench.call(&object::IDLETIME, "OBJECT IDLETIME k"), ":5|");
            bench.run(line);
            assert_eq!(bench.call(&object::IDLETIME, "OBJECT IDLETIME k"), ":0|", "{line}");
        }
    }
}
