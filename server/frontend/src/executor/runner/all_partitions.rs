//! Commands on all partitions in the connection's scope. On the client port that is the whole cluster; on the cluster
//! port it is what is shown as this node's, as clients of Redis Cluster expect.

use super::distributed::Occasion;
use super::redirects::ClusterView;
use super::{Runner, key_listing};
use bytes::Bytes;
use larder_base::ids::PartitionId;
use larder_base::shards::{FORMER_MASTER_NS, HISTORY_NS};
use larder_commands::generic::bless::BlessedScan;
use larder_commands::generic::cluster_scan::ClusterScan;
use larder_commands::generic::flush::is_flushall;
use larder_commands::generic::scan::SCAN;
use larder_commands::generic::scan_cursor::ScanCursor;
use larder_commands::search::drop_flushed;
use larder_dispatch::arguments::Commands;
use larder_dispatch::batch::Failure;
use larder_dispatch::fragments::Fragment;
use larder_dispatch::rejection::Rejection;
use larder_dispatch::scan_step::{parse_step, scan_count, scan_step};
use larder_engine::client::PortKind;
use larder_engine::spec::DataFn;
use larder_engine::spec::Scan;
use larder_engine::spec::blocking::is_null;
use larder_engine::spec::lookup::{CommandEntry, Lookup};
use larder_engine::{Family, Fanout, Handler};
use larder_keyspace::Keyspace;
use larder_keyspace::key_map::KeyMap;
use larder_protocol::{Args, Flags, ReplyBuffer};
use larder_replication::partition::Role;
use std::sync::Arc;

