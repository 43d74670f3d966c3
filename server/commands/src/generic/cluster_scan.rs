//! CLUSTERSCAN: <https://valkey.io/commands/clusterscan/>
//!
//! It is a SCAN of the whole cluster, whose keys are then filtered by slot. A cursor has Valkey's form, `0-{tag}-N`.
//! `N` is the cursor of that SCAN. The tag names the lowest slot to return, and stays the same throughout a scan.

use super::scan::{SCAN, step_from_cursor};
use super::scan_cursor::ScanCursor;
use crate::collection_scan::NamesOnly;
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::number;
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::spec::Scan;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler};
use larder_protocol::{Args, ReplyBuffer, SLOTS, Slot, scan, slot_of};

pub static CLUSTERSCAN: CommandSpec = CommandSpec {
    name: "clusterscan",
    id: 92,
    level: FeatureLevel::THROTTLE_AND_CLUSTER_SCAN,
    family: Family::Cluster,
    since: "9.1.0",
    usage: "cluster-cursor [MATCH pattern] [COUNT count] [TYPE type] [SLOT slot]",
    summary: "Iterate over the keys of all nodes with a cursor.",
    differs: "From Valkey 9.1. Any node takes any cursor, on both ports. Keys do not come in the order of their slots, and a scan of one slot visits at least its whole partition. A script on the cluster port cannot reach other nodes with it.",
    handler: Handler::Scan(step, Scan::Cluster),
    ..SCAN
};

const INVALID_CURSOR: CommandError = CommandError::text("ERR Invalid cursor");
const TYPES: [&str; 8] = ["string", "list", "set", "zset", "hash", "stream", "ReJSON-RL", "MBbloom--"];

/// A call of CLUSTERSCAN that has to visit keys.
pub struct ClusterScan<'a> {
    /// The hash tag of the cursor, with its braces.
    tag: &'a [u8],
    /// The only slot that can have matching keys, by SLOT or by the hash tag of the pattern.
    pub slot: Option<Slot>,
    /// The SCAN to run.
    bytes: Vec<u8>,
    ranges: Vec<(u32, u32)>,
}

impl<'a> ClusterScan<'a> {
    /// Parses a call. Returns `None` if it needs no keys; its reply or error is written then.
    pub fn begin(args: Args<'a>, reply: &mut ReplyBuffer) -> Option<Self> {
        Self::parse(args, reply).unwrap_or_else(|error| {
            error.write(reply);
            None
        })
    }

    fn parse(args: Args<'a>, reply: &mut ReplyBuffer) -> Result<Option<Self>, CommandError> {
        let Options { slot: given, pattern_slot, passed_on } = Options::parse(args.from(2))?;
        let (slot, cursor) = (given.or(pattern_slot), args.get(1).unwrap_or_default());
        let is_empty = pattern_slot.is_some_and(|of_pattern| Some(of_pattern) != slot);
        if cursor == b"0" {
            let next = if is_empty { b"0".to_vec() } else { [b"0-{", &tag_of(slot.unwrap_or(0))[..], b"}-0"].concat() };
            write_page(&next, &[], reply);
            return Ok(None);
        }
        let (tag, position) = split_cursor(cursor).ok_or(INVALID_CURSOR)?;
        if given.is_some_and(|slot| slot != slot_of(tag)) {
            return Err(CommandError::text("ERR Cursor slot mismatch with SLOT argument"));
        }
        if is_empty || slot.is_some_and(|slot| slot < slot_of(tag)) {
            write_page(b"0", &[], reply);
            return Ok(None);
        }
        let (mut bytes, mut ranges) = (Vec::new(), Vec::new());
        for word in [b"scan", position].into_iter().chain(passed_on) {
            ranges.push((bytes.len() as u32, (bytes.len() + word.len()) as u32));
            bytes.extend_from_slice(word);
        }
        Ok(Some(Self { tag, slot, bytes, ranges }))
    }

    /// The SCAN that finds the keys.
    pub fn scan(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.ranges)
    }

    /// Writes the reply, given that of the SCAN. An error is passed on.
    pub fn finish(&self, scanned: &[u8], reply: &mut ReplyBuffer) {
        let Some((position, mut keys)) = split_page(scanned) else { return reply.raw(scanned) };
        let lowest = slot_of(self.tag);
        keys.retain(|key| self.slot.map_or_else(|| slot_of(key) >= lowest, |slot| slot_of(key) == slot));
        let next = if position == b"0" { b"0".to_vec() } else { [b"0-", self.tag, b"-", position].concat() };
        write_page(&next, &keys, reply);
    }
}

#[derive(Default)]
struct Options<'a> {
    slot: Option<Slot>,
    pattern_slot: Option<Slot>,
    /// The options that SCAN has, too.
    passed_on: Vec<&'a [u8]>,
}

impl<'a> Options<'a> {
    fn parse(args: Args<'a>) -> Result<Self, CommandError> {
        let (mut options, mut words) = (Self::default(), args.iter());
        while let Some(word) = words.next() {
            if let Some(option) = NamesOnly::parse(word) {
                return Err(option.refusal());
            }
            let value = words.next().ok_or(CommandError::Syntax)?;
            match word.to_ascii_uppercase().as_slice() {
                b"SLOT" if options.slot.is_some() => {
                    return Err(CommandError::text("ERR SLOT option can only be specified once"));
                }
                b"SLOT" => {
                    let slot = number::parse_i64(value)
                        .and_then(|slot| Slot::try_from(slot).ok())
                        .filter(|slot| *slot < SLOTS);
                    options.slot = Some(slot.ok_or(CommandError::text("ERR Invalid or out of range slot"))?);
                    continue;
                }
                b"MATCH" => options.pattern_slot = slot_of_pattern(value),
                b"COUNT" if number::integer(value)? > 0 => {}
                b"TYPE" if TYPES.iter().any(|name| value.eq_ignore_ascii_case(name.as_bytes())) => {}
                b"TYPE" => return Err(CommandError::repeating(&[b"ERR unknown type name '", value, b"'"])),
                _ => return Err(CommandError::Syntax),
            }
            options.passed_on.extend([word, value]);
        }
        Ok(options)
    }
}

