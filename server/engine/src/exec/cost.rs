//! Estimates how long a command will take, before it runs.
//!
//! A core also serves heartbeats, votes and other clients between two commands, so expensive commands are offloaded to
//! another thread (`partition::offload`). Most commands are always cheap; their row says so, which makes the check
//! almost free. For the others, the estimate is based on the arguments and on the size of the keys.

use super::number::parse_i64;
use crate::spec::{CommandSpec, Family};
use larder_keyspace::{Keyspace, ValueRef};
use larder_protocol::{Args, KeySpec, stream_keys};

/// Estimated cost; one unit is about a nanosecond of one core.
pub type Cost = u64;

/// Commands that cost more than this are offloaded.
pub const OFFLOAD_COST: Cost = 1_000_000;

/// A read whose reply exceeds this length is restarted on an offload thread.
pub const REPLY_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Minimum cost of a command.
pub const COMMAND: Cost = 200;
/// Cost of an argument.
const ARGUMENT: Cost = 100;
/// With more arguments than this, their number alone may make a command expensive.
pub const ARGUMENTS_MANY: usize = 8192;

/// What the cost of a command depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Work {
    /// Nothing but the number of its arguments.
    Little,
    /// The elements that its arguments name.
    Named,
    /// The elements between two positions, which are arguments 2 and 3.
    Positions,
    /// Some of the elements; how many is known only if COUNT or LIMIT is given.
    Part,
    /// As many elements as COUNT says, or ten.
    Step,
    /// The number in the argument at this position, or one element.
    Number(usize),
    /// All elements of all keys, at this cost each.
    Elements(Cost),
    /// The elements of the smallest key, each looked up in all other keys.
    Smallest,
    /// Every element of one key combined with every element of the other (LCS).
    Product,
    /// The pending entries of a stream's groups that are not yet sorted by age.
    Pending,
    /// Every item of the partition.
    Items,
    /// The script that it runs.
    Script,
    /// What this function estimates.
    Own(Estimator),
}

