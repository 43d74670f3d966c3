//! Sockets: listeners, cores, connections.
//!
//! ```text
//!  listener (core 0) -- accept, admit --> a core (`core_balancer`) -- one task a connection:
//!
//!      read -> decode a batch -> ClientExecutor::execute -> one write -> again
//! ```
//!
//! Replies that the socket does not take wait in `connection_io`, and the task goes on reading: many clients send all
//! they have before they read. An idle connection holds no buffers; it takes them from its core's pool when bytes
//! arrive.

mod accept;
mod backlog;
mod buffers;
mod certificates;
mod cipher_suites;
mod client_certificates;
mod connection;
mod connection_io;
mod core_balancer;
mod cores;
mod entry_rules;
mod handshakes;
mod memcached;
mod operators;
mod peer_probe;
mod proxy_protocol;
mod reply_batching;
mod resumption;
mod server;
mod socket;
mod sweep;
mod time_slices;
mod tls;
mod tls_detection;
mod waiting_batch;

pub use accept::{BACKLOG, Listener, bind, listen};
pub use certificates::Certificates;
pub use cipher_suites::allowed_cryptography;
pub use connection_io::exceeds_output_limit;
pub use cores::Cores;
pub use entry_rules::{is_full, is_protected, is_tls_only, requires_tls};
pub use server::Server;
pub use sweep::shed_subscribers;
