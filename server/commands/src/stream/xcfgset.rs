//! XCFGSET: <https://redis.io/docs/latest/commands/xcfgset/>, and XIDMPRECORD, with which Redis replicates the state of
//! idempotent producers.

use super::ids;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, KeyAccess, OrCreate};
use larder_keyspace::collections::stream::{SECONDS, SIZE};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use std::ops::RangeInclusive;

pub static XCFGSET: CommandSpec = CommandSpec {
    name: "xcfgset",
    id: 408,
    level: FeatureLevel::LATER_COMMANDS,
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE.union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::UPDATE],
    family: Family::Stream,
    since: "8.6.0",
    usage: "key [IDMP-DURATION seconds] [IDMP-MAXSIZE entries]",
    summary: "Set how many entries are tracked for each idempotent producer, and for how long.",
    differs: "As in Redis 8.6. DUMP and exports leave this out.",
    event: Event::Silent,
    handler: Handler::Write(configure),
    ..CommandSpec::BASE
};

pub static XIDMPRECORD: CommandSpec = CommandSpec {
    name: "xidmprecord",
    id: 409,
    level: FeatureLevel::LATER_COMMANDS,
    arity: Arity::Exactly(5),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    access: &[KeyAccess::UPDATE],
    family: Family::Stream,
    since: "8.6.2",
    usage: "key producer-id idempotent-id id",
    summary: "Record that an idempotent producer has sent an entry.",
    differs: "As in Redis 8.6. An entry's age is taken from the time in its id.",
    event: Event::Silent,
    handler: Handler::Write(record),
    ..CommandSpec::BASE
};

fn configure(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (mut seconds, mut size) = (None, None);
    let mut words = args.from(2).iter();
    while let Some(word) = words.next() {
        let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        match words.next() {
            Some(given) if is("IDMP-DURATION") => {
                let wrong = "ERR IDMP-DURATION must be between 1 and 86400 seconds";
                set(&mut seconds, given, &SECONDS, ["ERR IDMP-DURATION specified multiple times", wrong])?;
            }
            Some(given) if is("IDMP-MAXSIZE") => {
                let wrong = "ERR IDMP-MAXSIZE must be between 1 and 10000 entries";
                set(&mut size, given, &SIZE, ["ERR IDMP-MAXSIZE specified multiple times", wrong])?;
            }
            _ => return Err(CommandError::Syntax),
        }
    }
    if seconds.is_none() && size.is_none() {
        return Err(CommandError::text("ERR At least one parameter must be specified"));
    }
    let configured = context.edit_stream(&args[1], OrCreate::No, |stream| {
        stream.producers().configure(seconds, size);
        Ok(())
    })?;
    configured.ok_or(CommandError::NoSuchKey)?;
    reply.ok();
    Ok(())
}

/// Sets an option that may be given only once and must be within a range. The two error texts are for these two checks.
fn set(
    option: &mut Option<u32>,
    given: &[u8],
    limits: &RangeInclusive<u32>,
    [twice, outside]: [&'static str; 2],
) -> Result<(), CommandError> {
    if option.is_some() {
        return Err(CommandError::text(twice));
    }
    let number = u32::try_from(number::integer(given)?).ok().filter(|number| limits.contains(number));
    *option = Some(number.ok_or(CommandError::text(outside))?);
    Ok(())
}

fn record(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    const NO_PRODUCER: CommandError = CommandError::text("ERR producer ID must be non-empty");
    const NO_NAME: CommandError = CommandError::text("ERR idempotent ID must be non-empty");
    const OTHER_ENTRY: CommandError =
        CommandError::text("ERR IID already exists for this producer with a different stream ID");
    let (producer, name, now) = (&args[2], &args[3], context.now);
    let id = ids::strict(&args[4], 0)?;
    if producer.is_empty() || name.is_empty() {
        return Err(if producer.is_empty() { NO_PRODUCER } else { NO_NAME });
    }
    let recorded = context.edit_stream(&args[1], OrCreate::No, |stream| {
        if stream.read().entry(id).is_none() {
            return Err(CommandError::text("ERR No such message in stream"));
        }
        match stream.producers().find(producer, name, now) {
            None => stream.producers().note(producer, name, id, now),
            Some(known) if known == id => {}
            Some(_) => return Err(OTHER_ENTRY),
        }
        Ok(())
    })?;
    recorded.ok_or(CommandError::NoSuchKey)?;
    reply.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn limits_are_checked() {
        Bench::new().expect(&[
            ("XCFGSET s IDMP-MAXSIZE 5", "-ERR no such key|"),
            ("XADD s 1 f v", "$3|1-0|"),
            ("XCFGSET s", "-ERR At least one parameter must be specified|"),
            ("XCFGSET s IDMP-DURATION 0", "-ERR IDMP-DURATION must be between 1 and 86400 seconds|"),
            ("XCFGSET s IDMP-MAXSIZE 10001", "-ERR IDMP-MAXSIZE must be between 1 and 10000 entries|"),
            ("XCFGSET s IDMP-MAXSIZE x", "-ERR value is not an integer or out of range|"),
            ("XCFGSET s IDMP-MAXSIZE", "-ERR syntax error|"),
            ("XCFGSET s IDMP-MAXSIZE 5 IDMP-MAXSIZE 6", "-ERR IDMP-MAXSIZE specified multiple times|"),
            ("XCFGSET s IDMP-MAXSIZE 5 IDMP-DURATION 6", "+OK|"),
        ]);
    }

    #[test]
    fn an_entry_that_is_there_can_be_recorded() {
        Bench::new().expect(&[
            ("XIDMPRECORD s p i 1", "-ERR no such key|"),
            ("XADD s 1700000000000 f v", "$15|1700000000000-0|"),
            ("XIDMPRECORD s p i 1", "-ERR No such message in stream|"),
            ("XIDMPRECORD s p i 1700000000000", "+OK|"),
            ("XIDMPRECORD s p i 1700000000000", "+OK|"),
            ("XADD s IDMP p i * f v", "$15|1700000000000-0|"),
            ("XADD s * f v", "$15|1700000000000-1|"),
            (
                "XIDMPRECORD s p i 1700000000000-1",
                "-ERR IID already exists for this producer with a different stream ID|",
            ),
            ("XLEN s", ":2|"),
        ]);
    }
}
