//! SCAN and its relatives, which step through the partitions in the connection's scope.

use super::Runner;
use super::all_partitions::port_of;
use super::shown_slots::ShownSlots;
use bytes::Bytes;
use larder_base::ids::PartitionId;
use larder_commands::generic::cluster_scan::ClusterScan;
use larder_commands::generic::scan::SCAN;
use larder_commands::generic::scan_cursor::ScanCursor;
use larder_dispatch::arguments::Commands;
use larder_dispatch::fragments::Fragment;
use larder_dispatch::rejection::Rejection;
use larder_dispatch::scan_step::{Step, parse_step, scan_count, scan_step};
use larder_engine::client::PortKind;
use larder_engine::spec::lookup::{CommandEntry, Lookup};
use larder_keyspace::Keyspace;
use larder_protocol::{Args, ReplyBuffer};

/// The keys of one reply.
#[derive(Default)]
struct Page {
    /// The slots whose keys are listed, if not all.
    shown: Option<ShownSlots>,
    keys: ReplyBuffer,
    count: usize,
}

impl Page {
    fn add(&mut self, step: &Step<'_>) {
        if let Some(shown) = self.shown.as_ref().filter(|shown| !shown.shared.is_empty()) {
            self.count += step.each_key().filter(|key| shown.slots.has_key(key)).map(|key| self.keys.bulk(key)).count();
        } else {
            self.keys.raw(step.keys);
            self.count += step.count;
        }
    }

    fn write(&self, cursor: u64, out: &mut ReplyBuffer) {
        out.array_header(2);
        out.bulk(cursor.to_string().as_bytes());
        out.array_header(self.count);
        out.raw(self.keys.as_slice());
    }
}

impl Runner {
    /// RANDOMKEY at a port that has few of the keys of its partitions: one of the first that a scan finds.
    pub(super) async fn any_by_scan(
        &mut self,
        entry: &'static CommandEntry,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let mut cursor = 0;
        loop {
            let (command, mut page) =
                (Commands::one([&b"SCAN"[..], cursor.to_string().as_bytes(), b"COUNT", b"1000"]), out.nested());
            self.scan(entry, None, command.get(0), &mut page).await?;
            let step = parse_step(page.as_slice()).ok_or(Rejection::Malformed)?;
            match step.each_key().nth(self.rng.next_u64() as usize % step.count.max(1)) {
                Some(key) => out.bulk(key),
                None if step.position == 0 => out.null(),
                None => {
                    cursor = step.position;
                    continue;
                }
            }
            return Ok(());
        }
    }

    /// The cursor for a scan that has reached `end`, behind the known partitions: 0, unless keys have migrated past it.
    async fn last_cursor(&mut self, port: PortKind, cursor: ScanCursor, end: PartitionId) -> Result<u64, Rejection> {
        /// Keeps a client from spinning while it waits for the end of a migration.
        const PAUSE: std::time::Duration = std::time::Duration::from_millis(50);
        let has_plan = self.dispatcher.routes.metadata().is_some_and(|metadata| metadata.state().plan.is_some());
        let map = match port {
            // The scan of a node in a settled cluster does not depend on partitions elsewhere.
            PortKind::Cluster | PortKind::Replica if !self.dispatcher.router.may_be_migrating() => {
                self.dispatcher.routes.key_map()
            }
            // This node may have learned of a merge before the migration that preceded it.
            _ if has_plan => self.fetch_key_map().await?,
            _ => self.current_key_map().await?,
        };
        let initial = map.layout.slots.initial;
        // A node that has just started may take the cluster for one partition, although that has split.
        let has_seen_all =
            self.cached.map.is_single && (map.has_one_partition() || self.dispatcher.routes.is_switched());
        if end.0 < map.partition_count() && !has_seen_all {
            return Ok(cursor.with_epoch(initial).at(end, initial, 0));
        }
        if !cursor.may_have_missed(&map) {
            return Ok(0);
        }
        if !map.is_moving_back() {
            return Ok(cursor.rewound().with_epoch(initial).under(&map).at(PartitionId(0), initial, 0));
        }
        (self.dispatcher.env.sleep)(PAUSE).await;
        Ok(cursor.with_epoch(initial).at(end, initial, 0))
    }

