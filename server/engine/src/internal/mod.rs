//! Internal commands, by which nodes change partitions without a client's request.
//!
//! Most of them remove items. The leader of the partition decides which; the decision is replicated in log entries like
//! any other command, so that every replica removes the same items. Internal commands have ids, but no client can call
//! them by name. SETTLE only reads, RECEIPT does nothing, and MESSAGE and its variants publish for a transaction.

pub mod evict;
pub mod expire;
pub mod merge;
pub mod request_id;
pub mod settle;

/// The first id of the family; commands for clients have lower ids.
pub const FIRST_ID: u16 = 0xFF00;
