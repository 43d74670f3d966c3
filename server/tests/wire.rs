//! Tests a node's two client ports byte by byte: what is sent, and what comes back.
//!
//! If redis-server is installed, it gets the same bytes and must reply with the same.

#[path = "wire/access.rs"]
mod access;
#[path = "wire/backlog.rs"]
mod backlog;
#[path = "wire/blocking.rs"]
mod blocking;
#[path = "wire/command.rs"]
mod command;
#[path = "wire/connection.rs"]
mod connection;
#[path = "wire/counters.rs"]
mod counters;
#[path = "wire/databases.rs"]
mod databases;
#[path = "wire/distributed.rs"]
mod distributed;
#[path = "wire/distributed_costs.rs"]
mod distributed_costs;
#[path = "wire/events.rs"]
mod events;
#[path = "wire/forward.rs"]
mod forward;
#[path = "wire/harness.rs"]
mod harness;
#[path = "wire/hostile.rs"]
mod hostile;
#[path = "../../cluster-tests/harness/src/process/left_out.rs"]
mod left_out;
#[path = "wire/locks.rs"]
mod locks;
#[path = "wire/long.rs"]
mod long;
#[path = "wire/lost_replies.rs"]
mod lost_replies;
#[path = "wire/messages.rs"]
mod messages;
#[path = "wire/migrate.rs"]
mod migrate;
#[path = "wire/partitions.rs"]
mod partitions;
#[path = "wire/pipeline.rs"]
mod pipeline;
#[expect(dead_code, reason = "redis-server needs one port")]
#[path = "../../cluster-tests/harness/src/process/ports.rs"]
mod ports;
#[path = "wire/redis.rs"]
mod redis;
#[path = "golden/redis_version.rs"]
mod redis_version;
#[path = "wire/rollback.rs"]
mod rollback;
#[path = "wire/search.rs"]
mod search;
#[path = "wire/secrecy.rs"]
mod secrecy;
#[path = "wire/session.rs"]
mod session;
#[path = "wire/streams.rs"]
mod streams;
#[path = "wire/tls.rs"]
mod tls;
#[path = "wire/together.rs"]
mod together;
#[path = "wire/tracking.rs"]
mod tracking;
#[path = "wire/transactions.rs"]
mod transactions;
#[path = "wire/whole_database.rs"]
mod whole_database;
