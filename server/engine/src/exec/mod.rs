//! Execution of one command on a keyspace.

pub mod budget;
pub mod change_count;
pub mod containment;
pub mod context;
pub mod cost;
pub mod effects;
pub mod encoded_batch;
pub mod event_stream;
pub mod events;
pub mod evict;
pub mod extended;
pub mod invocation;
pub mod key_costs;
pub mod key_samples;
pub mod keyspace_ref;
pub mod number;
pub mod rng;
pub mod run;
pub mod settle;