impl Runner {
    pub async fn everywhere(
        &mut self,
        entry: &'static CommandEntry,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        if entry.spec.family == Family::Search {
            return self.search(entry, args, out).await;
        }
        let is_cluster_wide = port_of(entry, self.session.port) == PortKind::Client;
        if entry.is_write() && is_cluster_wide && !self.dispatcher.routes.is_single_partition() {
            return self.transact(entry, args, Occasion::Fragments, out).await;
        }
        if !is_cluster_wide && (entry.is_scan() || entry.is_write()) {
            self.dispatcher.stats.traffic.lock().node_by_node += 1;
        }
        let dispatcher = Arc::clone(&self.dispatcher);
        self.refuse_in_outage(entry)?;
        if entry.is_write() {
            Box::pin(dispatcher.placement.until_repaired())
                .await
                .map_err(|failure| dispatcher.router.rejection(failure, 0))?;
        }
        let none_moves = dispatcher.router.mode_lock.read().await;
        let (mark, mut suspension) = (out.len(), None);
        let needs_still_keys = is_cluster_wide && matches!(entry.spec.handler, Handler::ReadAll(..));
        let (mut has_migrated, mut lost_histories) = (false, 0);
        loop {
            self.refuse_in_outage(entry)?;
            if needs_still_keys && (has_migrated || !self.cached.map.migrations.is_empty()) {
                drop(suspension.take());
                suspension = dispatcher.placement.suspend_migration().await;
                self.cached.map = self.current_key_map().await?;
            }
            let result = tokio::select! {
                biased;
                result = self.ask_all(entry, args, out) => result,
                never = dispatcher.placement.lift_if_held_up(&mut suspension) => match never {},
            };
            match result {
                // Another node has changed the mode meanwhile.
                Err(Rejection::KeysMoved) if self.cached.map.is_single != dispatcher.routes.is_single_partition() => {}
                // A key that migrates between the answers of two partitions is missed, or counted twice.
                Ok(()) if needs_still_keys && self.current_key_map().await?.version != self.cached.map.version => {
                    has_migrated = true
                }
                Err(Rejection::HistoryLost) if lost_histories < key_listing::RETRIES_MAX => lost_histories += 1,
                Err(Rejection::HistoryLost) => {
                    drop((suspension, none_moves));
                    return Box::pin(self.transact(entry, args, Occasion::Listing, out)).await;
                }
                result => return result,
            }
            out.truncate(mark);
        }
    }

    /// Reads the key map, and fails if a cluster-wide command needs a partition that is known to be down. Otherwise it
    /// would wait for what the outage holds up: a change of mode, or locks in other partitions.
    fn refuse_in_outage(&mut self, entry: &CommandEntry) -> Result<(), Rejection> {
        self.read_key_map();
        let asks_all = self.cached.map.is_single || matches!(entry.spec.handler, Handler::ReadAll(..));
        let is_cluster_wide = port_of(entry, self.session.port) == PortKind::Client;
        if is_cluster_wide && asks_all && self.scope(entry).into_iter().any(|id| self.dispatcher.routes.is_down(id)) {
            return Err(self.dispatcher.router.rejection(Failure::Down, 0));
        }
        Ok(())
    }

    /// Runs a command on a search index, which covers the whole cluster on either port.
    pub async fn search(
        &mut self,
        entry: &CommandEntry,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let result = self.dispatcher.searches.run(&self.session, entry.spec, args, out).await;
        if entry.has(Flags::WRITE) {
            (0..self.dispatcher.routes.key_map().partition_count()).for_each(|id| self.written.mark(PartitionId(id)));
        }
        self.read_clocks();
        result
    }

    async fn current_key_map(&mut self) -> Result<Arc<KeyMap>, Rejection> {
        if self.cached.map.is_single {
            return Ok(self.dispatcher.routes.key_map());
        }
        self.fetch_key_map().await
    }

    async fn fetch_key_map(&mut self) -> Result<Arc<KeyMap>, Rejection> {
        let map = self.dispatcher.router.current_key_map().await;
        self.read_clocks();
        map.map_err(|failure| self.dispatcher.router.rejection(failure, 0))
    }

    /// Drops the search indexes after a FLUSHDB or FLUSHALL whose reply, from `mark` on, is OK. A failure replaces it.
    pub async fn drop_flushed_indexes(&mut self, entry: &CommandEntry, mark: usize, out: &mut ReplyBuffer) {
        if !out.as_slice()[mark..].starts_with(b"+") || self.dispatcher.node.search_catalog().is_empty() {
            return;
        }
        self.recorder.stop();
        let database = (!is_flushall(entry.spec)).then_some(self.session.database);
        if let Err(error) = drop_flushed(&*self.dispatcher.node, database).await {
            out.truncate(mark);
            error.write(out);
        }
        self.read_clocks();
    }

    /// Holds the reply to a FLUSHALL back until a crash would not bring the keys back.
    pub async fn persist_flush(&mut self) {
        self.recorder.stop();
        let leads = |id: &PartitionId| self.dispatcher.partition(*id).leads();
        let is_local = self.cluster.is_some() && self.own_partitions(FORMER_MASTER_NS).iter().all(leads);
        self.dispatcher.node.persist_flush(!is_local).await;
        self.read_clocks();
    }

    async fn ask_all(
        &mut self,
        entry: &'static CommandEntry,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        match entry.spec.handler {
            Handler::ReadAll(run, Fanout::Any) => self.any(entry, run, args, out).await,
            Handler::ReadAll(run, fanout) | Handler::WriteAll(run, fanout) => {
                let fragments: Vec<Fragment> =
                    self.scope(entry).into_iter().map(|id| self.fragment(id, args)).collect();
                if entry.is_write() {
                    fragments.iter().for_each(|fragment| self.written.mark(fragment.partition));
                }
                if key_listing::needs_histories(self, entry, &fragments) {
                    return Box::pin(key_listing::answer(self, entry, run, &fragments, out)).await;
                }
                let results = self.run_fragments(entry, run, &fragments).await;
                if !entry.spec.once_everywhere && results.iter().any(|result| matches!(result, Err(Failure::KeysMoved)))
                {
                    return Err(Rejection::KeysMoved);
                }
                self.dispatcher.router.merge(fanout, entry.is_write(), fragments, results, out).await
            }
            Handler::Scan(_, Scan::Cluster) => self.scan_cluster(entry, args, out).await,
            Handler::Scan(_, Scan::Blessed) => self.scan(entry, None, BlessedScan::of(args).args(), out).await,
            Handler::Scan(_, Scan::Keys) => self.scan(entry, None, args, out).await,
            _ => Err(Rejection::BadKeys),
        }
    }

    /// The partitions in the connection's scope, in order. In single-partition mode, only the first one has any.
    fn scope(&self, entry: &CommandEntry) -> Vec<PartitionId> {
        if port_of(entry, self.session.port) == PortKind::Client {
            let count = if self.cached.map.is_single { 1 } else { self.cached.map.partition_count() };
            return (0..count).map(PartitionId).collect();
        }
        self.own_partitions(match () {
            // A client that goes node by node would otherwise miss the slots that move meanwhile.
            () if entry.is_scan() => HISTORY_NS,
            // As long as a former master serves its slots, its clients have no reason to look for the new one.
            () if entry.is_write() => FORMER_MASTER_NS,
            () => 0,
        })
    }

    /// The partitions that a cluster client sees at its port, or has seen there less than `age_ns` ago.
    fn own_partitions(&self, age_ns: u64) -> Vec<PartitionId> {
        let Some(ClusterView { topology, here, .. }) = self.cluster.as_deref() else { return Vec::new() };
        let count = if self.cached.map.is_single { 1 } else { self.cached.map.partition_count() };
        let was_own = |id| age_ns > 0 && topology.was_master(*here, id, age_ns, self.cached.now.boot_ns);
        (0..count).map(PartitionId).filter(|id| topology.answers_for(*here, *id) || was_own(*id)).collect()
    }

    fn fragment(&self, partition: PartitionId, args: Args<'_>) -> Fragment {
        let slot = self.cached.map.first_slot(partition);
        Fragment { partition, slot, keys: Vec::new(), command: Commands::one(args.iter()) }
    }

    /// RANDOMKEY: asks one partition after another until one has a key. The order is random, with larger partitions
    /// more likely to come early.
    async fn any(
        &mut self,
        entry: &'static CommandEntry,
        run: DataFn,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        for id in self.weighted_order(entry) {
            let fragments = [self.fragment(id, args)];
            let result = self.run_fragments(entry, run, &fragments).await.pop().unwrap_or(Ok(Bytes::new()));
            let reply = result.map_err(|failure| self.dispatcher.router.rejection(failure, fragments[0].slot))?;
            if !is_null(&reply) {
                out.raw(&reply);
                return Ok(());
            }
        }
        out.null();
        Ok(())
    }

    /// The scope in a random order. The chance of a partition to come first is proportional to its size; partitions of
    /// other nodes count as average. The method is to sort by u^(1/weight) (Efraimidis and Spirakis, 2006).
    fn weighted_order(&mut self, entry: &CommandEntry) -> Vec<PartitionId> {
        let scope = self.scope(entry);
        let database = self.session.database;
        let sizes: Vec<Option<usize>> = scope
            .iter()
            .map(|id| {
                let guard = self.dispatcher.partition(*id).enter()?;
                (guard.role != Role::Absent).then(|| guard.keyspace.len_of(database))
            })
            .collect();
        let known = sizes.iter().flatten().count().max(1);
        let average = (sizes.iter().flatten().sum::<usize>() as f64 / known as f64).max(1.0);
        let mut order: Vec<(f64, PartitionId)> = scope
            .into_iter()
            .zip(sizes)
            .map(|(id, size)| {
                let weight = size.map_or(average, |size| size as f64);
                let uniform = (self.rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
                (-uniform.max(f64::MIN_POSITIVE).ln() / weight, id)
            })
            .collect();
        order.sort_by(|(a, _), (b, _)| a.total_cmp(b));
        order.into_iter().map(|(_, id)| id).collect()
    }

    /// The cursor for a scan that has reached `end`, behind the known partitions: 0, unless keys have migrated past it.
    async fn last_cursor(&mut self, port: PortKind, cursor: ScanCursor, end: PartitionId) -> Result<u64, Rejection> {
        /// Keeps a client from spinning while it waits for the end of a migration.
        const PAUSE: std::time::Duration = std::time::Duration::from_millis(50);
        let has_plan = self.dispatcher.routes.metadata().is_some_and(|metadata| metadata.state().plan.is_some());
        let map = match port {
            // The scan of a node does not depend on partitions elsewhere.
            PortKind::Cluster | PortKind::Replica => self.dispatcher.routes.key_map(),
            // This node may have learned of a merge before the migration that preceded it.
            _ if has_plan => self.fetch_key_map().await?,
            _ => self.current_key_map().await?,
        };
        let initial = map.layout.slots.initial;
        if end.0 < map.partition_count() && !self.cached.map.is_single {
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
    async fn scan_cluster(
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
    async fn scan(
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
        let mut scope = self.scope(caller);
        if cursor.position != 0 {
            // The scan started before this node restarted.
            scope.push(self.cached.map.holder(id));
        }
        let count = scan_count(args);
        let (mut found, mut keys, mut position) = (0, Vec::new(), from);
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
                keys.extend_from_slice(step.keys);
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
        write_page(next, found, &keys, out);
        Ok(())
    }
}

/// The reply of SCAN, with so many encoded keys.
fn write_page(cursor: u64, count: usize, keys: &[u8], out: &mut ReplyBuffer) {
    out.array_header(2);
    out.bulk(cursor.to_string().as_bytes());
    out.array_header(count);
    out.raw(keys);
}

/// The port whose routing rules apply to a command.
pub fn port_of(entry: &CommandEntry, port: PortKind) -> PortKind {
    if entry.spec.once_everywhere || entry.spec.scans(Scan::Cluster) { PortKind::Client } else { port }
}
