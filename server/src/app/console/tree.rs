//! One level of the key browser's tree, from SCAN and MEMORY USAGE in the user's name. Only sums reach the page.
//!
//! A sample estimates the level at once. A count then visits every key, in as many requests as it takes. The node keeps
//! nothing between them, so the work ends when the page stops asking.

use super::edit::is_permitted;
use super::tally::{FOLDERS_MAX, SizedKey, Tally};
use crate::app::http_client::{Visit, decode, error_of};
use larder_base::clock;
use larder_base::ids::PartitionId;
use larder_cluster::routing::routes::Routes;
use larder_commands::generic::scan_cursor::ScanCursor;
use larder_commands::string::digest::digest;
use larder_dispatch::scan_step::parse_step;
use larder_keyspace::Keyspace;
use larder_keyspace::key_map::KeyMap;
use larder_protocol::scan::Token;
use larder_protocol::{Args, ReplyBuffer};
use larder_telemetry::Refusal;

/// The keys that are visited under one hold of a partition's lock, and between two turns of other tasks.
const STEP_KEYS: usize = 500;
/// A request of a count ends after this many steps, or after this time.
const STEPS_MAX: usize = 200;
const REQUEST_MS: u64 = 200;
/// The keys that a sample visits in all partitions together.
const SAMPLE_KEYS: usize = 12_000;
const SEPARATOR_BYTES_MAX: usize = 16;

/// How far a scan has come.
struct Position {
    partition: u16,
    /// The share of the partition's hashes that it has passed.
    share: f64,
}

pub(super) struct Level<'a> {
    visit: &'a mut Visit,
    map: &'a KeyMap,
    cursor: u64,
    prefix: &'a [u8],
    separator: &'a [u8],
    pattern: &'a [u8],
    kind: &'a [u8],
    known_folders: Args<'a>,
    /// False once the user has turned out to lack MEMORY USAGE.
    has_sizes: bool,
    /// A cursor is rounded down, so the next step may begin with the key of this digest again.
    last_key: Option<[u8; 16]>,
}

fn unexpected(reply: &[u8]) -> Refusal {
    Refusal::new(422, error_of(reply).unwrap_or_else(|| "a reply is malformed".into()))
}

fn parse_cursor(cursor: u64) -> ScanCursor {
    ScanCursor::parse(cursor.to_string().as_bytes()).expect("any number is a cursor")
}

impl<'a> Level<'a> {
    /// Reads `cursor prefix separator pattern type [folder ...]`. An empty type stands for all. The cursor is that of
    /// SCAN, and may continue with a dash and the digest of the last key.
    pub fn new(visit: &'a mut Visit, map: &'a KeyMap, args: &'a Args<'a>) -> Result<Self, Refusal> {
        let is_valid = (5..=5 + FOLDERS_MAX).contains(&args.len()) && args[2].len() <= SEPARATOR_BYTES_MAX;
        let mut parts = args.get(0).unwrap_or_default().split(|byte| *byte == b'-');
        let cursor = parts.next().filter(|_| is_valid).and_then(|text| std::str::from_utf8(text).ok()?.parse().ok());
        let usage = "a level needs a cursor, a prefix, a separator of up to 16 bytes, a pattern and a type";
        Ok(Self {
            visit,
            map,
            cursor: cursor.ok_or_else(|| Refusal::new(400, usage))?,
            prefix: &args[1],
            separator: &args[2],
            pattern: &args[3],
            kind: &args[4],
            known_folders: args.from(5),
            has_sizes: true,
            last_key: parts.next().and_then(|text| text.try_into().ok()),
        })
    }

    /// Continues a count. The reply is `[cursor, progress in millionths, versions of the key map before and after,
    /// whether the scan starts over, whether sizes are known, groups]`.
    pub async fn count(mut self, routes: &Routes) -> Result<ReplyBuffer, Refusal> {
        let mut tally = Tally::new(self.prefix.len(), self.separator, FOLDERS_MAX);
        self.known_folders.iter().for_each(|segment| tally.reserve(segment));
        let (end_ms, mut starts_over) = (clock::boot_ms() + REQUEST_MS, false);
        for _ in 0..STEPS_MAX {
            self.step(STEP_KEYS).await?.into_iter().for_each(|key| tally.add(key, 1.0));
            starts_over = self.cursor != 0 && parse_cursor(self.cursor).is_at_start();
            if self.cursor == 0 || starts_over || clock::boot_ms() >= end_ms {
                break;
            }
        }
        let Position { partition, share } = self.position();
        let mut reply = ReplyBuffer::default();
        reply.array_header(6);
        match self.last_key.filter(|_| self.cursor != 0 && !starts_over) {
            Some(last) => reply.bulk(&[self.cursor.to_string().as_bytes(), b"-", &last].concat()),
            None => reply.bulk(self.cursor.to_string().as_bytes()),
        }
        reply.integer((1e6 * (f64::from(partition) + share) / f64::from(self.partitions())) as i64);
        reply.bulk(format!("{} {}", self.map.version, routes.key_map().version).as_bytes());
        reply.integer(starts_over.into());
        reply.integer(self.has_sizes.into());
        tally.write(&mut reply);
        Ok(reply)
    }

