//! The program: command line, wiring, start and stop. It implements the traits through which lower modules call upward.

mod activity;
mod addresses;
mod backup;
mod certificates;
mod cgroup;
mod cli;
mod client_handoff;
mod console;
mod descriptors;
mod dev;
mod exposure;
mod http_client;
mod huge_pages;
mod key_sizes;
mod keyspace_stats;
mod liveness;
mod metrics;
mod node;
mod node_client;
mod operator;
mod overview;
mod pages;
mod panics;
mod replicaof;
mod replies;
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
mod takeover;
mod unix_socket;
mod unlock;
mod waiting;
mod wiring;

use larder_base::text::printable_lines;
use larder_config::normalized;
use std::io::Write;
use std::process::ExitCode;

/// Exit codes other than 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    /// It was refused, or failed.
    Failed = 1,
    /// The command line is wrong, or the configuration file; also clap's code for it.
    Misconfigured = 2,
    /// The node cannot be reached.
    Unreachable = 3,
    /// The cluster is unhealthy (`larder status`).
    Unhealthy = 4,
    /// A panic has ended the node.
    Panicked = 5,
}

impl From<Failure> for ExitCode {
    fn from(failure: Failure) -> Self {
        Self::from(failure as u8)
    }
}

/// Runs the program with the arguments of the process.
pub fn run() -> ExitCode {
    let command = cli::command();
    let line = normalized(std::env::args_os(), |name| command.find_subcommand(name).is_some());
    let line = operator::address::with_help(&command, line);
    let matches = command.get_matches_from(line);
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
        Err((failure, reason)) => {
            if !reason.is_empty() {
                let _ = writeln!(std::io::stderr(), "larder: {}", printable_lines(&reason));
            }
            failure.into()
        }
    }
}

/// The result of a subcommand: on failure, the exit code and the message.
type Outcome = Result<(), (Failure, String)>;

/// A failure, with `reason` as the message.
fn failed(reason: impl std::fmt::Display) -> (Failure, String) {
    (Failure::Failed, reason.to_string())
}

/// An invalid setting or argument.
fn misconfigured(reason: impl std::fmt::Display) -> (Failure, String) {
    (Failure::Misconfigured, reason.to_string())
}

/// Writes to standard output; a reader that has gone away is no error.
fn say(text: impl std::fmt::Display) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{}", printable_lines(&text.to_string())).and_then(|()| out.flush());
}
