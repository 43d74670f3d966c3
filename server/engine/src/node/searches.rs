//! What the searches of a node share with its command handlers.

use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;
use larder_base::search_memory::SearchMemory;
use parking_lot::{Mutex, RwLock};
use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

#[derive(Debug, Default)]
pub struct SearchState {
    /// The databases in which indexes are not built, for lack of memory.
    pub paused: RwLock<Vec<DatabaseNo>>,
    pub memory: Arc<SearchMemory>,
    /// The TEXT fields that recent queries have named, by the id of the index and the position in its schema.
    pub uses: Mutex<BTreeMap<(u64, usize), FieldUse>>,
    /// The index of each open cursor.
    pub cursors: Mutex<Vec<u64>>,
    /// The steps that this node works on in slices, by their tickets. Their type belongs to a higher crate.
    pub tasks: Mutex<BTreeMap<u64, Weak<dyn Any + Send + Sync>>>,
    /// Replaces the cost of a slice, for a simulation with few documents.
    pub slice_cost: OnceLock<u64>,
}

#[derive(Debug, Clone, Copy, Default)]
pub struct FieldUse {
    /// The queries of this node's clients.
    pub queries: u64,
    /// When a query of any node last named it here.
    pub last: UnixMs,
}
