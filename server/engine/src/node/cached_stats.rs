//! Node stats that require partition locks.
//!
//! A script holds a partition's lock, so the commands that it calls cannot collect these stats. They get a cached set
//! that is at most a second old.

use super::{
    ConnectionContext, DatabaseMemory, KeyspaceStats, MemoryStats, NodePort, NodeStats, Persistence, PersistenceStats,
};

/// A cached set of stats. Each field is the result of the node's method of the same name.
#[derive(Debug, Clone, Default)]
pub struct CachedStats {
    pub memory: MemoryStats,
    pub database_memory: Vec<DatabaseMemory>,
    pub keyspace: KeyspaceStats,
    pub blocking_keys: (usize, usize),
    pub transaction_locks: usize,
    pub overdue_items: usize,
    pub log_position: u64,
    pub persistence: PersistenceStats,
}

impl CachedStats {
    /// Collects the node's current stats.
    pub fn of(node: &dyn NodePort) -> Self {
        Self {
            memory: node.memory(),
            database_memory: node.database_memory(),
            keyspace: node.keyspace(),
            blocking_keys: node.blocking_keys(),
            transaction_locks: node.transaction_locks(),
            overdue_items: node.overdue_items(),
            log_position: node.log_position(),
            persistence: node.persistence_stats(),
        }
    }
}

impl ConnectionContext<'_> {
    /// Reads one stat from the node or, in a script, from the cached set.
    pub fn stat<T: Clone>(&self, now: fn(&(dyn NodePort + 'static)) -> T, cached: fn(&CachedStats) -> &T) -> T {
        self.session.in_script.as_ref().map_or_else(|| now(&**self.node), |stats| cached(stats).clone())
    }

    pub fn memory(&self) -> MemoryStats {
        self.stat(NodeStats::memory, |cached| &cached.memory)
    }

    pub fn keyspace(&self) -> KeyspaceStats {
        self.stat(NodeStats::keyspace, |cached| &cached.keyspace)
    }

    pub fn persistence_stats(&self) -> PersistenceStats {
        self.stat(Persistence::persistence_stats, |cached| &cached.persistence)
    }
}
