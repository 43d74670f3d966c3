//! Node stats that require partition locks.
//!
//! A script holds a partition's lock, so the commands that it calls cannot collect these stats. They get a cached set
//! that is at most a second old.

use super::{ConnectionContext, DatabaseMemory, KeyspaceFigures, MemoryFigures, NodePort, SaveFigures};

/// A cached set of stats. Each field is the result of the [`NodePort`] method of the same name.
#[derive(Debug, Clone, Default)]
pub struct Figures {
    pub memory: MemoryFigures,
    pub database_memory: Vec<DatabaseMemory>,
    pub keyspace: KeyspaceFigures,
    pub blocking_keys: (usize, usize),
    pub overdue_items: usize,
    pub log_position: u64,
    pub saves: SaveFigures,
}

impl Figures {
    /// Collects the node's current stats.
    pub fn of(node: &dyn NodePort) -> Self {
        Self {
            memory: node.memory(),
            database_memory: node.database_memory(),
            keyspace: node.keyspace(),
            blocking_keys: node.blocking_keys(),
            overdue_items: node.overdue_items(),
            log_position: node.log_position(),
            saves: node.saves(),
        }
    }
}

impl ConnectionContext<'_> {
    /// Reads one stat from the node or, in a script, from the cached set.
    pub fn figure<T: Clone>(&self, now: fn(&(dyn NodePort + 'static)) -> T, noted: fn(&Figures) -> &T) -> T {
        self.session.in_script.as_ref().map_or_else(|| now(&**self.node), |figures| noted(figures).clone())
    }

    pub fn memory(&self) -> MemoryFigures {
        self.figure(NodePort::memory, |noted| &noted.memory)
    }

    pub fn keyspace(&self) -> KeyspaceFigures {
        self.figure(NodePort::keyspace, |noted| &noted.keyspace)
    }

    pub fn saves(&self) -> SaveFigures {
        self.figure(NodePort::saves, |noted| &noted.saves)
    }
}
