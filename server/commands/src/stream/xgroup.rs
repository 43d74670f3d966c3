//! XGROUP: <https://redis.io/docs/latest/commands/xgroup/>

use super::ids;
use super::shapes::{bad_subcommand, no_group};
use crate::help;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate};
use larder_keyspace::collections::stream::StreamId;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static XGROUP: CommandSpec = CommandSpec {
    name: "xgroup",
    arity: Arity::AtLeast(2),
    family: Family::Stream,
    since: "5.0.0",
    summary: "Manage consumer groups.",
    handler: Handler::Container(&[&CREATE, &CREATECONSUMER, &DELCONSUMER, &DESTROY, &HELP, &SETID]),
    ..CommandSpec::BASE
};

/// The fields common to the subcommands' specs.
const BASE: CommandSpec = CommandSpec {
    flags: Flags::WRITE,
    keys: KeySpec::at(2),
    family: Family::Stream,
    since: "5.0.0",
    ..CommandSpec::BASE
};

pub static CREATE: CommandSpec = CommandSpec {
    name: "create",
    id: 397,
    arity: Arity::AtLeast(5),
    flags: Flags::WRITE.union(Flags::DENYOOM),
    access: &[KeyAccess::ADD],
    usage: "key group <id | $> [MKSTREAM] [ENTRIESREAD entries-read]",
    summary: "Create a group that reads the entries after an id; $ is the last entry.",
    event: Event::Named("xgroup-create"),
    handler: Handler::Write(create),
    ..BASE
};

pub static CREATECONSUMER: CommandSpec = CommandSpec {
    name: "createconsumer",
    id: 398,
    arity: Arity::Exactly(5),
    flags: Flags::WRITE.union(Flags::DENYOOM),
    access: &[KeyAccess::ADD],
    since: "6.2.0",
    usage: "key group consumer",
    summary: "Add a consumer to a group. XREADGROUP does so as well.",
    event: Event::Silent,
    handler: Handler::Write(create_consumer),
    ..BASE
};

pub static DELCONSUMER: CommandSpec = CommandSpec {
    name: "delconsumer",
    id: 399,
    arity: Arity::Exactly(5),
    access: &[KeyAccess::SHRINK],
    usage: "key group consumer",
    summary: "Delete a consumer and its pending entries.",
    complexity: "O(N), N entries pending with it",
    event: Event::Silent,
    handler: Handler::Write(delete_consumer),
    ..BASE
};

pub static DESTROY: CommandSpec = CommandSpec {
    name: "destroy",
    id: 400,
    arity: Arity::Exactly(4),
    access: &[KeyAccess::SHRINK],
    usage: "key group",
    summary: "Delete a group.",
    complexity: "O(N), N entries pending",
    event: Event::Silent,
    handler: Handler::Write(destroy),
    ..BASE
};

pub static SETID: CommandSpec = CommandSpec {
    name: "setid",
    id: 401,
    arity: Arity::AtLeast(5),
    access: &[KeyAccess::UPDATE],
    usage: "key group <id | $> [ENTRIESREAD entries-read]",
    summary: "Set the entry after which a group continues to read.",
    event: Event::Silent,
    handler: Handler::Write(set_id),
    ..BASE
};

pub static HELP: CommandSpec = help::row(Family::Stream, "5.0.0");

const NO_KEY: CommandError = CommandError::text(
    "ERR The XGROUP subcommand requires the key to exist: CREATE makes an empty stream with MKSTREAM",
);
const ENTRIES_READ: CommandError = CommandError::text("ERR value for ENTRIESREAD must be positive or -1");
const BUSY: CommandError = CommandError::text("BUSYGROUP Consumer Group name already exists");

#[derive(Default)]
struct Options {
    make_stream: bool,
    entries_read: Option<i64>,
}

