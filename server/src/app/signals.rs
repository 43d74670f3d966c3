//! The signals that stop a node.

use larder_config::{Settings, setting};
use larder_engine::node::ShutdownMode;
use std::io;
use std::time::{Duration, Instant};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Signals within this interval count as one: `timeout` sends two, and so does a terminal if a parent forwards its own.
const TOGETHER: Duration = Duration::from_secs(1);

pub(super) struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    /// When the present stop began.
    begun: Option<Instant>,
}

impl StopSignals {
    /// From now on, these signals no longer end the process.
    pub fn catch() -> io::Result<Self> {
        let (terminate, interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        Ok(Self { terminate, interrupt, begun: None })
    }

    /// Waits for a stop signal. Returns the shutdown mode configured for it.
    pub async fn stop(&mut self, settings: &Settings) -> ShutdownMode {
        self.begun = None;
        let options = settings.get(tokio::select! {
            _ = self.terminate.recv() => setting!("shutdown-on-sigterm"),
            _ = self.interrupt.recv() => setting!("shutdown-on-sigint"),
        });
        let has = |option| options.split(' ').any(|word| word == option);
        ShutdownMode { now: has("now"), force: has("force"), save: (has("save") || has("nosave")).then(|| has("save")) }
    }

    /// Waits for a repeated SIGINT during shutdown, which requests an immediate exit without a checkpoint. A repeated
    /// SIGTERM is ignored.
    pub async fn repeated_interrupt(&mut self) {
        let begun = *self.begun.get_or_insert_with(Instant::now);
        loop {
            tokio::select! {
                _ = self.terminate.recv() => {}
                _ = self.interrupt.recv() => if begun.elapsed() >= TOGETHER {
                    return;
                }
            }
        }
    }
}
