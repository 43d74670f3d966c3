//! SIGINT, SIGTERM and SIGHUP for commands that must clean up, or report partial work, before they exit.

use crate::{ExitError, failed};
use futures::future::OptionFuture;
use tokio::signal::unix::{Signal, SignalKind, signal};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    Interrupt,
    Terminate,
    /// The terminal has gone, as when an SSH session drops.
    Hangup,
}

/// Once this is created, none of the signals ends the process by itself, even after it is dropped.
pub(super) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Option<Signal>,
}

/// Whether SIGHUP is known to end the process. Under `nohup` it does not, and a handler would undo that. Without
/// `/proc`, the disposition is unknown, and is left as it is.
fn heeds_hangups() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    ignored.is_some_and(|mask| mask & 1 == 0)
}

impl Signals {
    pub fn new() -> Result<Self, ExitError> {
        let listen = |kind| signal(kind).map_err(failed);
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: heeds_hangups().then(|| listen(SignalKind::hangup())).transpose()?,
        })
    }

    /// Ignores SIGHUP, for work that must finish even without a terminal. Both the shell and the kernel may send one.
    pub fn ignore_hangups(&mut self) {
        self.hangup = None;
    }

    pub async fn next(&mut self) -> Stop {
        tokio::select! {
            _ = self.interrupt.recv() => Stop::Interrupt,
            _ = self.terminate.recv() => Stop::Terminate,
            Some(_) = OptionFuture::from(self.hangup.as_mut().map(Signal::recv)) => Stop::Hangup,
        }
    }

    /// Runs `work`. A signal cancels it, and the error is then `reason`.
    pub async fn interrupt<T>(
        &mut self,
        work: impl Future<Output = Result<T, ExitError>>,
        reason: &str,
    ) -> Result<T, ExitError> {
        tokio::select! {
            outcome = work => outcome,
            _ = self.next() => Err(failed(reason)),
        }
    }
}
