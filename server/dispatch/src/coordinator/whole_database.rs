//! Commands on a whole database in a coordinator-run transaction. They need locks of whole partitions.

use super::decompose::merged;
use super::workspace::{Call, Workspace, error};
use crate::arguments::Commands;
use crate::fragment_replies::PartitionReply;
use crate::scan_step::{parse_step, scan_count, scan_step};
use bytes::Bytes;
use larder_base::ids::PartitionId;
use larder_base::limits::SCAN_COUNT_MAX;
use larder_base::random::mix;
use larder_commands::generic::cluster_scan::ClusterScan;
use larder_commands::generic::scan::{ATOMIC_SCAN, SCAN};
use larder_commands::generic::scan_cursor::ScanCursor;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::scripting::runner::NON_LOCAL;
use larder_engine::spec::{Databases, table};
use larder_engine::{Context, Fanout, Handler};
use larder_protocol::{ReplyBuffer, scan};
use std::collections::BTreeSet;

/// How many items the first step of a scan in a partition visits at least.
const FIRST_PAGE_ITEMS: usize = 1024;

/// Keys that a scan has read ahead, since each step in a partition costs a round.
pub(crate) struct ScanPage {
    partition: PartitionId,
    /// A hash of the database and the options.
    options: u64,
    /// The positions that it covers. An `end` of 0 is that of the partition.
    start: u64,
    end: u64,
    /// In order, with their positions.
    keys: Vec<(u64, Bytes)>,
}

impl Workspace {
    pub(crate) fn call_everywhere(&mut self, context: &mut Context<'_>, call: Call<'_>) -> Bytes {
        let is_write = matches!(call.spec.handler, Handler::WriteAll(..));
        if (is_write || call.spec.scans_cluster) && self.setup.is_node_wide {
            return error(NON_LOCAL);
        }
        if !self.setup.is_exclusive {
            self.run.needs.exclusive = true;
            return error("ERR the transaction starts again");
        }
        // All keys of a database that was flushed are in the scratch keyspace.
        if is_write || self.origin(call.options.database).is_none() {
            let reply = self.execute(context, call, &BTreeSet::new(), mix(self.setup.seed ^ self.run.calls), None);
            if is_write && !reply.starts_with(b"-") {
                self.note_flush_or_swap(context, call);
            }
            return reply;
        }
        match call.spec.handler {
            Handler::ReadAll(_, fanout) => self.read_all(context, call, fanout),
            _ if call.spec.scans_cluster => self.scan_cluster(context, call),
            _ => self.scan(context, call),
        }
    }

    fn note_flush_or_swap(&mut self, context: &Context<'_>, call: Call<'_>) {
        for partition in self.setup.partitions.clone() {
            self.record(partition, call, 0, None);
        }
        self.run.scan = None;
        let named: Vec<_> =
            call.spec.databases.named(call.args).filter_map(|text| context.database(text).ok()).collect();
        if let [one, other] = named[..] {
            let swapped = [(one, self.origin(other)), (other, self.origin(one))];
            self.run.origins.extend(swapped);
        } else if call.spec.databases == Databases::All {
            self.run.origins.clear();
            self.run.is_flushed = true;
        } else {
            self.run.origins.insert(call.options.database, None);
        }
    }

    /// The reply of one partition to a read, after the writes so far. `salt` tells repeated random choices apart.
    fn read_partition(&mut self, partition: PartitionId, call: Call<'_>, salt: u64) -> Option<Bytes> {
        let history = self.run.histories.get(&partition).copied().unwrap_or(0);
        let hash = self.hash_call(mix(history ^ u64::from(partition.0)) ^ salt, call);
        self.call_remotely(partition, call, hash)
    }

    fn read_all(&mut self, context: &Context<'_>, call: Call<'_>, fanout: Fanout) -> Bytes {
        let (mut partitions, salt) = (self.setup.partitions.clone(), self.run.calls);
        if fanout == Fanout::Any {
            partitions.sort_by_key(|partition| mix(mix(self.setup.seed ^ salt) ^ u64::from(partition.0)));
        }
        let replies: Vec<_> =
            partitions.into_iter().map(|partition| self.read_partition(partition, call, salt)).collect();
        let fragments = replies.into_iter().map(|reply| Some(PartitionReply { keys: Vec::new(), reply: reply? }));
        match fragments.collect::<Option<Vec<_>>>() {
            Some(fragments) => merged(fanout, &fragments, call),
            None => self.reply_if_absent(context, call),
        }
    }

