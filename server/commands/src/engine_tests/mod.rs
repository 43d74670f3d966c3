//! Tests of `larder-engine` that need real commands. They are here because that crate cannot depend on this one.

mod acl;
mod block;
mod blocking;
mod budget;
mod change_count;
mod context;
mod dice;
mod effort;
mod events;
mod evict;
mod hearing;
mod help;
mod key_costs;
mod key_events;
mod key_samples;
mod logged_commands;
mod lookup;
mod reading;
mod reap;
mod run;
mod secrets;
mod settle;
mod tracking;