/// The slot of all keys that a pattern matches, if it has no wildcard, or a hash tag before the first.
fn slot_of_pattern(pattern: &[u8]) -> Option<Slot> {
    let literal = pattern.split(|byte| b"*?[\\".contains(byte)).next()?;
    let behind_brace = literal.splitn(2, |byte| *byte == b'{').nth(1).unwrap_or_default();
    let has_tag = behind_brace.iter().position(|byte| *byte == b'}').is_some_and(|length| length > 0);
    (has_tag || literal == pattern).then(|| slot_of(literal))
}

/// The tag and the SCAN cursor in a cursor. As in Valkey, another server's fingerprint restarts the scan at the tag.
fn split_cursor(cursor: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut parts = cursor.splitn(3, |byte| *byte == b'-');
    let (fingerprint, tag, position) = (parts.next()?, parts.next()?, parts.next()?);
    let is_valid = tag.starts_with(b"{") && tag.ends_with(b"}") && ScanCursor::parse(position).is_some();
    is_valid.then_some((tag, if fingerprint == b"0" { position } else { b"0" }))
}

/// The first of the shortest alphanumeric names in a slot. Three characters are enough for every slot.
fn tag_of(slot: Slot) -> Vec<u8> {
    const DIGITS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let of_length = |length: usize| {
        let mut names =
            (0..62usize.pow(length as u32)).map(|n| [n / (62 * 62), n / 62 % 62, n % 62].map(|at| DIGITS[at]));
        names.find(|name| slot_of(&name[3 - length..]) == slot).map(|name| name[3 - length..].to_vec())
    };
    (1..=3).find_map(of_length).unwrap_or_default()
}

/// The cursor and the keys in a reply of SCAN.
fn split_page(reply: &[u8]) -> Option<(&[u8], Vec<&[u8]>)> {
    let mut parts = scan::elements(reply).ok()?;
    let cursor = string_of(parts.next()?.ok()?)?;
    let keys = scan::elements(parts.next()?.ok()?).ok()?.map(|key| string_of(key.ok()?));
    Some((cursor, keys.collect::<Option<_>>()?))
}

fn write_page(cursor: &[u8], keys: &[&[u8]], reply: &mut ReplyBuffer) {
    reply.array_header(2);
    reply.bulk(cursor);
    reply.array_header(keys.len());
    keys.iter().for_each(|key| reply.bulk(key));
}

/// CLUSTERSCAN in a script or a transaction that runs within one partition.
fn step(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    if let Some(call) = ClusterScan::parse(args, reply)? {
        let mut scanned = ReplyBuffer::default();
        step_from_cursor(context, call.scan(), &mut scanned)?;
        call.finish(scanned.as_slice(), reply);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Bench;

    #[test]
    fn keys_are_filtered_by_slot() {
        Bench::new().expect(&[
            ("MSET {a}1 1 b 2", "+OK|"),
            ("CLUSTERSCAN 0", "*2|$9|0-{06S}-0|*0|"),
            ("CLUSTERSCAN 0 SLOT 15495", "*2|$7|0-{a}-0|*0|"),
            ("CLUSTERSCAN 0 MATCH {a}*", "*2|$7|0-{a}-0|*0|"),
            ("CLUSTERSCAN 0 MATCH {a}* SLOT 3", "*2|$1|0|*0|"),
            ("CLUSTERSCAN 0-{a}-0", "*2|$1|0|*1|$4|{a}1|"),
            ("CLUSTERSCAN x-{a}-55", "*2|$1|0|*1|$4|{a}1|"),
            ("CLUSTERSCAN 0-{b}-0 SLOT 3300 TYPE string", "*2|$1|0|*1|$1|b|"),
            ("CLUSTERSCAN 0-{a}-0 SLOT 1", "-ERR Cursor slot mismatch with SLOT argument|"),
            ("CLUSTERSCAN 0-{a}-x", "-ERR Invalid cursor|"),
            ("CLUSTERSCAN 1", "-ERR Invalid cursor|"),
            ("CLUSTERSCAN 1 FOO", "-ERR syntax error|"),
            ("CLUSTERSCAN 0 COUNT 0", "-ERR syntax error|"),
            ("CLUSTERSCAN 0 SLOT 16384", "-ERR Invalid or out of range slot|"),
            ("CLUSTERSCAN 0 SLOT 1 SLOT 1", "-ERR SLOT option can only be specified once|"),
            ("CLUSTERSCAN 0 TYPE foo", "-ERR unknown type name 'foo'|"),
        ]);
    }

    #[test]
    fn every_key_is_met() {
        let mut bench = Bench::new();
        (0..100).for_each(|key| drop(bench.run(&format!("SET key{key} v"))));
        let (mut cursor, mut seen) = (String::from("0"), std::collections::HashSet::new());
        loop {
            let reply = bench.run(&format!("CLUSTERSCAN {cursor} COUNT 7"));
            seen.extend(reply.split('|').filter(|part| part.starts_with("key")).map(String::from));
            cursor = reply.split('|').nth(2).unwrap().into();
            if cursor == "0" {
                break;
            }
        }
        assert_eq!(seen.len(), 100);
    }

    #[test]
    fn slots_have_tags() {
        (0..SLOTS).step_by(127).for_each(|slot| assert_eq!(slot_of(&tag_of(slot)), slot));
    }
}
