//! Commands on a whole database in a coordinator-run transaction. They need locks of whole partitions.

use super::decompose::merged;
use super::remote::ROUND_BYTES;
use super::{Call, Command, Run, Stop, error, is_error};
use crate::coordinator::supply::Demand;
use crate::fragment_replies::{PartitionReply, integer};
use crate::scan_step::{parse_step, scan_count, scan_step};
use bytes::Bytes;
use larder_base::clock;
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_base::limits::SCAN_COUNT_MAX;
use larder_base::random::mix;
use larder_commands::generic::bless::BlessedScan;
use larder_commands::generic::cluster_scan::ClusterScan;
use larder_commands::generic::scan::{ATOMIC_SCAN, SCAN};
use larder_commands::generic::scan_cursor::ScanCursor;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::internal::transaction::program::Step;
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::scripting::runner::NON_LOCAL;
use larder_engine::spec::Scan;
use larder_engine::spec::{Databases, table};
use larder_engine::{Family, Fanout, Handler};
use larder_protocol::ReplyBuffer;
use std::collections::BTreeMap;

/// How many items the first step of a scan in a partition visits at least.
const FIRST_PAGE_ITEMS: usize = 1024;
/// How often RANDOMKEY looks for a key that the run has not removed, before it replays the writes.
const RANDOM_ROUNDS_MAX: usize = 8;

/// Keys that a scan has read ahead, since each step in a partition costs a round.
struct ScanPage {
    partition: PartitionId,
    /// A hash of the database and the options.
    options: u64,
    /// The range of scan positions that the page covers. An `end` of 0 means the end of the partition.
    start: u64,
    end: u64,
    /// In order, with their positions.
    keys: Vec<(u64, Bytes)>,
}

/// What a run has done to whole databases.
#[derive(Default)]
pub(super) struct DatabaseState {
    /// The databases whose keys now come from another one, after SWAPDB, or from none, after a flush.
    origins: BTreeMap<DatabaseNo, Option<DatabaseNo>>,
    /// Whether all other databases were flushed.
    is_flushed: bool,
    page: Option<ScanPage>,
    /// For each partition, the length of its writes when the latest scan began. A scan need not show later ones, so
    /// its steps do not replay them.
    writes_before_scan: Option<BTreeMap<PartitionId, usize>>,
    /// Whether a scan has begun in this run, during which no key migrates.
    has_begun_scan: bool,
    /// For each database, the number of its keys that are not in the scratch keyspace, where that is known. It saves
    /// DBSIZE a long replay.
    pub keys_outside: BTreeMap<DatabaseNo, usize>,
}

impl DatabaseState {
    /// The database in which the keys of this one were before the transaction; `None` if it was flushed.
    pub fn origin(&self, database: DatabaseNo) -> Option<DatabaseNo> {
        self.origins.get(&database).copied().unwrap_or((!self.is_flushed).then_some(database))
    }
}