impl Options {
    /// Reads the options after the id.
    fn parse(args: Args<'_>, may_make_stream: bool) -> Result<Self, CommandError> {
        let mut options = Self::default();
        let mut words = args.from(5).iter();
        while let Some(word) = words.next() {
            if may_make_stream && word.eq_ignore_ascii_case(b"MKSTREAM") {
                options.make_stream = true;
            } else if word.eq_ignore_ascii_case(b"ENTRIESREAD")
                && let Some(count) = words.next()
            {
                let count = number::integer(count)?;
                if count < -1 {
                    return Err(ENTRIES_READ);
                }
                options.entries_read = (count != -1).then_some(count);
            } else {
                return Err(bad_subcommand("XGROUP", &args[1]));
            }
        }
        Ok(options)
    }

    /// ENTRIESREAD, but no more than the entries that were ever `added` to the stream.
    fn entries_read(&self, added: u64, level: FeatureLevel) -> Option<i64> {
        let most = i64::try_from(added).ok().filter(|_| level >= FeatureLevel::LATER_OPTIONS).unwrap_or(i64::MAX);
        self.entries_read.map(|count| count.min(most))
    }
}

fn create(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let options = Options::parse(args, true)?;
    let stream = context.peek_stream(&args[2])?;
    let is_taken = stream.as_ref().is_some_and(|stream| stream.group(&args[3]).is_some());
    let last_id = stream.map(|stream| stream.last_id());
    if last_id.is_none() && !options.make_stream {
        return Err(NO_KEY);
    }
    if args.len() > 8 {
        return Err(bad_subcommand("XGROUP", &args[1]));
    }
    let last_id = match &args[4] {
        b"$" => last_id.unwrap_or_default(),
        id => ids::strict(id, 0)?,
    };
    if is_taken {
        // The key has not changed, so WATCH is not triggered.
        return Err(BUSY);
    }
    let level = context.level;
    context.edit_stream(&args[2], OrCreate::Yes, |stream| {
        stream.create();
        let entries_read = options.entries_read(stream.read().entries_added(), level);
        stream.create_group(&args[3], last_id, entries_read);
        Ok(())
    })?;
    reply.ok();
    Ok(())
}

/// Checks that the key exists and has the group, and returns the last id of the stream.
fn find(context: &mut Context<'_>, args: Args<'_>) -> Result<StreamId, CommandError> {
    let stream = context.peek_stream(&args[2])?.ok_or(NO_KEY)?;
    stream.group(&args[3]).ok_or_else(|| no_group(&args[2], &args[3]))?;
    Ok(stream.last_id())
}

fn set_id(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let options = Options::parse(args, false)?;
    let last_id = find(context, args)?;
    if !matches!(args.len(), 5 | 7) {
        return Err(bad_subcommand("XGROUP", &args[1]));
    }
    let last_id = match &args[4] {
        b"$" => last_id,
        id => ids::any(id, 0)?,
    };
    let level = context.level;
    context.edit_stream(&args[2], OrCreate::No, |stream| {
        let entries_read = options.entries_read(stream.read().entries_added(), level);
        stream.edit_group(&args[3], |group, _| {
            (group.last_id, group.entries_read) = (last_id, entries_read);
        });
        Ok(())
    })?;
    context.also(&args[2], "xgroup-setid");
    reply.ok();
    Ok(())
}

fn destroy(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let destroyed = context.edit_stream(&args[2], OrCreate::No, |stream| Ok(stream.destroy_group(&args[3])))?;
    let destroyed = destroyed.ok_or(NO_KEY)?;
    if destroyed {
        context.also(&args[2], "xgroup-destroy");
    }
    reply.integer(i64::from(destroyed));
    Ok(())
}

fn create_consumer(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    find(context, args)?;
    let now_ms = context.now.cast_signed();
    let created = context.edit_stream(&args[2], OrCreate::No, |stream| {
        Ok(stream.edit_group(&args[3], |group, _| group.create(&args[4], now_ms).is_some()))
    })?;
    let created = created.flatten() == Some(true);
    if created {
        context.also(&args[2], "xgroup-createconsumer");
    }
    reply.integer(i64::from(created));
    Ok(())
}

