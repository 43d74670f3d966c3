//! Larder as its users run it: processes on loopback that are stopped, killed and restarted in every way.
//!
//! [`Node`] is one process with its data directory and log file; [`Cluster`] starts several that find each other;
//! [`Load`] runs clients and records their operations for the checker in [`linearizability`](crate::linearizability).
//! [`Network`] gives each node a namespace whose links can be cut, slowed and delayed, [`SmallDisk`] a disk that can be
//! full, [`WallClock`] a wall clock that can be wrong; [`Windows`] measures how long writes fail. The client here is
//! tiny and blocking on purpose: it shares no code with the product that it tests.
//!
//! No process outlives a test: each is killed when its [`Node`] is dropped, or by a watchdog if the test itself is
//! killed. A test that fails prints the nodes' logs.

mod authority;
mod balance;
mod binary;
mod cluster;
mod disk;
mod failover;
mod late;
mod left_out;
mod load;
mod netns;
mod node;
mod observe;
mod permit;
mod ports;
mod postgres;
mod redis;
mod resp;
mod security;
mod topology;
mod twemproxy;
mod wait;
mod wall_clock;
mod watchdog;
mod windows;

pub use authority::Authority;
pub use binary::larder_binary;
pub use cluster::{Cluster, NO_COMPRESSION, NO_MERGES_BY_LOAD, SHARDED};
pub use disk::SmallDisk;
pub use failover::every_slot_writable;
pub use late::late;
pub use left_out::leave_out;
pub use load::{Load, Problem, Report};
pub use netns::{Network, NoNetwork, freeze_interfaces};
pub use node::{Node, NodeOptions, NodeSite, run_larder};
pub use observe::View;
pub use permit::Permit;
pub use ports::{Ports, free_ports};
pub use postgres::{Follow, Postgres};
pub use redis::RedisServer;
pub use resp::{Client, Value, encode, read_value};
pub use security::{Security, security};
pub use topology::{SlotRange, leader_ranges, slot_ranges};
pub use twemproxy::Twemproxy;
pub use wait::wait_until;
pub use wall_clock::WallClock;
pub use windows::Windows;
