//! Tests of the client against mock servers, redis-server and Larder.
//! They are one program, to save compile time.

mod cluster;
mod common;
mod connection;
mod larder;
mod larder_redis;
mod near;
mod once;
mod redis_server;
mod state;
mod tls;
mod types;
