//! The `larder` program.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: larder_keyspace::Allocator = larder_keyspace::Allocator;

fn main() -> ExitCode {
    larder::app::run()
}
