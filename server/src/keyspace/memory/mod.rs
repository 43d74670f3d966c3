//! Memory operations for which stable Rust has no safe functions: allocating, prefetching, and giving memory back to the system.
//!
//! This is the only `unsafe` code of the crate. What some machines lack has a safe replacement.

mod allocator;
mod area;
pub(in crate::keyspace) mod prefetch;

pub(in crate::keyspace) use allocator::release_unused;
pub use allocator::{Allocator, configure_allocator, give_back_freed};
pub(in crate::keyspace) use area::{Area, HUGE_BYTES};
