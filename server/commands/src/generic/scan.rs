//! SCAN: <https://redis.io/docs/latest/commands/scan/>
//!
//! A cursor names a partition and a position within it; the client executor splits and builds cursors. The handler here
//! does one step within one partition: `SCAN position [options]`, answered with `[next position, [keys]]`. The next
//! position is 0 at the partition's end.
//!
//! Scripts and transactions run within one partition, without the executor. They use [`ATOMIC_SCAN`] instead.

use super::keys::KeyFilter;
use super::scan_cursor::ScanCursor;
use crate::collection_scan::NamesOnly;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::PartitionId;
use larder_base::limits::SCAN_COUNT_MAX;
use larder_engine::exec::encoded_batch::Confinement;
use larder_engine::exec::number;
use larder_engine::node::node_of;
use larder_engine::scripting::runner::holds_all;
use larder_engine::spec::Scan;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, Work, internal};
use larder_keyspace::Keyspace;
use larder_protocol::{Args, Arity, Flags, ReplyBuffer, slot_of};

pub static SCAN: CommandSpec = CommandSpec {
    name: "scan",
    id: 83,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY,
    family: Family::Generic,
    since: "2.8.0",
    usage: "cursor [MATCH pattern] [COUNT count] [TYPE type]",
    summary: "Iterate over the keys of the database with a cursor.",
    complexity: "O(COUNT) per call",
    differs: "The cursor is a position in the order of the keys' hashes, so it stays valid while nodes are added and removed. On the cluster port, a node has the keys that it leads, or has led in the last minute.",
    work: Work::Step,
    handler: Handler::Scan(step, Scan::Keys),
    ..CommandSpec::BASE
};

/// SCAN over all keys of the partition, with the cursors of clients.
pub static ATOMIC_SCAN: CommandSpec = CommandSpec {
    name: "atomicscan",
    id: internal::ATOMIC_SCAN_ID,
    level: FeatureLevel::ATOMIC_SCAN,
    since: "internal",
    handler: Handler::Scan(step_from_cursor, Scan::Keys),
    ..SCAN
};

/// Items visited in one step unless COUNT says otherwise.
pub const COUNT_DEFAULT: usize = 10;

/// Reads a cursor as Redis does: a number below 2^64.
///
/// # Errors
/// `ERR invalid cursor`
pub fn parse_cursor(text: &[u8]) -> Result<u64, CommandError> {
    std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(CommandError::InvalidCursor)
}

struct Options<'a> {
    filter: KeyFilter<'a>,
    pattern: Option<&'a [u8]>,
    count: usize,
    kind: Option<&'a [u8]>,
    /// Set by `BLESSED NO-EVICT`, the option to which BLESS SCAN translates.
    only_blessed: bool,
}

impl<'a> Options<'a> {
    fn parse(args: Args<'a>) -> Result<Self, CommandError> {
        let mut options =
            Self { filter: KeyFilter::all(), pattern: None, count: COUNT_DEFAULT, kind: None, only_blessed: false };
        let mut words = args.iter();
        while let Some(word) = words.next() {
            if let Some(option) = NamesOnly::parse(word) {
                return Err(option.refusal());
            }
            let Some(value) = words.next() else { return Err(CommandError::Syntax) };
            if word.eq_ignore_ascii_case(b"COUNT") {
                let count = number::integer(value)?;
                let count = usize::try_from(count).ok().filter(|count| *count > 0).ok_or(CommandError::Syntax)?;
                options.count = count.min(SCAN_COUNT_MAX);
            } else if word.eq_ignore_ascii_case(b"MATCH") {
                (options.filter, options.pattern) = (KeyFilter::new(value), Some(value));
            } else if word.eq_ignore_ascii_case(b"TYPE") {
                options.kind = Some(value);
            } else if word == b"BLESSED" && value.eq_ignore_ascii_case(super::bless::NO_EVICT) {
                options.only_blessed = true;
            } else {
                return Err(CommandError::Syntax);
            }
        }
        Ok(options)
    }
}

/// One call of SCAN, and the keys that it has found.
struct Page<'a> {
    options: Options<'a>,
    keys: ReplyBuffer,
    found: usize,
}

impl<'a> Page<'a> {
    fn new(args: Args<'a>, reply: &mut ReplyBuffer) -> Result<Self, CommandError> {
        Ok(Self { options: Options::parse(args.from(2))?, keys: reply.nested(), found: 0 })
    }

    /// Visits `count` items from `position` on, and returns the next position.
    fn visit(&mut self, context: &Context<'_>, position: u64, count: usize) -> u64 {
        let Options { filter, kind, only_blessed, .. } = &self.options;
        let scan = if *only_blessed { Keyspace::scan_blessed } else { Keyspace::scan };
        // SCAN never returns a position beyond the last one. As in Redis, such a position is accepted; it just ends the
        // scan.
        scan(&context.keyspace, position, count, context.now, &mut |key, item| {
            let kind_matches = kind.is_none_or(|kind| kind.eq_ignore_ascii_case(item.type_name().as_bytes()));
            if kind_matches && filter.allows(key) {
                self.keys.bulk(key);
                self.found += 1;
            }
        })
    }

    fn write(self, next: u64, reply: &mut ReplyBuffer) {
        reply.array_header(2);
        reply.bulk(itoa::Buffer::new().format(next).as_bytes());
        reply.array_header(self.found);
        reply.append(self.keys);
    }
}

