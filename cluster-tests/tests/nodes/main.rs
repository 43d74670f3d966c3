//! Nodes as real processes. One program for all of these tests, so that two clusters can be at work at a time: mostly they wait.

mod access;
mod answers;
mod blocking;
mod changes;
mod comebacks;
mod counting;
mod crashes;
mod dashboard;
mod databases;
mod farewells;
mod guide;
mod importing;
mod keys;
mod long_commands;
mod messages;
mod migrate;
mod pipelines;
mod process;
mod quorum;
mod repairs;
mod restarts;
mod saving;
mod scripts;
mod tls;
mod together;
mod waiting;
