//! Sorted sets.

use larder_engine::CommandSpec;
use larder_engine::exec::number;
use larder_protocol::Args;

pub mod algebra;
pub mod bzpop;
pub(crate) mod score;
pub mod zadd;
pub mod zpop;
pub mod zrandmember;
pub mod zrange;
pub mod zrem;
pub mod zscan;
pub mod zscore;

/// The keyspace notification of a command that pops from one of several sorted sets, whose number is in argument
/// `count`.
fn popped(args: Args<'_>, count: usize) -> &'static [&'static str] {
    let keys = number::integer(&args[count]).map_or(0, |keys| keys as usize);
    let is_max = args.get(keys.saturating_add(count + 1)).is_some_and(|word| word.eq_ignore_ascii_case(b"MAX"));
    if is_max { &["zpopmax"] } else { &["zpopmin"] }
}

/// The family's commands. Ids 320 to 383 are reserved for them.
pub static COMMANDS: &[&CommandSpec] = &[
    &bzpop::BZMPOP,
    &bzpop::BZPOPMAX,
    &bzpop::BZPOPMIN,
    &zadd::ZADD,
    &zscore::ZCARD,
    &zscore::ZCOUNT,
    &algebra::ZDIFF,
    &algebra::ZDIFFSTORE,
    &zadd::ZINCRBY,
    &algebra::ZINTER,
    &algebra::ZINTERCARD,
    &algebra::ZINTERSTORE,
    &zscore::ZLEXCOUNT,
    &zpop::ZMPOP,
    &zscore::ZMSCORE,
    &zpop::ZPOPMAX,
    &zpop::ZPOPMIN,
    &zrandmember::ZRANDMEMBER,
    &zrange::ZRANGE,
    &zrange::ZRANGEBYLEX,
    &zrange::ZRANGEBYSCORE,
    &zrange::ZRANGESTORE,
    &zscore::ZRANK,
    &zrem::ZREM,
    &zrem::ZREMRANGEBYLEX,
    &zrem::ZREMRANGEBYRANK,
    &zrem::ZREMRANGEBYSCORE,
    &zrange::ZREVRANGE,
    &zrange::ZREVRANGEBYLEX,
    &zrange::ZREVRANGEBYSCORE,
    &zscore::ZREVRANK,
    &zscan::ZSCAN,
    &zscore::ZSCORE,
    &algebra::ZUNION,
    &algebra::ZUNIONSTORE,
];