fn step(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let position = parse_cursor(&args[1])?;
    let mut page = Page::new(args, reply)?;
    let next = page.visit(context, position, page.options.count);
    page.write(next, reply);
    Ok(())
}

pub(super) fn step_from_cursor(
    context: &mut Context<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let cursor = ScanCursor::parse(&args[1]).ok_or(CommandError::InvalidCursor)?.for_lua();
    let mut page = Page::new(args, reply)?;
    // In single-partition mode, each partition's keys are in a region of the same number. Otherwise there is one
    // region.
    let (own, partitions) =
        tagged_partition(context, page.options.pattern).unwrap_or((PartitionId(0), context.keyspace.regions()));
    let consolidating = context.keyspace.transactions().ownership().filter(|_| context.keyspace.is_consolidating());
    let cursor = match context.keyspace.ownership().or(consolidating) {
        // A merge has moved keys behind the cursor.
        Some(own) if context.keyspace.holds_all() && cursor.under(&own.map).may_have_missed(&own.map) => {
            cursor.rewound().under(&own.map)
        }
        Some(own) => cursor.under(&own.map),
        // The keys of that partition have been merged since.
        None if cursor.is_in_added(partitions) => cursor.rewound(),
        None => cursor,
    };
    let first = cursor.partition(partitions);
    let start = first.0.checked_sub(own.0).map(|region| u64::from(region) << Keyspace::SCAN_BITS | cursor.position);
    let (mut next, mut count) = (start.unwrap_or(0), page.options.count);
    let next = loop {
        next = page.visit(context, next, count);
        if next == 0 {
            break 0;
        }
        let partition = PartitionId(own.0 + (next >> Keyspace::SCAN_BITS) as u16);
        let position = next % (1 << Keyspace::SCAN_BITS);
        let from = if partition == first { cursor.position } else { 0 };
        if position == 0 && cursor.may_stop_between_partitions() || cursor.makes_progress(from, position) {
            break cursor.at(partition, partitions, position);
        }
        // The cursor cannot express this position.
        count = 1;
    };
    page.write(next, reply);
    Ok(())
}

/// For a script on the client port in sharded mode: its partition, and the number of partitions. Such a
/// script may only scan by a pattern with its own hash tag, so the other partitions count as empty.
fn tagged_partition(context: &Context<'_>, pattern: Option<&[u8]>) -> Option<(PartitionId, u16)> {
    let pattern = pattern.filter(|_| context.confinement == Confinement::Final && !holds_all(context))?;
    let partitions = node_of(context.scripts?)?.topology().slots.initial;
    let initial = PartitionId::of_slot(slot_of(pattern), partitions);
    Some((context.keyspace.ownership().map_or(initial, |own| own.partition), partitions))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;
    use larder_keyspace::key_map::{KeyMap, Ownership};
    use std::sync::Arc;

    #[test]
    fn every_key_is_met() {
        let mut bench = Bench::new();
        for key in 0..100 {
            bench.run(&format!("SET key{key} v"));
        }
        let (mut position, mut seen, mut steps) = (String::from("0"), Vec::new(), 0);
        loop {
            let reply = bench.run(&format!("SCAN {position} COUNT 7 MATCH key* TYPE STRING"));
            let parts: Vec<&str> = reply.split('|').collect();
            position = parts[2].into();
            seen.extend(parts[4..].iter().filter(|part| part.starts_with("key")).map(|key| key.to_string()));
            steps += 1;
            if position == "0" {
                break;
            }
        }
        seen.sort();
        seen.dedup();
        assert_eq!((seen.len(), steps), (100, 15));
    }

    #[test]
    fn a_script_scans_again_after_a_merge() {
        let (mut bench, sharded) = (Bench::new(), KeyMap { version: 1, ..KeyMap::initial(1, Default::default()) });
        bench.run("SET k v");
        let cursor = ScanCursor::parse(b"0").unwrap().under(&sharded).at(PartitionId(5), 1, 0).to_string();
        let map = Arc::new(KeyMap { version: 2, scan_epoch: 2, ..sharded });
        bench.keyspace.set_ownership(Ownership { partition: PartitionId(0), map });
        assert_eq!(bench.call(&ATOMIC_SCAN, &format!("SCAN {cursor}")), "*2|$1|0|*1|$1|k|");
    }

    #[test]
    fn options_are_checked() {
        Bench::new().expect(&[
            ("SET k v", "+OK|"),
            ("SCAN 0", "*2|$1|0|*1|$1|k|"),
            ("SCAN 0 MATCH x*", "*2|$1|0|*0|"),
            ("SCAN 0 TYPE hash", "*2|$1|0|*0|"),
            ("SCAN 18446744073709551615", "*2|$1|0|*0|"),
            ("SCAN x", "-ERR invalid cursor|"),
            ("SCAN x COUNT x", "-ERR invalid cursor|"),
            ("SCAN 18446744073709551616", "-ERR invalid cursor|"),
            ("SCAN 0 COUNT 0", "-ERR syntax error|"),
            ("SCAN 0 COUNT x", "-ERR value is not an integer or out of range|"),
            ("SCAN 0 COUNT", "-ERR syntax error|"),
            ("SCAN 0 FOO 1", "-ERR syntax error|"),
            ("SCAN 0 NOVALUES", "-ERR NOVALUES option can only be used in HSCAN|"),
        ]);
        assert_eq!(parse_cursor(b"9223372036854775807"), Ok(u64::MAX / 2));
    }
}