impl Run<'_> {
    pub(super) async fn call_everywhere(&mut self, call: Call<'_>) -> Result<Bytes, Stop> {
        let is_write = matches!(call.spec.handler, Handler::WriteAll(..));
        let is_search = call.spec.family == Family::Search;
        if (is_write || is_search || call.spec.scans(Scan::Cluster)) && self.setup.is_node_wide {
            return Ok(error(NON_LOCAL));
        }
        if !self.setup.is_exclusive {
            return Err(Stop::NeedsExclusive);
        }
        if is_search {
            return Box::pin(super::search::call(self, call)).await;
        }
        if is_write {
            self.store_all_changed()?;
        }
        // All keys of a database that was flushed are in the scratch keyspace.
        if is_write || self.databases.origin(call.options.database).is_none() {
            let seed = self.next_seed();
            let (reply, _) = self.execute(call, &[], seed, None)?;
            if is_write && !is_error(&reply) {
                self.note_flush_or_swap(call)?;
            }
            return Ok(reply);
        }
        match call.spec.handler {
            Handler::ReadAll(_, fanout) => self.read_all(call, fanout).await,
            Handler::Scan(_, Scan::Cluster) => self.scan_cluster(call).await,
            Handler::Scan(_, Scan::Blessed) => {
                self.scan(Call { spec: &ATOMIC_SCAN, args: BlessedScan::of(call.args).args(), ..call }).await
            }
            _ => self.scan(call).await,
        }
    }

    fn note_flush_or_swap(&mut self, call: Call<'_>) -> Result<(), Stop> {
        let setup = self.setup;
        setup.partitions.iter().try_for_each(|partition| self.record(*partition, call, 0))?;
        let database = |text| larder_engine::exec::number::database(text, call.options.databases).ok();
        let named: Vec<_> = call.spec.databases.named(call.args).filter_map(database).collect();
        let state = &mut self.databases;
        (state.page, state.writes_before_scan) = (None, None);
        state.keys_outside.clear();
        if let [one, other] = named[..] {
            let swapped = [(one, state.origin(other)), (other, state.origin(one))];
            state.origins.extend(swapped);
        } else if call.spec.databases == Databases::All {
            state.origins.clear();
            state.is_flushed = true;
        } else {
            state.origins.insert(call.options.database, None);
        }
        Ok(())
    }

    /// Runs a read in each listed partition, as a dry run after replaying the given number of bytes of its writes.
    pub(super) async fn read_partitions(
        &mut self,
        call: Call<'_>,
        all: &[(PartitionId, usize)],
    ) -> Result<Vec<Bytes>, Stop> {
        let database = self.databases.origin(call.options.database).unwrap_or_default();
        let (options, mut demand) = (CommandOptions { database, ..call.options }, Demand::default());
        for (partition, written) in all {
            let step =
                Step { spec: call.spec, options, seed: self.next_seed(), now: self.inputs.now, wants_reply: true };
            // All other clients wait for these replays, so they count against the limit.
            self.charge(*written)?;
            demand.dry_run(*partition).extend_from_slice(&self.writes_in(*partition)[..*written]);
            step.encode(demand.dry_run(*partition), call.args);
        }
        let mut replies = self.demand(demand).await?;
        all.iter()
            .map(|(partition, _)| replies.remove(partition).and_then(|mut it| it.pop()).ok_or(Stop::TooLarge))
            .collect()
    }

    /// Each partition, with the length of its writes so far.
    pub(super) fn written(&mut self) -> Result<Vec<(PartitionId, usize)>, Stop> {
        self.store_all_changed()?;
        Ok(self.setup.partitions.iter().map(|partition| (*partition, self.writes_in(*partition).len())).collect())
    }

    async fn read_all(&mut self, call: Call<'_>, fanout: Fanout) -> Result<Bytes, Stop> {
        let (database, counts) = (call.options.database, call.spec.name == "dbsize");
        if let Some(outside) = self.databases.keys_outside.get(&database).filter(|_| counts) {
            return Ok(format!(":{}\r\n", outside + self.scratch.len_of(database)).into());
        }
        let (mut partitions, salt) = (self.written()?, self.next_seed());
        let is_long = partitions.iter().map(|(_, written)| written).sum::<usize>() > ROUND_BYTES;
        if fanout == Fanout::Any {
            partitions.sort_by_key(|(partition, _)| mix(salt ^ u64::from(partition.0)));
            if is_long && let Some(reply) = self.random_survivor(call, &partitions).await? {
                return Ok(reply);
            }
        }
        let replies = self.read_partitions(call, &partitions).await?.into_iter();
        let reply =
            merged(fanout, &Vec::from_iter(replies.map(|reply| PartitionReply { keys: Vec::new(), reply })), call);
        if let Some(all) = integer(&reply).filter(|_| counts && is_long) {
            let outside = (all as usize).checked_sub(self.scratch.len_of(database));
            self.databases.keys_outside.extend(outside.map(|outside| (database, outside)));
        }
        Ok(reply)
    }

    /// A reply to RANDOMKEY without a replay: a key of the scratch keyspace, or one from before the transaction that is
    /// certainly still there.
    async fn random_survivor(&mut self, call: Call<'_>, all: &[(PartitionId, usize)]) -> Result<Option<Bytes>, Stop> {
        let (unwritten, database) = (Vec::from_iter(all.iter().map(|(id, _)| (*id, 0))), call.options.database);
        let count = Command::new(table::by_name("dbsize"), call.options, [&b"dbsize"[..]]);
        let keys = integer(&Box::pin(self.call_everywhere(count.call())).await?).unwrap_or(0).max(1) as u64;
        let (draw, seed) = (self.next_seed() % keys, self.next_seed());
        if draw < self.scratch.len_of(database) as u64 || keys == 1 {
            return Ok(Some(self.execute(call, &[], seed, None)?.0).filter(|reply| string_of(reply).is_some()));
        }
        for _ in 0..RANDOM_ROUNDS_MAX {
            for reply in self.read_partitions(call, &unwritten).await? {
                let Some(name) = string_of(&reply).and_then(|key| self.name_of((database, key))) else { continue };
                let may_be_gone = self.places.remote.get(&name).is_some_and(|remote| remote.may_be_gone);
                if !may_be_gone && !self.is_removed(database, &name.1) {
                    return Ok(Some(reply));
                }
            }
        }
        Ok(None)
    }

    async fn scan_cluster(&mut self, call: Call<'_>) -> Result<Bytes, Stop> {
        let mut out = ReplyBuffer::default();
        if let Some(cluster_scan) = ClusterScan::begin(call.args, &mut out) {
            let scanned = self.scan(Call { spec: &ATOMIC_SCAN, args: cluster_scan.scan(), ..call }).await?;
            cluster_scan.finish(&scanned, &mut out);
        }
        Ok(out.take())
    }

    /// Whether the run has removed a key.
    fn is_removed(&mut self, database: DatabaseNo, key: &Bytes) -> bool {
        let has_changed = |origin| self.places.local.get(&(origin, key.clone())) == Some(&true);
        self.databases.origin(database).is_some_and(has_changed) && {
            self.scratch.select(database);
            self.scratch.peek(key, self.inputs.now.unwrap_or(clock::ms_of(self.tick))).is_none()
        }
    }

    async fn scan(&mut self, call: Call<'_>) -> Result<Bytes, Stop> {
        let if_empty = self.reply_if_absent(call);
        let Some(cursor) = ScanCursor::parse(&call.args[1]).filter(|_| !is_error(&if_empty)) else {
            return Ok(if_empty);
        };
        let (setup, count) = (self.setup, scan_count(call.args));
        let (map, initial, partitions) = (&setup.map, setup.map.layout.slots.initial, setup.map.partition_count());
        let cursor = cursor.under(map).for_lua();
        let (mut partition, mut from) = (cursor.partition(initial), cursor.position);
        if cursor.is_at_start() || self.databases.writes_before_scan.is_none() {
            self.databases.writes_before_scan = Some(self.written()?.into_iter().collect());
            self.databases.page = None;
            self.databases.has_begun_scan |= cursor.is_at_start();
        }
        let (mut position, mut keys, mut found) = (from, ReplyBuffer::default(), 0);
        while partition.0 < partitions && (found < count || position != from || !cursor.may_stop_between_partitions()) {
            if setup.partitions.contains(&partition) {
                let page = match self.page(call, partition, position).await? {
                    Ok(page) => page,
                    Err(error) => return Ok(error),
                };
                let rest = &page.keys[page.keys.partition_point(|(at, _)| *at < position)..];
                position = page.end;
                for (at, key) in rest {
                    if found >= count && cursor.makes_progress(from, *at) {
                        position = *at;
                        break;
                    } else if !self.is_removed(call.options.database, key) {
                        keys.bulk(key);
                        found += 1;
                    }
                }
                self.databases.page = Some(page);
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
            () if self.databases.has_begun_scan || !cursor.may_have_missed(map) => 0,
            () => cursor.rewound().under(map).at(PartitionId(0), initial, 0),
        };
        let mut out = ReplyBuffer::default();
        out.array_header(2);
        out.bulk(next.to_string().as_bytes());
        out.array_header(found);
        out.raw(keys.as_slice());
        Ok(out.take())
    }

    /// The page with a position, or the partition's error.
    async fn page(
        &mut self,
        call: Call<'_>,
        partition: PartitionId,
        position: u64,
    ) -> Result<Result<ScanPage, Bytes>, Stop> {
        let options = self.hash_call(Call { args: call.args.from(1), ..call });
        let last = self.databases.page.take().filter(|page| page.options == options);
        let items = match last {
            Some(page)
                if page.partition == partition && page.start <= position && (page.end == 0 || position < page.end) =>
            {
                return Ok(Ok(page));
            }
            Some(_) => SCAN_COUNT_MAX,
            None => scan_count(call.args).max(FIRST_PAGE_ITEMS),
        };
        let step = scan_step(call.args, position, Some(items));
        let written = self.databases.writes_before_scan.as_ref().and_then(|all| all.get(&partition).copied());
        let (call, partitions) = (Call { spec: &SCAN, args: step.get(0), ..call }, [(partition, written.unwrap_or(0))]);
        let reply = self.read_partitions(call, &partitions).await?.remove(0);
        let Some(step) = parse_step(&reply) else { return Ok(Err(reply)) };
        let keys = step.each_key().map(|key| (self.setup.map.position(key), reply.slice_ref(key))).collect();
        Ok(Ok(ScanPage { partition, options, start: position, end: step.position, keys }))
    }
}
