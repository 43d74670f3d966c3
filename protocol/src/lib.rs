//! The RESP code that Larder's client and server share: the request decoder, the reply encoder, the error prefixes, the
//! slot hash, and the types that describe a command. No I/O, no async, no server state.

#![warn(missing_docs)]

pub mod double;
pub mod error;
pub mod reply;
pub mod request;
pub mod scan;
pub mod slot;
pub mod spec;

pub use reply::{ProtocolVersion, ReplyBuffer};
pub use request::{Args, CommandBatch, Limits, ProtocolError, RequestDecoder};
pub use slot::{SLOTS, Slot, hash_tag, slot_of};
pub use spec::{Arity, Flags, KeySpec, migrate_keys, stream_keys};
