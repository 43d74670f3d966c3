//! Commands on all partitions in the connection's scope. On the client port that is the whole cluster; on the cluster
//! port it is what is shown as this node's, as clients of Redis Cluster expect.

use super::distributed::Occasion;
use super::redirects::ClusterView;
use super::shown_slots::ShownSlots;
use super::{Runner, key_listing};
use bytes::Bytes;
use larder_base::ids::PartitionId;
use larder_base::shards::{FORMER_MASTER_NS, HISTORY_NS};
use larder_commands::generic::bless::BlessedScan;
use larder_commands::generic::dbsize::DBSIZE;
use larder_commands::generic::flush::is_flushall;
use larder_commands::search::drop_flushed;
use larder_dispatch::arguments::Commands;
use larder_dispatch::batch::Failure;
use larder_dispatch::fragments::Fragment;
use larder_dispatch::rejection::Rejection;
use larder_engine::client::PortKind;
use larder_engine::spec::DataFn;
use larder_engine::spec::Scan;
use larder_engine::spec::blocking::is_null;
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::{Family, Fanout, Handler};
use larder_keyspace::key_map::KeyMap;
use larder_protocol::{Args, Flags, ReplyBuffer};
use larder_replication::partition::Role;
use std::sync::Arc;

/// How often RANDOMKEY draws from a partition that also has the keys of other masters.
const DRAWS_MAX: usize = 32;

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
        let needs_still_keys = self.needs_still_keys(entry);
        let (mut has_migrated, mut lost_histories) = (false, 0);
        loop {
            self.refuse_in_outage(entry)?;
            if needs_still_keys && (has_migrated || entry.is_write() || !self.cached.map.migrations.is_empty()) {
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
                Err(Rejection::KeysMoved) if self.cached.map.is_single != dispatcher.routes.is_single_partition() => {
                    drop((suspension, none_moves));
                    out.truncate(mark);
                    return Box::pin(self.everywhere(entry, args, out)).await;
                }
                // A key that migrates between the answers of two partitions is missed, or counted twice.
                Ok(()) if needs_still_keys => match self.current_key_map().await {
                    Ok(map) if map.version == self.cached.map.version => return Ok(()),
                    Ok(_) => has_migrated = true,
                    Err(rejection) => {
                        out.truncate(mark);
                        return Err(if entry.is_write() { Rejection::Uncertain } else { rejection });
                    }
                },
                Err(Rejection::HistoryLost) if lost_histories < key_listing::RETRIES_MAX => lost_histories += 1,
                Err(Rejection::HistoryLost) => {
                    drop((suspension, none_moves));
                    let shown = self.shown(entry);
                    let occasion = if shown.is_some() { Occasion::Fragments } else { Occasion::Listing };
                    Box::pin(self.transact(entry, args, occasion, out)).await?;
                    shown.inspect(|shown| shown.filter_list(mark, out));
                    return Ok(());
                }
                result => return result,
            }
            out.truncate(mark);
        }
    }

    /// Whether no key may migrate during a command. A port of a settled cluster depends on no other partitions.
    fn needs_still_keys(&self, entry: &CommandEntry) -> bool {
        match entry.spec.handler {
            // A consolidation changes the map, but no key leaves the first partition.
            _ if self.cached.map.is_single && self.dispatcher.routes.is_switched() => false,
            Handler::ReadAll(..) if port_of(entry, self.session.port) == PortKind::Client => true,
            _ => !entry.is_scan() && self.follows_shown_slots(entry) && self.dispatcher.router.may_be_migrating(),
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

    pub(super) async fn current_key_map(&mut self) -> Result<Arc<KeyMap>, Rejection> {
        if self.cached.map.is_single {
            return Ok(self.dispatcher.routes.key_map());
        }
        self.fetch_key_map().await
    }

    pub(super) async fn fetch_key_map(&mut self) -> Result<Arc<KeyMap>, Rejection> {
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
        let shown = ShownSlots::of(self, FORMER_MASTER_NS).map(|shown| shown.partitions);
        let flushed = shown.unwrap_or_else(|| self.own_partitions(FORMER_MASTER_NS));
        let is_local = self.cluster.is_some() && flushed.iter().all(leads);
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
                let (mark, mut scope) = (out.len(), self.scope(entry));
                let shown = self.shown(entry).filter(|shown| !shown.shared.is_empty());
                if let Some(shown) = shown.as_ref().filter(|_| entry.is_write()) {
                    if !Box::pin(shown.flush_shared(self, entry, args, out)).await? {
                        return Ok(());
                    }
                    scope.retain(|id| !shown.shared.contains(id));
                    return self
                        .ask_each(entry, run, fanout, &scope, args, out)
                        .await
                        .map_err(|_| Rejection::Uncertain);
                }
                self.ask_each(entry, run, fanout, &scope, args, out).await?;
                shown.inspect(|shown| shown.filter_list(mark, out));
                Ok(())
            }
            Handler::Scan(_, Scan::Cluster) => self.scan_cluster(entry, args, out).await,
            Handler::Scan(_, Scan::Blessed) => self.scan(entry, None, BlessedScan::of(args).args(), out).await,
            Handler::Scan(_, Scan::Keys) => self.scan(entry, None, args, out).await,
            _ => Err(Rejection::BadKeys),
        }
    }

    /// Runs a command in whole partitions, and combines their replies.
    async fn ask_each(
        &mut self,
        entry: &'static CommandEntry,
        run: DataFn,
        fanout: Fanout,
        partitions: &[PartitionId],
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let fragments: Vec<Fragment> = partitions.iter().map(|id| self.fragment(*id, args)).collect();
        if entry.is_write() {
            partitions.iter().for_each(|id| self.written.mark(*id));
        }
        if key_listing::needs_histories(self, entry, &fragments) {
            return Box::pin(key_listing::answer(self, entry, run, &fragments, out)).await;
        }
        let results = self.run_fragments(entry, run, &fragments).await;
        // A single partition has refused the command as a whole.
        let may_repeat = !entry.spec.once_everywhere || partitions.len() == 1;
        if may_repeat && results.iter().any(|result| matches!(result, Err(Failure::KeysMoved))) {
            return Err(Rejection::KeysMoved);
        }
        self.dispatcher.router.merge(fanout, entry.is_write(), fragments, results, out).await
    }

    /// Whether a command covers the slots that are shown at its port. DBSIZE counts whole partitions instead, which
    /// takes constant time.
    fn follows_shown_slots(&self, entry: &CommandEntry) -> bool {
        port_of(entry, self.session.port) != PortKind::Client
            && entry.spec.id != DBSIZE.id
            && self.cluster.as_ref().is_some_and(|view| view.topology.shards.ranges.is_some())
    }

    pub(super) fn shown(&self, entry: &CommandEntry) -> Option<ShownSlots> {
        let mut shown = self.follows_shown_slots(entry).then(|| ShownSlots::of(self, former_ns(entry)))??;
        // Unlike the other commands, a scan does not suspend the migration.
        if entry.is_scan() && self.dispatcher.router.may_be_migrating() {
            shown.widen(&self.cached.map);
        }
        Some(shown)
    }

    /// The partitions in the connection's scope, in order. In single-partition mode, only the first one has any.
    pub(super) fn scope(&self, entry: &CommandEntry) -> Vec<PartitionId> {
        if port_of(entry, self.session.port) == PortKind::Client {
            let count = if self.cached.map.is_single { 1 } else { self.cached.map.partition_count() };
            return (0..count).map(PartitionId).collect();
        }
        self.shown(entry).map_or_else(|| self.own_partitions(former_ns(entry)), |shown| shown.partitions)
    }

    /// The partitions that a cluster client sees at its port, or has seen there less than `age_ns` ago.
    fn own_partitions(&self, age_ns: u64) -> Vec<PartitionId> {
        let Some(ClusterView { topology, here, .. }) = self.cluster.as_deref() else { return Vec::new() };
        let count = if self.cached.map.is_single { 1 } else { self.cached.map.partition_count() };
        let was_own = |id| age_ns > 0 && topology.was_master(*here, id, age_ns, self.cached.now.boot_ns);
        (0..count).map(PartitionId).filter(|id| topology.answers_for(*here, *id) || was_own(*id)).collect()
    }

    pub(super) fn fragment(&self, partition: PartitionId, args: Args<'_>) -> Fragment {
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
        let (shown, mut has_met_others) = (self.shown(entry), false);
        for id in self.weighted_order(entry) {
            for _ in 0..DRAWS_MAX {
                let fragments = [self.fragment(id, args)];
                let result = self.run_fragments(entry, run, &fragments).await.pop().unwrap_or(Ok(Bytes::new()));
                let reply = result.map_err(|failure| self.dispatcher.router.rejection(failure, fragments[0].slot))?;
                if is_null(&reply) {
                    break;
                }
                if reply.starts_with(b"-") || shown.as_ref().is_none_or(|shown| shown.has_encoded(&reply)) {
                    out.raw(&reply);
                    return Ok(());
                }
                has_met_others = true;
            }
        }
        if has_met_others {
            return Box::pin(self.any_by_scan(entry, out)).await;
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
}

/// For how long a command at the cluster port still covers the slots that have left it.
fn former_ns(entry: &CommandEntry) -> u64 {
    match () {
        // A client that goes node by node would otherwise miss the slots that move meanwhile.
        () if entry.is_scan() => HISTORY_NS,
        // As long as a former master serves its slots, its clients have no reason to look for the new one.
        () if entry.is_write() => FORMER_MASTER_NS,
        () => 0,
    }
}

/// The port whose routing rules apply to a command.
pub fn port_of(entry: &CommandEntry, port: PortKind) -> PortKind {
    if entry.spec.once_everywhere || entry.spec.scans(Scan::Cluster) { PortKind::Client } else { port }
}