    /// Asks for every key of the transaction's first database. Returns whether they are all here.
    pub fn prefetch(&mut self, context: &mut Context<'_>) -> bool {
        let database = self.first_database();
        if self.complete.is_none() {
            let (words, options) =
                (Commands::one([&b"keys"[..], b"*"]), CommandOptions { database, ..Default::default() });
            let keys = self.read_all(
                context,
                Call { spec: table::by_name("keys"), options, args: words.get(0) },
                Fanout::Concat,
            );
            self.run.needs.is_too_large |= keys.starts_with(b"-");
            for key in scan::elements(&keys).into_iter().flatten().flatten().filter_map(string_of) {
                self.need_whole((database, keys.slice_ref(key)));
            }
            self.complete = self.run.needs.is_empty().then_some(database);
        }
        self.complete.is_some()
    }

    fn scan_cluster(&mut self, context: &Context<'_>, call: Call<'_>) -> Bytes {
        let mut out = ReplyBuffer::default();
        if let Some(cluster_scan) = ClusterScan::begin(call.args, &mut out) {
            let scanned = self.scan(context, Call { spec: &ATOMIC_SCAN, args: cluster_scan.scan(), ..call });
            cluster_scan.finish(&scanned, &mut out);
        }
        out.take()
    }

    fn scan(&mut self, context: &Context<'_>, call: Call<'_>) -> Bytes {
        let if_empty = self.reply_if_absent(context, call);
        let Some(cursor) = ScanCursor::parse(&call.args[1]).filter(|_| !if_empty.starts_with(b"-")) else {
            return if_empty;
        };
        let (map, count) = (std::sync::Arc::clone(&self.setup.map), scan_count(call.args));
        let (initial, partitions) = (map.layout.slots.initial, map.partition_count());
        let cursor = cursor.under(&map);
        let (mut partition, mut from) = (cursor.partition(initial), cursor.position);
        if cursor.is_at_start() {
            (self.run.scan, self.run.has_begun_scan) = (None, true);
        }
        let (mut position, mut keys, mut found) = (from, ReplyBuffer::default(), 0);
        while partition.0 < partitions && (found < count || position != from || !cursor.may_stop_between_partitions()) {
            if self.setup.partitions.contains(&partition) {
                let page = match self.page(call, partition, position) {
                    Ok(page) => page,
                    Err(error) => return error,
                };
                let rest = &page.keys[page.keys.partition_point(|(at, _)| *at < position)..];
                let is_enough = |taken: usize, at: u64| found + taken >= count && cursor.makes_progress(from, at);
                let taken = (0..rest.len()).find(|taken| is_enough(*taken, rest[*taken].0)).unwrap_or(rest.len());
                rest[..taken].iter().for_each(|(_, key)| keys.bulk(key));
                (found, position) = (found + taken, rest.get(taken).map_or(page.end, |(at, _)| *at));
                match position {
                    0 => {}
                    _ if cursor.makes_progress(from, position) => break,
                    _ => continue,
                }
            }
            (partition.0, from, position) = (partition.0 + 1, 0, 0);
        }
        let next = match () {
            () if partition.0 < partitions => cursor.at(partition, initial, position),
            () if self.run.has_begun_scan || !cursor.may_have_missed(&map) => 0,
            () => cursor.rewound().under(&map).at(PartitionId(0), initial, 0),
        };
        let mut out = ReplyBuffer::default();
        out.array_header(2);
        out.bulk(next.to_string().as_bytes());
        out.array_header(found);
        out.raw(keys.as_slice());
        out.take()
    }

    /// The page with a position. One that is not known yet counts as empty and as the partition's last.
    fn page(&mut self, call: Call<'_>, partition: PartitionId, position: u64) -> Result<&ScanPage, Bytes> {
        let options = self.hash_call(0, Call { args: call.args.from(1), ..call });
        let last = self.run.scan.take().filter(|page| (page.partition, page.options) == (partition, options));
        let page = match last {
            Some(page) if page.start <= position && (page.end == 0 || position < page.end) => page,
            last => {
                let items = if last.is_some() { SCAN_COUNT_MAX } else { scan_count(call.args).max(FIRST_PAGE_ITEMS) };
                let step = scan_step(call.args, position, Some(items));
                let mut page = ScanPage { partition, options, start: position, end: 0, keys: Vec::new() };
                if let Some(reply) = self.read_partition(partition, Call { spec: &SCAN, args: step.get(0), ..call }, 0)
                {
                    let step = parse_step(&reply).ok_or_else(|| reply.clone())?;
                    page.keys.extend(step.each_key().map(|key| (self.setup.map.position(key), reply.slice_ref(key))));
                    page.end = step.position;
                }
                page
            }
        };
        Ok(self.run.scan.insert(page))
    }
}
