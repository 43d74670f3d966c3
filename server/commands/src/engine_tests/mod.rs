//! Tests of `larder-engine` that need real commands. They are here because that crate cannot depend on this one.

mod acl;
mod blocking;
mod budget;
mod bus_receiver;
mod change_count;
mod context;
mod cost;
mod encoded_batch;
mod events;
mod evict;
mod expire;
mod help;
mod key_costs;
mod key_events;
mod key_samples;
mod logged_commands;
mod lookup;
mod reading;
mod request_id;
mod rng;
mod run;
mod secrets;
mod settle;
mod tracking;
mod undo;
