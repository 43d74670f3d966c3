//! An asynchronous client for Larder, Redis and Redis Cluster.
//!
//! An application creates one [`Larder`], and clones it for each of its tasks:
//!
//! ```no_run
//! # async fn example() -> Result<(), larder_client::Error> {
//! use larder_client::{Batch, Larder};
//!
//! let cache = Larder::connect(["redis://cache1", "redis://cache2", "redis://cache3"]).await?;
//! cache.run(("SET", "greeting", "hello", "EX", 60)).await?;
//! let greeting: Option<String> = cache.call(("GET", "greeting")).await?;
//!
//! // Several commands at once, or as a transaction.
//! let mut batch = Batch::new();
//! batch.add(("HSET", "user:1", [("name", "Ann"), ("city", "Oslo")])).add(("INCR", "users"));
//! let (_, users): (u64, u64) = cache.transaction(&batch).await?;
//! # Ok(())
//! # }
//! ```
//!
//! | Task | Type |
//! |-|-|
//! | commands, in a [`pipeline`](Larder::pipeline) or a [`transaction`](Larder::transaction) | [`Larder`] |
//! | [scripts](Larder::eval), [SCAN](Larder::scan), [pub/sub](Larder::subscribe) | [`Larder`] |
//! | [computing a value once](Larder::get_or_compute), with tags | [`Larder`] |
//! | client-side caching of values that are read far more often than they change | [`NearCache`] |
//! | WATCH, MONITOR, CLIENT TRACKING, and raw byte streams | [`Connection`]: one socket |
//! | the cluster port of Larder, or Redis Cluster | [`ClusterClient`]: routes each command by its slot |
//! | one server and one task | [`Client`] |
//!
//! [`Connection`], [`Client`] and [`ClusterClient`] are each owned by one task (`&mut self`), and start no tasks
//! themselves. All types run on any tokio runtime, including `current_thread` ones.
//!
//! # Errors
//!
//! The error variant says what happened to the command. Only after [`Error::Uncertain`] may an unanswered write have
//! taken effect, and such a write is never retried. Transient errors are retried until the
//! [deadline](Options::deadline). Permanent ones, such as a wrong password or an untrusted certificate, are reported at
//! once.

#![warn(missing_docs)]

mod access;
mod address;
mod any_name;
mod args;
mod backoff;
mod bytes_link;
mod client;
mod cluster;
mod commands;
mod connection;
mod decode;
mod error;
mod from_value;
mod kind;
mod larder;
mod near;
mod options;
mod session;
mod tls;
mod topology;
mod url;
mod value;

pub use address::Address;
pub use any_name::AnyName;
pub use args::{Command, ToArgs};
pub use bytes_link::BytesLink;
pub use client::Client;
pub use cluster::{ClusterClient, ClusterScan};
pub use commands::CommandTable;
pub use connection::Connection;
pub use error::Error;
pub use from_value::FromValue;
pub use larder::{Batch, Caching, Call, Event, Larder, Message, Messages, Scan, Script, Settings};
pub use larder_protocol::ProtocolVersion;
pub use near::{NearCache, NearFigures};
pub use options::Options;
pub use tls::{Tls, crypto_provider, trusted_certificates};
pub use topology::{SlotRange, Topology};
pub use url::Url;
pub use value::Value;