    /// Estimates the groups from the beginning of every partition, since hash tags and affinity rules make partitions
    /// differ. SCAN goes in the order of hashes, so its cursor tells which share of a partition it has seen.
    pub async fn sample(mut self) -> Result<ReplyBuffer, Refusal> {
        let mut tally = Tally::new(self.prefix.len(), self.separator, usize::MAX);
        let (mut first, keys_each) = (0, (SAMPLE_KEYS / usize::from(self.partitions())).max(50));
        while first < self.partitions() {
            self.cursor = parse_cursor(0).under(self.map).at(PartitionId(first), self.map.layout.slots.initial, 0);
            self.last_key = None;
            let mut keys = Vec::new();
            for _ in 0..keys_each.div_ceil(STEP_KEYS) {
                keys.extend(self.step(keys_each.min(STEP_KEYS)).await?);
                if self.position().partition != first {
                    break;
                }
            }
            let end = self.position();
            // If the scan has left the partition, it has seen all of those before the one in which it stands.
            let weight = if end.partition == first && end.share > 0.0 { 1.0 / end.share } else { 1.0 };
            first = end.partition.max(first + 1);
            keys.into_iter().filter(|key| self.scanned_in(&key.name) < first).for_each(|key| tally.add(key, weight));
        }
        let mut reply = ReplyBuffer::default();
        tally.write(&mut reply);
        Ok(reply)
    }

    /// The partitions that cursors name. In single-partition mode they are regions of the first one.
    fn partitions(&self) -> u16 {
        if self.map.is_single { self.map.layout.slots.initial } else { self.map.partition_count() }
    }

    fn scanned_in(&self, key: &[u8]) -> u16 {
        let place = self.map.place(key);
        if self.map.is_single { PartitionId::of_slot(place.slot, self.partitions()).0 } else { place.partition.0 }
    }

    /// The position after a step.
    fn position(&self) -> Position {
        let cursor = parse_cursor(self.cursor);
        if cursor.is_at_start() {
            return Position { partition: self.partitions(), share: 0.0 };
        }
        let share = cursor.position as f64 / (1u64 << Keyspace::SCAN_BITS) as f64;
        Position { partition: cursor.partition(self.map.layout.slots.initial).0, share }
    }

    /// Advances the cursor by about `count` keys, and returns those of this level that the user may read.
    async fn step(&mut self, count: usize) -> Result<Vec<SizedKey>, Refusal> {
        tokio::task::yield_now().await;
        let (cursor, count) = (self.cursor.to_string(), count.to_string());
        let words =
            [b"SCAN", cursor.as_bytes(), b"MATCH", self.pattern, b"COUNT", count.as_bytes(), b"TYPE", self.kind];
        let reply = self.visit.execute(&words[..if self.kind.is_empty() { 6 } else { 8 }]).await?;
        let step = parse_step(reply.as_slice()).ok_or_else(|| unexpected(reply.as_slice()))?;
        self.cursor = step.position;
        let session = self.visit.executor.session();
        let names: Vec<&[u8]> = step
            .each_key()
            .skip_while(|key| self.last_key == Some(digest(key)))
            .filter(|key| key.starts_with(self.prefix))
            .filter(|key| session.user().is_none_or(|user| user.reads_key(session.database.0, key)))
            .collect();
        self.last_key = names.last().map(|key| digest(key));
        let mut keys = Vec::with_capacity(names.len());
        for names in names.chunks(STEP_KEYS) {
            self.measure(names, &mut keys).await?;
        }
        Ok(keys)
    }

    /// Appends the keys that still exist to `keys`.
    async fn measure(&mut self, names: &[&[u8]], keys: &mut Vec<SizedKey>) -> Result<(), Refusal> {
        let (mut input, mut replies) = (ReplyBuffer::default(), ReplyBuffer::default());
        for name in names {
            input.raw(b"*3\r\n$6\r\nMEMORY\r\n$5\r\nUSAGE\r\n");
            input.bulk(name);
        }
        let (input, session) = (input.as_slice(), self.visit.executor.session());
        let batch = decode(input)?;
        self.has_sizes &= batch.iter(input).all(|args| is_permitted(session, args));
        if !self.has_sizes {
            keys.extend(names.iter().map(|name| SizedKey { name: name.to_vec(), bytes: 0 }));
            return Ok(());
        }
        self.visit.execute_batch(input, &batch, &mut replies).await?;
        let mut rest = replies.as_slice();
        for name in names {
            let token = Token::take(&mut rest).map_err(|_| unexpected(b""))?;
            match (token.kind, token.integer()) {
                (b':', Ok(bytes)) => keys.push(SizedKey { name: name.to_vec(), bytes }),
                (b'$', _) => {}
                _ => return Err(Refusal::new(422, String::from_utf8_lossy(token.text))),
            }
        }
        Ok(())
    }
}
