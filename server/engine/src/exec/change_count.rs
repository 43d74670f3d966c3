//! How many changes a write counts as, for `rdb_changes_since_last_save` and the save points.
//!
//! As in Redis, each key or element that is stored or removed is one change, and a command that does nothing is none.
//! The number usually follows from the reply; otherwise the handler sets [`Context::changes`](crate::Context::changes).
//! Where neither is exact, the count errs upwards, so that no change stays unsaved.

use crate::CommandSpec;
use crate::spec::blocking::is_null;
use crate::spec::table::{self, FIRST_INTERNAL_ID};
use larder_protocol::{Args, scan};
use std::sync::LazyLock;

/// How the change count is derived from a successful command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    One,
    /// One, unless the reply is null, or a number below 1.
    UnlessNothing,
    /// One, unless the reply is null and is not the former value.
    Set,
    /// The integer reply.
    Number,
    /// The reply, but at least one: an empty result removes the destination.
    Stored,
    /// The number of argument groups: first position, group size.
    Arguments(usize, usize),
    /// The same, unless the reply is 0.
    ArgumentsUnlessNothing(usize, usize),
    /// The number of value groups in the reply, given the group size.
    Values(usize),
    /// The same without the key that the reply begins with.
    ValuesOfKey(usize),
    /// The positive numbers in the reply.
    Statuses,
}

pub const RULES: &[(Rule, &str)] = &[
    (Rule::Set, "set"),
    (Rule::UnlessNothing, "getdel lmove rpoplpush blmove brpoplpush blpop brpop bzpopmin bzpopmax linsert xadd pfadd"),
    (Rule::UnlessNothing, "getex msetex xreadgroup xtrim cache.replace"),
    (
        Rule::Number,
        "del unlink delex delifeq expire pexpire expireat pexpireat persist move copy renamenx setnx hsetnx hdel",
    ),
    (Rule::Number, "lrem sadd srem smove zrem zremrangebyrank zremrangebyscore zremrangebylex xack xdel"),
    (Rule::Stored, "sort georadius georadiusbymember geosearchstore"),
    (Rule::Arguments(1, 2), "mset"),
    (Rule::Arguments(2, 2), "hset hmset"),
    (Rule::ArgumentsUnlessNothing(1, 2), "msetnx"),
    (Rule::ArgumentsUnlessNothing(2, 1), "lpush rpush lpushx rpushx"),
    (Rule::Values(1), "lpop rpop spop hgetdel"),
    (Rule::Values(2), "zpopmin zpopmax"),
    (Rule::ValuesOfKey(1), "lmpop blmpop"),
    (Rule::ValuesOfKey(2), "zmpop bzmpop"),
    (Rule::Statuses, "hexpire hpexpire hexpireat hpexpireat hpersist xdelex xackdel"),
];

/// The rule of each command, by its id.
static BY_ID: LazyLock<Box<[Rule]>> = LazyLock::new(|| {
    let ids = table::named().iter().map(|(_, spec)| spec.id).filter(|id| *id < FIRST_INTERNAL_ID);
    let mut rules = vec![Rule::One; usize::from(ids.max().unwrap_or(0)) + 1];
    for (rule, names) in RULES {
        let specs = table::all().filter(|spec| names.split(' ').any(|name| name == spec.name));
        specs.for_each(|spec| rules[usize::from(spec.id)] = *rule);
    }
    rules.into()
});

/// The change count of a successful write with this reply. Expiry and eviction count as 0.
#[inline]
pub(super) fn of(spec: &CommandSpec, args: Args<'_>, reply: &[u8]) -> u64 {
    match BY_ID.get(usize::from(spec.id)) {
        None => 0,
        Some(Rule::One) => 1,
        Some(Rule::Set) if reply.first() == Some(&b'+') => 1,
        Some(rule) => rule.count(args, reply) as u64,
    }
}

impl Rule {
    #[inline]
    fn count(self, args: Args<'_>, reply: &[u8]) -> usize {
        let is_something = || !is_null(reply) && number(reply) != Some(0);
        match self {
            Self::One => 1,
            Self::UnlessNothing => usize::from(is_something()),
            Self::Set => {
                usize::from(!is_null(reply) || args.iter().skip(3).any(|word| word.eq_ignore_ascii_case(b"get")))
            }
            Self::Number => number(reply).unwrap_or(1),
            Self::Stored => number(reply).map_or(0, |stored| stored.max(1)),
            Self::ArgumentsUnlessNothing(..) if !is_something() => 0,
            Self::Arguments(first, step) | Self::ArgumentsUnlessNothing(first, step) => {
                args.len().saturating_sub(first) / step
            }
            Self::Values(step) => values(reply) / step,
            Self::ValuesOfKey(step) => values(reply).saturating_sub(1) / step,
            Self::Statuses => {
                let statuses = scan::elements(reply).into_iter().flatten().map_while(Result::ok);
                statuses.filter(|status| number(status) != Some(0)).count()
            }
        }
    }
}

/// The number of an integer reply; 0 if it is negative.
fn number(reply: &[u8]) -> Option<usize> {
    let digits = reply.strip_prefix(b":")?.strip_suffix(b"\r\n")?;
    super::number::parse_i64(digits).map(|number| usize::try_from(number).unwrap_or(0))
}

/// How many values other than null a reply has, at any depth.
fn values(reply: &[u8]) -> usize {
    match scan::elements(reply) {
        Ok(elements) => elements.map_while(Result::ok).map(values).sum(),
        Err(_) => usize::from(!is_null(reply)),
    }
}
