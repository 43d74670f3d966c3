//! What command handlers are built on: command descriptions, execution, clients, ACL, pub/sub, scripts and the cluster
//! bus.
//!
//! The handlers themselves are in `larder-commands`, which registers them in [`spec::table`].

pub mod acl;
pub mod bus;
pub mod client;
pub mod exec;
pub mod flush_counter;
pub mod internal;
pub mod node;
pub mod pubsub;
pub mod scripting;
pub mod sentinel;
pub mod spec;
pub mod tracking;

pub use exec::context::{Context, OrCreate};
pub use exec::cost::Work;
pub use exec::error::CommandError;
pub use spec::key_access::KeyAccess;
pub use spec::{CommandSpec, Control, Deprecated, Family, Fanout, Handler};
