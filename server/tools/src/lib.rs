//! The commands of `larder` that work on a running cluster, over its client port.
//!
//! A node uses `backup` and `import`, too: for SYNC and for REPLICAOF.

pub mod backup;
pub mod cli;
pub mod endpoint;
pub mod import;
pub mod indexes;
pub mod mirror;
pub mod operator;
mod parts;
pub mod replies;

use larder_base::text::printable_lines;
use std::fmt::Display;
use std::io::Write;
use std::process::ExitCode;

/// Exit codes other than 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// The command was refused, or failed.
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

impl Failure {
    pub fn because(self, reason: impl Display) -> ExitError {
        ExitError { failure: self, reason: reason.to_string() }
    }
}

/// Why a subcommand has failed. An empty reason is not printed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct ExitError {
    pub failure: Failure,
    pub reason: String,
}

impl ExitError {
    /// The same failure, with a text before its reason.
    pub fn context(self, text: impl Display) -> Self {
        self.failure.because(format_args!("{text}: {self}"))
    }

    /// The same failure, with a further reason.
    pub fn and(self, more: impl Display) -> Self {
        self.failure.because(format_args!("{self}; {more}"))
    }
}

/// The result of a subcommand.
pub type Outcome = Result<(), ExitError>;

/// A failure, with `reason` as the message.
pub fn failed(reason: impl Display) -> ExitError {
    Failure::Failed.because(reason)
}

/// An invalid setting or argument.
pub fn misconfigured(reason: impl Display) -> ExitError {
    Failure::Misconfigured.because(reason)
}

/// A server that cannot be reached.
pub fn unreachable(reason: impl Display) -> ExitError {
    Failure::Unreachable.because(reason)
}

/// Writes to standard error. Unlike `eprintln`, it does not panic once the terminal has gone.
pub fn report_warning(text: String) {
    let _ = writeln!(std::io::stderr(), "{}", printable_lines(&text));
}

/// Writes to standard output; a reader that has gone away is no error.
pub fn say(text: impl Display) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{}", printable_lines(&text.to_string())).and_then(|()| out.flush());
}

/// Prints a warning if the work takes a few seconds.
pub(crate) async fn with_notice<T>(work: impl Future<Output = T>, notice: String) -> T {
    let mut notifier = tokio::task::JoinSet::new();
    notifier.spawn(async move {
        tokio::time::sleep(std::time::Duration::from_secs(4)).await;
        report_warning(notice);
    });
    work.await
}