fn delete_consumer(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    find(context, args)?;
    let pending = context.edit_stream(&args[2], OrCreate::No, |stream| {
        Ok(stream.edit_group(&args[3], |group, _| group.find(&args[4]).map(|of| group.delete(of))))
    })?;
    let pending = pending.flatten().flatten();
    if pending.is_some() {
        context.also(&args[2], "xgroup-delconsumer");
    }
    reply.integer(pending.unwrap_or(0) as i64);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    #[test]
    fn groups_come_and_go() {
        let mut bench = Bench::new();
        let no_key = format!("-{NO_KEY}|");
        for (spec, line, reply) in [
            (&CREATE, "XGROUP CREATE s g $", no_key.as_str()),
            (&CREATE, "XGROUP CREATE s g x MKSTREAM", "-ERR Invalid stream ID specified as stream command argument|"),
            (
                &CREATE,
                "XGROUP CREATE s g $ MKSTREAM ENTRIESREAD -2",
                "-ERR value for ENTRIESREAD must be positive or -1|",
            ),
            (&DESTROY, "XGROUP DESTROY s g", &no_key),
            (&CREATE, "XGROUP CREATE s g $ MKSTREAM", "+OK|"),
            (
                &CREATE,
                "XGROUP create s g $ FOO",
                "-ERR unknown subcommand or wrong number of arguments for 'create'. Try XGROUP HELP.|",
            ),
            (&CREATE, "XGROUP CREATE s g $", "-BUSYGROUP Consumer Group name already exists|"),
            (&CREATECONSUMER, "XGROUP CREATECONSUMER s g c", ":1|"),
            (&CREATECONSUMER, "XGROUP CREATECONSUMER s g c", ":0|"),
            (&CREATECONSUMER, "XGROUP CREATECONSUMER s x c", "-NOGROUP No such consumer group 'x' for key name 's'|"),
            (&SETID, "XGROUP SETID s g -", "+OK|"),
            (&SETID, "XGROUP SETID s g + ENTRIESREAD 5", "+OK|"),
            (&SETID, "XGROUP SETID s g 0", "+OK|"),
            (&DELCONSUMER, "XGROUP DELCONSUMER s g x", ":0|"),
        ] {
            assert_eq!(bench.call(spec, line), reply, "{line}");
        }
        bench.run("XADD s 1 f v");
        bench.run("XREADGROUP GROUP g c STREAMS s >");
        assert_eq!(bench.call(&DELCONSUMER, "XGROUP DELCONSUMER s g c"), ":1|");
        assert_eq!(bench.run("XPENDING s g"), "*4|:0|$-1|$-1|*-1|");
        assert_eq!(bench.call(&DESTROY, "XGROUP DESTROY s g"), ":1|");
        assert_eq!(bench.call(&DESTROY, "XGROUP DESTROY s g"), ":0|");
        bench.keyspace.check_invariants();
    }

    #[test]
    fn entries_read_are_capped_after_the_upgrade() {
        for (level, read) in [(FeatureLevel::NEWEST, 2), (FeatureLevel::SECOND, 9)] {
            let mut bench = Bench::at_level(level);
            bench.expect(&[("XADD s 1 a 1", "$3|1-0|"), ("XADD s 2 a 1", "$3|2-0|"), ("XDEL s 1", ":1|")]);
            for (spec, line) in
                [(&CREATE, "XGROUP CREATE s g 0 ENTRIESREAD 9"), (&SETID, "XGROUP SETID s g 1 ENTRIESREAD 9")]
            {
                assert_eq!(bench.call(spec, line), "+OK|");
                let mut context = bench.context();
                let stream = context.peek_stream(b"s").unwrap().unwrap();
                assert_eq!(stream.group(b"g").unwrap().entries_read, Some(read), "{line}");
            }
        }
    }
}
