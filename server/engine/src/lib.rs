//! What command handlers are built on: command descriptions, execution, clients, ACL, pub/sub, scripts and the cluster
//! bus.
//!
//! A module uses only those before it: `error`, `flow`, `glob`, `bus`, `scripts`, `spec` with `exec`, `internal`,
//! `acl`, `client`, `subscriptions`, `tracking` and `sentinel` hold state. `node` puts them together, and `services`
//! and `scripting` act on a whole node.
//!
//! The handlers themselves are in `larder-commands`, which registers them in [`spec::table`].

pub mod acl;
pub mod bus;
pub mod client;
pub mod cpu_time;
pub mod error;
pub mod exec;
pub mod flow;
pub mod flush_counter;
pub mod glob;
pub mod held_messages;
pub mod internal;
pub mod long_replies;
pub mod node;
pub mod requests;
pub mod scripting;
pub mod scripts;
pub mod sentinel;
pub mod services;
pub mod spec;
pub mod subscriptions;
pub mod tracking;

pub use error::CommandError;
pub use exec::context::{Context, OrCreate};
pub use exec::cost::Work;
pub use spec::key_access::KeyAccess;
pub use spec::{CommandSpec, Control, Deprecated, Family, Fanout, Handler};
