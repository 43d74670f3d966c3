//! Stats of the replicas and the memory of a running node.

use super::Node;
use crate::app::{keyspace_stats, sampler, slot_sizes, system};
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_base::clock;
use larder_base::ids::DatabaseNo;
use larder_config::DatabaseLimit;
use larder_engine::client::{Client, PortKind};
use larder_engine::node::indexes::IndexUsage;
use larder_engine::node::{DatabaseMemory, KeyspaceStats, MemoryStats, NodeStats, SlotKeys, SlotSize};
use larder_replication::partition::Role;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Items that a scan of a partition visits under one hold of the lock.
const SLICE_ITEMS: usize = 512;

impl NodeStats for Node {
    fn keyspace(&self) -> KeyspaceStats {
        let now = clock::unix_ms();
        let mut sum = KeyspaceStats::default();
        for partition in self.partitions() {
            sum.bytes += partition.memory_bytes() as u64;
            let databases =
                partition.read_or_summary(|state| state.database_stats(now), |summary| summary.databases.clone());
            for (database, stats) in databases {
                sum.databases.entry(database).or_default().add(&stats);
            }
        }
        sum
    }

    fn blessed_keys(&self, port: PortKind) -> u64 {
        super::protection::blessed_keys(self, port)
    }

    fn keyspace_of(&self, port: PortKind) -> BoxFuture<'static, KeyspaceStats> {
        keyspace_stats::stats(self.cluster.routes(), port, self.settings.live().databases())
    }

    fn blocking_keys(&self) -> (usize, usize) {
        let each = self.partitions().iter().map(|partition| partition.blocking_keys());
        each.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
    }

    fn transaction_locks(&self) -> usize {
        let led = self.partitions().iter().filter(|partition| partition.leads());
        led.map(|partition| {
            partition.read_or_summary(
                |state| state.keyspace.transactions().lock_ids().count(),
                |summary| summary.transaction_locks,
            )
        })
        .sum()
    }

    fn log_position(&self) -> u64 {
        self.cluster.log_position()
    }

    fn overdue_items(&self) -> usize {
        let now = clock::unix_ms();
        let states = self.partitions().iter().filter_map(|partition| partition.enter());
        states.map(|mut state| state.keyspace.expired_keys(now, SLICE_ITEMS).len()).sum()
    }

    fn held_ttls(&self, at_leaders: bool) -> u64 {
        let counts = |role| !at_leaders || matches!(role, Role::Solo | Role::Leader);
        let partitions = self.partitions().iter().filter(|it| !it.is_absent() && counts(it.role()));
        partitions.map(|it| it.read_or_summary(|state| state.keyspace.held_expiries() as u64, |_| 1)).sum()
    }

    fn memory(&self) -> MemoryStats {
        let dataset: u64 = self.partitions().iter().map(|partition| partition.memory_bytes() as u64).sum();
        let logs: u64 = self.cluster.replicas().groups().iter().map(|group| group.log_bytes() as u64).sum();
        let client_bytes = |client: &Arc<Client>| client.memory.small_bytes() + size_of::<Client>() as u64;
        let waiting: u64 = self.partitions().iter().map(|partition| partition.waiting().1 as u64).sum();
        let optional = sampler::count_client_memory(self) as u64;
        let registered = self.clients.subscriptions.registrations.bytes();
        let kept = (self.clients.scripts.bytes() + self.clients.tracking.bytes() + registered) as u64;
        let overhead: u64 = kept + waiting + self.clients.list().iter().map(client_bytes).sum::<u64>();
        self.cluster.budget().set_overhead_bytes(overhead as usize);
        let clients = overhead + optional + self.clients.large_bytes() as u64;
        let compression = self.cluster.budget().compressor.stats();
        let used = dataset + logs + clients + compression.dictionary_bytes;
        let peak = self.peak_bytes.fetch_max(used, Ordering::Relaxed).max(used);
        MemoryStats {
            used,
            peak,
            dataset,
            startup: self.startup_bytes,
            compression,
            logs,
            clients,
            resident: system::resident_bytes(),
            machine: Some(self.settings.live().machine_bytes()).filter(|bytes| *bytes > 0),
        }
    }

    fn index_usage(&self) -> IndexUsage {
        self.measured_indexes.by_index().values().fold(IndexUsage::default(), IndexUsage::plus)
    }

    fn database_memory(&self) -> Vec<DatabaseMemory> {
        let used = self.maintenance.used_of_quotas();
        let limits = self.database_limits().into_iter();
        let memory = limits.map(|DatabaseLimit { database, bytes, policy }| DatabaseMemory {
            database: database.0,
            used: used.iter().find(|(quota, _)| quota.database == database).map_or(0, |(_, used)| *used as u64),
            max: bytes,
            policy: policy.to_owned(),
        });
        memory.collect()
    }

    fn slot_keys(&self, database: DatabaseNo, slot: u16, limit: Option<usize>) -> BoxFuture<'static, SlotKeys> {
        let partition = Arc::clone(self.cluster.routes().partition_of_slot(slot));
        let dispatcher = self.dispatcher().filter(|_| partition.role() != Role::Absent);
        Box::pin(async move {
            let mut found = slot_sizes::keys(partition, database, slot, limit).await;
            let Some(dispatcher) = dispatcher else { return found };
            let is_complete = dispatcher.placement.visit_displaced_keys(database, slot, |key| {
                found.count += 1;
                found.keys.extend(limit.is_some_and(|limit| found.keys.len() < limit).then(|| key.to_vec()));
            });
            found.is_uncommitted |= is_complete.await.is_none();
            found
        })
    }

    fn slot_sizes(&self, database: DatabaseNo, slots: Vec<u16>) -> BoxFuture<'static, Vec<(u16, SlotSize)>> {
        slot_sizes::count(Arc::clone(self.cluster.routes()), database, slots).boxed()
    }
}