    /// CLUSTERSCAN: a SCAN of all partitions that may have the keys.
    pub(super) async fn scan_cluster(
        &mut self,
        entry: &'static CommandEntry,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let Some(call) = ClusterScan::begin(args, out) else { return Ok(()) };
        // Once keys have migrated, those of a slot may be in any partition.
        let slot = call.slot.filter(|_| self.cached.map.version == 0);
        let only = slot.map(|slot| PartitionId::of_slot(slot, self.cached.map.layout.slots.initial));
        let mut scanned = ReplyBuffer::default();
        self.scan(entry, only, call.scan(), &mut scanned).await?;
        call.finish(scanned.as_slice(), out);
        Ok(())
    }

    /// SCAN: steps through the partitions in the scope of `caller` in order, or `only` through one of them.
    pub(super) async fn scan(
        &mut self,
        caller: &'static CommandEntry,
        only: Option<PartitionId>,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let scan = Lookup::global().named(SCAN.name).zip(SCAN.handler.data());
        let (entry, (run, _)) = scan.ok_or(Rejection::UnknownCommand)?;
        let cursor = args.get(1).and_then(ScanCursor::parse).ok_or(Rejection::InvalidCursor)?;
        let (cursor, initial) = (cursor.under(&self.cached.map), self.cached.map.layout.slots.initial);
        let partitions = if self.cached.map.is_single { initial } else { self.cached.map.partition_count() };
        let (mut id, mut from) = (cursor.partition(initial), cursor.position);
        let (mut scope, mut page) = (self.scope(caller), Page { shown: self.shown(caller), ..Page::default() });
        if cursor.position != 0 {
            // The scan started before this node restarted.
            scope.push(self.cached.map.holder(id));
        }
        let count = scan_count(args);
        let (mut found, mut position) = (0, from);
        // If the cursor cannot express the new position, the scan goes on at once.
        while id.0 < partitions && (found < count || position != from || !cursor.may_stop_between_partitions()) {
            // In single-partition mode, the first partition holds this one's keys, and the upper bits of a position
            // select the region.
            let holder = self.cached.map.holder(id);
            let among =
                |id: PartitionId| if self.cached.map.is_single { u64::from(id.0) << Keyspace::SCAN_BITS } else { 0 };
            if scope.contains(&holder) && only.is_none_or(|only| only == id) {
                let left = (found > 0).then(|| count.saturating_sub(found).max(1));
                let command = scan_step(args, among(id) | position, left);
                let fragment = Fragment { command, ..self.fragment(holder, Args::new(&[], &[])) };
                let result = self.run_fragments(entry, run, std::slice::from_ref(&fragment)).await.pop();
                let reply = result.unwrap_or(Ok(Bytes::new()));
                let reply = reply.map_err(|failure| self.dispatcher.router.rejection(failure, fragment.slot))?;
                if reply.first() == Some(&b'-') {
                    out.raw(&reply);
                    return Ok(());
                }
                let step = parse_step(&reply).ok_or(Rejection::Malformed)?;
                found += step.count;
                page.add(&step);
                position = step.position & ((1 << Keyspace::SCAN_BITS) - 1);
                if self.cached.map.is_single {
                    let next = PartitionId((step.position >> Keyspace::SCAN_BITS) as u16);
                    let next = if step.position == 0 { PartitionId(partitions) } else { next };
                    if next != id {
                        (id, from) = (next, 0);
                        if position == 0 {
                            continue;
                        }
                    }
                }
                if position != 0 {
                    if cursor.makes_progress(from, position) {
                        break;
                    }
                    continue;
                }
            }
            id.0 += 1;
            (from, position) = (0, 0);
        }
        let port = port_of(caller, self.session.port);
        let next = match id.0 < partitions {
            true => cursor.at(id, initial, position),
            false => self.last_cursor(port, cursor, id).await?,
        };
        page.write(next, out);
        Ok(())
    }
}
