//! SIGINT and SIGTERM for commands that must clean up, or report partial work, before they exit.

use crate::{ExitError, failed};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Once this is created, neither signal ends the process by itself, even after it is dropped.
pub(super) struct Signals([Signal; 2]);

impl Signals {
    pub fn new() -> Result<Self, ExitError> {
        Ok(Self([signal(SignalKind::interrupt()).map_err(failed)?, signal(SignalKind::terminate()).map_err(failed)?]))
    }

    pub async fn next(&mut self) {
        self.next_is_terminate().await;
    }

    /// Waits for a signal, and returns whether it is SIGTERM.
    pub async fn next_is_terminate(&mut self) -> bool {
        let [interrupt, terminate] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => false,
            _ = terminate.recv() => true,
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
            () = self.next() => Err(failed(reason)),
        }
    }
}
