//! Tags, stale values and leases: the state behind the CACHE commands (decision 0046).
//!
//! | Module | Holds | Replicated |
//! |-|-|-|
//! | `annotation` | an item's tags, stale period and memcached flags, in its chunk | yes |
//! | `pending` | invalidations that are not yet written into the items | no, only their effect |
//! | `leases` | leases, and what voids their tokens | yes |
//! | `feeds` | how far each change feed has got | yes |
//!
//! `items` applies them to a region's items, and `keyspace` is the public interface.

mod annotation;
mod feeds;
mod items;
mod keyspace;
mod leases;
mod pending;
mod target;
#[cfg(test)]
mod tests;

pub(crate) use annotation::Metadata;
pub use annotation::{Annotation, AnnotationBuf, ClientData, STALE_MS_MAX, TAGS_MAX, Tag};
pub(crate) use feeds::Feeds;
pub use feeds::{FEEDS_MAX, Feed};
pub use keyspace::{Freshness, Sweep};
pub(crate) use leases::Leases;
pub use leases::{LeasesFull, OPEN_MS_MAX, Token};
pub(crate) use pending::PendingInvalidations;
pub use target::{Invalidation, Target};
