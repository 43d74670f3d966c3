//! The figures for which a node has to look into its partitions.
//!
//! A script holds the lock of a partition, so commands that it calls cannot ask for them. They get those of the last second.

use super::port::{ConnectionContext, DatabaseMemory, KeyspaceFigures, MemoryFigures, NodePort, SaveFigures};

/// The figures at one moment. Each is what the method of that name in [`NodePort`] returns.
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
    /// Those of a node now.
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
    /// One of the figures: from the node, or in a script from what was noted.
    pub(super) fn figure<T: Clone>(&self, now: fn(&(dyn NodePort + 'static)) -> T, noted: fn(&Figures) -> &T) -> T {
        self.session.in_script.as_ref().map_or_else(|| now(&**self.node), |figures| noted(figures).clone())
    }

    pub(super) fn memory(&self) -> MemoryFigures {
        self.figure(NodePort::memory, |noted| &noted.memory)
    }

    pub(super) fn keyspace(&self) -> KeyspaceFigures {
        self.figure(NodePort::keyspace, |noted| &noted.keyspace)
    }

    pub(super) fn saves(&self) -> SaveFigures {
        self.figure(NodePort::saves, |noted| &noted.saves)
    }
}
