//! CL.THROTTLE, the rate limiter of redis-cell and Dragonfly: <https://docs.rs/crate/redis-cell/latest>
//!
//! It uses the generic cell rate algorithm. The key holds the time at which all tokens are available again, in
//! nanoseconds since 1970, and expires then. Each token that is taken moves that time by one interval.

use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::events::Event;
use larder_engine::exec::number;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler};
use larder_keyspace::Deadline;
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};

pub static CL_THROTTLE: CommandSpec = CommandSpec {
    name: "cl.throttle",
    id: 57,
    level: FeatureLevel::THROTTLE_AND_CLUSTER_SCAN,
    arity: Arity::AtLeast(5),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::FAST),
    keys: KeySpec::at(1),
    family: Family::String,
    since: "0.3.0",
    usage: "key max-burst count seconds [quantity]",
    summary: "Take tokens from a rate limiter that gains count tokens in so many seconds.",
    differs: "From redis-cell and Dragonfly. It replies with five integers: 1 if the call is limited, else 0; the limit, which is max-burst + 1; the remaining tokens; the seconds until a retry can succeed, or -1; and the seconds until all tokens are back. Seconds are rounded up. The quantity is 1 by default; 0 only reads.",
    event: Event::By(|_, _| (0, &["set", "expire"])),
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

const OUT_OF_RANGE: CommandError = CommandError::text("ERR value is not an integer or out of range");
const SECOND_NS: u64 = 1_000_000_000;
const MILLISECOND_NS: u64 = 1_000_000;

struct Request {
    limit: u64,
    /// The time in which one token comes back.
    interval_ns: u64,
    /// The time in which all tokens come back.
    capacity_ns: u64,
    /// The time in which the requested tokens come back.
    cost_ns: u64,
}

impl Request {
    fn parse(args: Args<'_>) -> Result<Self, CommandError> {
        if args.len() > 6 {
            return Err(CommandError::Syntax);
        }
        let natural = |text: &[u8]| u64::try_from(number::integer(text)?).map_err(|_| OUT_OF_RANGE);
        let (limit, count, seconds) = (natural(&args[2])? + 1, natural(&args[3])?, natural(&args[4])?);
        let quantity = args.get(5).map_or(Ok(1), natural)?;
        let interval_ns = seconds.checked_mul(SECOND_NS).ok_or(OUT_OF_RANGE)?.checked_div(count);
        let interval_ns =
            interval_ns.filter(|ns| *ns > 0).ok_or(CommandError::text("ERR zero rates are not supported"))?;
        let time_of =
            |tokens: u64| interval_ns.checked_mul(tokens).filter(|ns| i64::try_from(*ns).is_ok()).ok_or(OUT_OF_RANGE);
        Ok(Self { limit, interval_ns, capacity_ns: time_of(limit)?, cost_ns: time_of(quantity)? })
    }
}

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let Request { limit, interval_ns, capacity_ns, cost_ns } = Request::parse(args)?;
    let now_ns = context.now.saturating_mul(MILLISECOND_NS);
    let full_at_ns = context.string_for_write(&args[1], number::integer)?.transpose()?;
    let mut used_ns = full_at_ns.and_then(|ns| u64::try_from(ns).ok()).unwrap_or(0).saturating_sub(now_ns);
    // Both terms are below 2^63.
    let missing_ns = (used_ns + cost_ns).saturating_sub(capacity_ns);
    if missing_ns == 0 && cost_ns > 0 {
        used_ns += cost_ns;
        let full_at_ns = i64::try_from(now_ns.saturating_add(used_ns)).map_err(|_| OUT_OF_RANGE)?;
        let deadline = Deadline::At(context.now + used_ns.div_ceil(MILLISECOND_NS));
        context.update_string(&args[1], itoa::Buffer::new().format(full_at_ns).as_bytes(), deadline);
    } else {
        context.changes = Some(0);
    }
    let seconds = |ns: u64| ns.div_ceil(SECOND_NS) as i64;
    reply.array_header(5);
    reply.integer(i64::from(missing_ns > 0));
    reply.integer(limit as i64);
    reply.integer((capacity_ns.saturating_sub(used_ns) / interval_ns) as i64);
    // A request for more than the limit never succeeds.
    reply.integer(if missing_ns > 0 && cost_ns <= capacity_ns { seconds(missing_ns) } else { -1 });
    reply.integer(seconds(used_ns));
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn tokens_are_taken_and_come_back() {
        let mut bench = Bench::new();
        bench.expect(&[
            ("CL.THROTTLE k 15 30 60 0", "*5|:0|:16|:16|:-1|:0|"),
            ("CL.THROTTLE k 15 30 60 17", "*5|:1|:16|:16|:-1|:0|"),
            ("EXISTS k", ":0|"),
            // The example of redis-cell's documentation.
            ("CL.THROTTLE k 15 30 60", "*5|:0|:16|:15|:-1|:2|"),
            ("CL.THROTTLE k 15 30 60 15", "*5|:0|:16|:0|:-1|:32|"),
            ("CL.THROTTLE k 15 30 60", "*5|:1|:16|:0|:2|:32|"),
            ("PTTL k", ":32000|"),
        ]);
        bench.now += 1999;
        bench.expect(&[("CL.THROTTLE k 15 30 60", "*5|:1|:16|:0|:1|:31|")]);
        bench.now += 1;
        bench.expect(&[("CL.THROTTLE k 15 30 60", "*5|:0|:16|:0|:-1|:32|")]);
        bench.now += 32_000;
        bench.expect(&[("EXISTS k", ":0|")]);
    }

    #[test]
    fn intervals_below_a_millisecond_add_up() {
        Bench::new().expect(&[
            ("CL.THROTTLE k 1 1000000 1", "*5|:0|:2|:1|:-1|:1|"),
            ("CL.THROTTLE k 1 1000000 1", "*5|:0|:2|:0|:-1|:1|"),
            ("CL.THROTTLE k 1 1000000 1", "*5|:1|:2|:0|:1|:1|"),
        ]);
    }

    #[test]
    fn invalid_arguments_and_values_are_refused() {
        let range = "-ERR value is not an integer or out of range|";
        Bench::new().expect(&[
            ("CL.THROTTLE k 1 0 1", "-ERR zero rates are not supported|"),
            ("CL.THROTTLE k 1 1 0", "-ERR zero rates are not supported|"),
            ("CL.THROTTLE k 1 1 1 1 1", "-ERR syntax error|"),
            ("CL.THROTTLE k -1 1 1", range),
            ("CL.THROTTLE k 9223372036854775807 1 1", range),
            ("CL.THROTTLE k 0 1 9000000000", range),
            ("SET k x", "+OK|"),
            ("CL.THROTTLE k 1 1 1", range),
            ("SADD s a", ":1|"),
            ("CL.THROTTLE s 1 1 1", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
        ]);
    }
}
