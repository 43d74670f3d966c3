//! Memory operations for which stable Rust has no safe functions: allocating, prefetching, and returning memory to the
//! OS.
//!
//! This is the only `unsafe` code of the crate. Operations that some platforms lack have safe fallbacks.

mod allocator;
mod area;
pub(crate) mod prefetch;
mod program;
mod thread_cache;

pub(crate) use allocator::release_unused;
pub use allocator::{Allocator, configure_allocator, limit_freed_memory, release_freed_memory};
pub(crate) use area::{Area, HUGE_BYTES};
pub use prefetch::{PrefetchQueue, prefetch_whole};
pub use program::release_program_pages;
pub use thread_cache::ThreadCache;
