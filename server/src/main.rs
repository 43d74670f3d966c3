//! The `larder` program.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: larder::keyspace::Allocator = larder::keyspace::Allocator;

fn main() -> ExitCode {
    larder::app::run()
}
