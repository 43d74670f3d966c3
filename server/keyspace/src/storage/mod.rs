//! How items lie in memory: the hash table, the chunks and their allocators, and the orders of their pages.

pub(crate) mod arena;
pub(crate) mod bucket;
#[cfg(any(test, feature = "testing"))]
mod check;
pub(crate) mod chunk;
pub(crate) mod deadlines;
pub(crate) mod frames;
pub(crate) mod heap;
pub(crate) mod item_deadlines;
pub(crate) mod items;
pub(crate) mod order;
pub(crate) mod overflow;
pub(crate) mod prefetching;
mod size_class;
pub(crate) mod sizes;
pub(crate) mod spare_areas;
pub(crate) mod stored_item;
pub(crate) mod table;
