//! The program: command line, wiring, start and stop. It implements the traits through which lower modules call upward.

mod activity;
mod addresses;
mod arguments;
mod certificates;
mod cgroup;
mod cli;
mod client_handoff;
mod client_notes;
mod cluster_clients;
mod console;
mod container;
mod credentials;
mod descriptors;
mod dev;
mod exposure;
mod first_load;
mod freed_memory;
mod held_ttls;
mod http_client;
mod huge_pages;
mod key_sizes;
mod keyspace_stats;
mod liveness;
mod metrics;
mod node;
mod node_client;
mod overview;
mod pages;
mod panics;
mod private_files;
mod reconfiguring;
mod replica_port;
mod replicaof;
mod resources;
mod rest;
mod sampler;
mod secret;
mod sentinel;
mod serve;
mod shutdown;
mod signals;
mod slot_sizes;
mod socket_only;
mod start_settings;
mod stop;
mod sync_sender;
mod system;
mod unix_socket;
mod unlock;
mod untouched;
mod viewers;
mod waiting;
mod wiring;

use larder_base::text::printable_lines;
use larder_config::normalized;
use larder_tools::{ExitError, operator};
use std::io::Write;
use std::process::ExitCode;

/// Runs the program with the arguments of the process.
pub fn run() -> ExitCode {
    arguments::hide();
    let command = cli::command();
    let line = normalized(arguments::line(), |name| command.find_subcommand(name).is_some());
    let line = operator::address::with_help(&command, line);
    let matches = operator::url::parse_or_exit(command, line);
    let result = match matches.subcommand() {
        Some(("serve", matches)) => serve::run(matches),
        Some(("dev", matches)) => dev::run(matches),
        Some(("completions", matches)) => pages::completions(matches),
        Some(("manual", matches)) => pages::manual(matches),
        Some(("unlock", matches)) => unlock::run(matches),
        Some((name, matches)) => operator::run(name, matches),
        None => Ok(()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(ExitError { failure, reason }) => {
            if !reason.is_empty() {
                let _ = writeln!(std::io::stderr(), "larder: {}", printable_lines(&reason));
            }
            failure.into()
        }
    }
}
