//! Error prefixes: the first words of error replies, which clients match on. Error texts in the server spell them out
//! where they are written.

/// Any error without a more precise prefix.
pub const ERR: &str = "ERR";
/// The key holds another type than the command works on.
pub const WRONGTYPE: &str = "WRONGTYPE";
/// The slot is served by another node: `MOVED <slot> <host>:<port>`.
pub const MOVED: &str = "MOVED";
/// This one request has to go to another node: `ASK <slot> <host>:<port>`.
pub const ASK: &str = "ASK";
/// The keys of a command hash to several slots.
pub const CROSSSLOT: &str = "CROSSSLOT";
/// No leader can be reached for the slot.
pub const CLUSTERDOWN: &str = "CLUSTERDOWN";
/// The slot is being moved, and the keys of a command are on both nodes.
pub const TRYAGAIN: &str = "TRYAGAIN";
/// The memory limit is reached and nothing may be evicted.
pub const OOM: &str = "OOM";
/// Authentication is required.
pub const NOAUTH: &str = "NOAUTH";
/// The password or user is wrong.
pub const WRONGPASS: &str = "WRONGPASS";
/// The user may not run this command.
pub const NOPERM: &str = "NOPERM";
/// The protocol version asked for by HELLO is unknown.
pub const NOPROTO: &str = "NOPROTO";
/// The node is starting.
pub const LOADING: &str = "LOADING";
/// A script is running.
pub const BUSY: &str = "BUSY";
/// A write reached a read-only replica.
pub const READONLY: &str = "READONLY";
/// A transaction was discarded because of an earlier error.
pub const EXECABORT: &str = "EXECABORT";
/// A write was proposed, but its outcome is unknown. The server never sends it again, and clients do not retry on this
/// prefix.
pub const UNCERTAIN: &str = "UNCERTAIN";
/// The target key of COPY or RESTORE exists.
pub const BUSYKEY: &str = "BUSYKEY";
/// The connection is refused (protected mode).
pub const DENIED: &str = "DENIED";
