//! The commands of `larder` that work on a running cluster, over its client port.
//!
//! A node uses `backup` and `import`, too: for SYNC and for REPLICAOF.

pub mod backup;
pub mod cli;
pub mod import;
pub mod indexes;
pub mod mirror;
pub mod operator;
pub mod replies;

use larder_base::text::printable_lines;
use std::io::Write;
use std::process::ExitCode;

/// Exit codes other than 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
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
    /// SIGTERM has stopped a mirror.
    Terminated = 143,
}

impl From<Failure> for ExitCode {
    fn from(failure: Failure) -> Self {
        Self::from(failure as u8)
    }
}

/// The result of a subcommand: on failure, the exit code and the message.
pub type Outcome = Result<(), (Failure, String)>;

/// A failure, with `reason` as the message.
pub fn failed(reason: impl std::fmt::Display) -> (Failure, String) {
    (Failure::Failed, reason.to_string())
}

/// An invalid setting or argument.
pub fn misconfigured(reason: impl std::fmt::Display) -> (Failure, String) {
    (Failure::Misconfigured, reason.to_string())
}

/// Writes to standard output; a reader that has gone away is no error.
pub fn say(text: impl std::fmt::Display) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{}", printable_lines(&text.to_string())).and_then(|()| out.flush());
}
