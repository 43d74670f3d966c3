//! Execution of one command on a keyspace.

pub mod budget;
pub mod change_count;
pub mod containment;
pub mod context;
pub mod cost;
pub mod encoded_batch;
pub mod error;
pub mod event_stream;
pub mod events;
pub mod extended;
pub mod glob;
pub mod invocation;
pub mod key_costs;
pub mod key_samples;
pub mod number;
pub mod observers;
pub mod rng;
pub mod run;
