//! BLESS: <https://redis.io/docs/latest/commands/bless/>

use super::scan;
use crate::help;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::spec::Scan;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess};
use larder_keyspace::changes::{self, ChangeKind};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

/// The only flag.
pub const NO_EVICT: &[u8] = b"NO-EVICT";

pub static BLESS: CommandSpec = CommandSpec {
    name: "bless",
    arity: Arity::AtLeast(2),
    family: Family::Generic,
    since: "8.12.0",
    summary: "Protect keys from eviction.",
    handler: Handler::Container(&[&CLEAR, &GET, &HELP, &SCAN, &SET]),
    ..CommandSpec::BASE
};

pub static CLEAR: CommandSpec = CommandSpec {
    name: "clear",
    id: 100,
    level: FeatureLevel::PROTECTED_KEYS,
    arity: Arity::Exactly(4),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(2),
    access: &[KeyAccess::UPDATE],
    family: Family::Generic,
    since: "8.12.0",
    usage: "key NO-EVICT",
    summary: "Let a blessed key be evicted again.",
    differs: "A pattern of `maxmemory-protect` may still protect the key.",
    categories: &["@dangerous"],
    event: Event::Named("unbless"),
    handler: Handler::Write(|context, args, reply| change(context, args, false, reply)),
    ..CommandSpec::BASE
};

pub static SET: CommandSpec = CommandSpec {
    name: "set",
    id: 101,
    flags: CLEAR.flags.union(Flags::DENYOOM),
    summary: "Protect a key from eviction until it is deleted or expires.",
    differs: "The blessing survives an overwrite, and follows RENAME and MOVE, but not COPY.",
    event: Event::Named("bless"),
    handler: Handler::Write(|context, args, reply| change(context, args, true, reply)),
    ..CLEAR
};

pub static GET: CommandSpec = CommandSpec {
    name: "get",
    id: 102,
    arity: Arity::Exactly(3),
    flags: Flags::READONLY.union(Flags::FAST),
    access: &[KeyAccess::INSPECT],
    usage: "key",
    summary: "Get the flags that BLESS SET has given a key.",
    differs: "OBJECT PROTECTION also reports the patterns of `maxmemory-protect`.",
    categories: &[],
    event: Event::Own,
    handler: Handler::Read(get),
    ..CLEAR
};

pub static SCAN: CommandSpec = CommandSpec {
    id: 103,
    level: FeatureLevel::PROTECTED_KEYS,
    arity: Arity::AtLeast(4),
    since: "8.12.0",
    usage: "cursor NO-EVICT [COUNT count]",
    summary: "Iterate over the blessed keys of the database with a cursor.",
    differs: "As SCAN.",
    handler: Handler::Scan(
        |context, args, reply| scan::step_from_cursor(context, BlessedScan::of(args).args(), reply),
        Scan::Blessed,
    ),
    ..scan::SCAN
};

static HELP: CommandSpec = CommandSpec { categories: &["@keyspace"], ..help::row(Family::Generic, "8.12.0") };

/// The SCAN that does the work of a BLESS SCAN.
#[derive(Default)]
pub struct BlessedScan {
    bytes: Vec<u8>,
    ranges: Vec<(u32, u32)>,
}

impl BlessedScan {
    pub fn of(args: Args<'_>) -> Self {
        // SCAN refuses an empty word in place of one of its other options.
        let is_valid = |at: usize| at % 2 == 1 || args[at].eq_ignore_ascii_case(b"COUNT");
        let options = (4..args.len()).map(|at| if is_valid(at) { &args[at] } else { &[] });
        let mut scan = Self::default();
        for word in [b"scan", &args[2], b"BLESSED", &args[3], b"COUNT", b"1024"].into_iter().chain(options) {
            scan.ranges.push((scan.bytes.len() as u32, (scan.bytes.len() + word.len()) as u32));
            scan.bytes.extend_from_slice(word);
        }
        scan
    }

    pub fn args(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.ranges)
    }
}

fn change(
    context: &mut Context<'_>,
    args: Args<'_>,
    is_blessed: bool,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = &args[2];
    if !args[3].eq_ignore_ascii_case(NO_EVICT) {
        return Err(CommandError::Syntax);
    }
    if !context.exists_for_write(key) {
        return Err(CommandError::NoSuchKey);
    }
    let has_changed = context.keyspace.set_blessed(key, is_blessed);
    if has_changed {
        changes::note(context.keyspace.database(), key, ChangeKind::Changed);
    }
    reply.integer(has_changed.into());
    Ok(())
}

fn get(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    context.keyspace.peek(&args[2], context.now).ok_or(CommandError::NoSuchKey)?;
    let is_blessed = context.keyspace.is_blessed(&args[2]);
    reply.array_header(is_blessed.into());
    if is_blessed {
        reply.bulk(NO_EVICT);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use larder_engine::exec::evict::EVICT;

    #[test]
    fn an_eviction_that_was_chosen_earlier_skips_the_key_but_not_its_successor() {
        let mut bench = Bench::new();
        bench.run("SET k v PX 10");
        assert_eq!(bench.call(&SET, "BLESS SET k NO-EVICT"), ":1|");
        assert_eq!(bench.call(&EVICT, "EVICT k"), ":0|");
        bench.now += 10;
        bench.run("SET k v");
        assert_eq!(bench.call(&EVICT, "EVICT k"), ":1|");
    }
}
