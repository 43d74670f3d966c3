//! Measures what an operation costs and how long it takes, in comparison with redis-server.
//!
//! [`generator`] keeps a fixed number of connections busy for a fixed number of operations, from one thread that needs
//! little CPU. [`target`] starts servers, or connects to running ones, and knows their processes. [`plain`] compares
//! the cost of commands on one node or a cluster with that on Valkey and Redis, and [`plot`] draws the comparison.
//! [`hitratio`] compares hit ratios at equal memory. [`load`] measures how long clients wait during heavy work,
//! [`messages`] PUBLISH, and [`near`] what a near cache saves. [`operate`] measures cluster operations under load, and
//! [`reconnect`] a TLS reconnect storm. [`stampede`] runs a look-aside application on Postgres, and [`drill`] takes
//! a full cache through trouble at one server.
//!
//! Throughput on a shared machine depends on its other users. CPU time per operation, over a fixed number of
//! operations, is stable: it is the number to trust.

pub mod compression;
pub mod cpu;
pub mod distributed;
pub mod documents;
pub mod drill;
pub mod figures;
pub mod generator;
pub mod hitratio;
pub mod leaders;
pub mod load;
pub mod machine;
pub mod memcached;
pub mod memory;
pub mod messages;
pub mod near;
pub mod operate;
pub mod parsers;
pub mod plain;
pub mod plot;
pub mod protection;
pub mod reconnect;
pub mod scale_out;
pub mod security;
pub mod stampede;
pub mod stream;
pub mod target;