#[derive(Debug, Clone, Copy)]
pub struct Estimator(pub fn(&CommandSpec, Args<'_>, &Keyspace) -> Cost);

impl PartialEq for Estimator {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::fn_addr_eq(self.0, other.0)
    }
}

impl Eq for Estimator {}

/// Whether the cost of a command may depend on what its keys hold, or on a count among its arguments.
#[inline]
pub fn depends_on_keys(spec: &CommandSpec) -> bool {
    spec.work != Work::Little
}

/// Estimates how many elements a command uses in the selected database, and the cost of each.
#[inline]
pub(crate) fn used_elements(spec: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) -> (u64, Cost) {
    let sizes = || keys(spec, args).map(|key| elements(keyspace, key));
    match spec.work {
        Work::Little | Work::Script => (0, 0),
        Work::Named => (args.len() as u64, 0),
        Work::Own(Estimator(estimate)) => (estimate(spec, args, keyspace), 1),
        Work::Positions => match (number(args, 2), number(args, 3)) {
            // A short range needs no lookup.
            (Some(from @ 0..), Some(to @ 0..32)) if !is_by_value(args) => (between(32, from, to), 50),
            (Some(from), Some(to)) if !is_by_value(args) => (between(sizes().sum(), from, to), 50),
            _ => part(args, sizes().sum()),
        },
        Work::Step => (after(args, b"count", 1).map_or(SCAN_COUNT, |(_, count)| count), 100),
        Work::Part => part(args, sizes().sum()),
        Work::Pending => (0, 0),
        Work::Number(at) => (number(args, at).map_or(1, i64::unsigned_abs), 100),
        Work::Elements(each) => (sizes().sum(), each),
        Work::Smallest => (sizes().min().unwrap_or(0).saturating_mul(sizes().count() as u64), 100),
        Work::Product => (sizes().fold(1, |product: u64, size| product.saturating_mul(BYTES_AS_ELEMENT * size)), 2),
        Work::Items => (keyspace.len() as u64, 100),
    }
}

/// Estimates the cost of a command in the selected database.
pub fn of(spec: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) -> Cost {
    let sizes = || keys(spec, args).map(|key| elements(keyspace, key));
    let (count, each) = used_elements(spec, args, keyspace);
    let sorts = match spec.work {
        Work::Pending => true,
        Work::Part => spec.keys == KeySpec::Streams && after(args, b"claim", 1).is_some(),
        _ => false,
    };
    let unsorted: u64 = if sorts { keys(spec, args).map(|key| unsorted(keyspace, key)).sum() } else { 0 };
    let cost = count.saturating_mul(each).saturating_add(unsorted.saturating_mul(SORTED_ENTRY));
    // A search by polygon may test every member against every edge. Each edge takes two arguments.
    let is_by_polygon = spec.family == Family::Geo && args.iter().any(|word| word.eq_ignore_ascii_case(b"bypolygon"));
    let cost =
        if is_by_polygon { cost.saturating_add((args.len() as u64).saturating_mul(sizes().sum())) } else { cost };
    cost.saturating_add(COMMAND + args.len() as u64 * ARGUMENT)
}

/// What a command costs in addition under a savepoint, which keeps a copy of a collection that changes its key.
pub fn under_savepoint(spec: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) -> Cost {
    match (spec.name, args.get(1)) {
        ("rename" | "renamenx" | "move", Some(key)) => elements(keyspace, key).saturating_mul(300),
        _ => 0,
    }
}

/// Cost of sorting one pending entry.
const SORTED_ENTRY: Cost = 150;

/// Number of pending entries in a stream's groups that are not yet sorted by age.
fn unsorted(keyspace: &Keyspace, key: &[u8]) -> u64 {
    match keyspace.peek(key, 0).and_then(|item| item.plain()) {
        Some(ValueRef::Stream(stream)) => stream.groups().map(|group| group.unsorted() as u64).sum(),
        _ => 0,
    }
}

/// COUNT of the SCAN family, if it is not given.
const SCAN_COUNT: u64 = 10;

/// Bytes that count as one element.
const BYTES_AS_ELEMENT: u64 = 64;

/// Number of elements that a key holds.
fn elements(keyspace: &Keyspace, key: &[u8]) -> u64 {
    // At time 0 nothing has expired, so expired items that are still stored count, too.
    match keyspace.peek(key, 0) {
        Some(item) if item.is_measured_in_bytes() => (item.length() as u64).div_ceil(BYTES_AS_ELEMENT),
        item => item.map_or(0, |item| item.length() as u64),
    }
}

pub(crate) fn keys<'a>(spec: &CommandSpec, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let streams = if spec.keys == KeySpec::Streams { stream_keys(args.iter()).unwrap_or(0..0) } else { 0..0 };
    let counted = move |at| number(args, at).and_then(|count| usize::try_from(count).ok());
    streams.chain(spec.keys.positions(args.len(), counted)).filter_map(move |at| args.get(at))
}

fn number(args: Args<'_>, at: usize) -> Option<i64> {
    args.get(at).and_then(parse_i64)
}

/// How many of `size` elements lie between two positions, counted as in LRANGE.
fn between(size: u64, from: i64, to: i64) -> u64 {
    let place = |at: i64| if at < 0 { (size as i64).saturating_add(at) } else { at };
    let (from, to) = (place(from).max(0), place(to).min(size as i64 - 1));
    to.saturating_sub(from).saturating_add(1).max(0) as u64
}

/// Whether the bounds of ZRANGE are scores or members, not positions.
fn is_by_value(args: Args<'_>) -> bool {
    args.from(4).iter().any(|word| word.eq_ignore_ascii_case(b"byscore") || word.eq_ignore_ascii_case(b"bylex"))
}

/// Position of `word` among the options, and the number that follows it `places` arguments later.
fn after(args: Args<'_>, word: &[u8], places: usize) -> Option<(usize, u64)> {
    let at = (2..args.len()).find(|at| args[*at].eq_ignore_ascii_case(word))?;
    Some((at, u64::try_from(number(args, at + places)?).ok()?))
}

/// Number of elements that are asked for, and the cost of each. Without a number all elements are assumed, at a low
/// cost, since most such commands use only a small part of them.
fn part(args: Args<'_>, size: u64) -> (u64, Cost) {
    let limit = after(args, b"limit", 2)
        .map(|(at, count)| count.saturating_add(number(args, at + 1).unwrap_or(0).max(0) as u64));
    match limit.or_else(|| after(args, b"count", 1).map(|(_, count)| count)) {
        Some(asked) => (asked.min(size), 100),
        None => (size, 5),
    }
}
