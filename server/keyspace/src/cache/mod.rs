//! Tags, stale values and leases: the state behind the CACHE commands (decision 0046).
//!
//! | Module | Holds | Replicated |
//! |-|-|-|
//! | `annotation` | an item's tags, stale period and memcached flags, in its chunk | yes |
//! | `pending` | invalidations that are not yet written into the items | no, only their effect |
//! | `leases` | leases, and what voids their tokens | yes |
//! | `shared` | computed values for the readers who waited | no |
//! | `feeds` | how far each change feed has got, and its tables | yes |
//!
//! `lineage` makes the annotation of a new value, `items` applies all this to a region's items, and `keyspace` is the
//! public interface.

mod annotation;
mod feeds;
mod items;
mod keyspace;
mod leases;
mod lineage;
mod pending;
mod shared;
mod target;
#[cfg(test)]
mod tests;

pub(crate) use annotation::Metadata;
pub use annotation::{Annotation, AnnotationBuf, ClientData, STALE_MS_MAX, TAGS_MAX, Tag};
pub(crate) use feeds::{DatabaseFeeds, Feeds};
pub use feeds::{FEED_TABLES_MAX, FEEDS_MAX, Feed, Heartbeat, Progress, TableState};
pub(crate) use keyspace::step_back;
pub use keyspace::{Freshness, Sweep};
pub(crate) use leases::Leases;
pub use leases::{LeasesFull, OPEN_MS_MAX, Token};
pub use lineage::Lineage;
pub(crate) use pending::PendingInvalidations;
pub use shared::Ticket;
pub use target::{Invalidation, Target};
