//! Coordinates the shutdown: SHUTDOWN requests it here, and the main task executes it.

use larder_engine::node::ShutdownMode;
use tokio::sync::watch;

/// The stages of a shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// No stop was requested.
    Running,
    /// Requested: the node waits for its permit and hands leaderships over.
    Asked(ShutdownMode),
    /// Cancelled while it waited.
    Cancelled,
    /// The point of no return has passed: connections are being closed.
    Closing,
}

#[derive(Debug)]
pub(super) struct StopSwitch {
    stage: watch::Sender<Stage>,
}

impl StopSwitch {
    pub fn new() -> Self {
        Self { stage: watch::Sender::new(Stage::Running) }
    }

    pub fn subscribe(&self) -> watch::Receiver<Stage> {
        self.stage.subscribe()
    }

    /// Requests a shutdown. It replaces an earlier request that still waits.
    pub fn ask(&self, mode: ShutdownMode) {
        self.stage.send_modify(|stage| {
            if *stage != Stage::Closing {
                *stage = Stage::Asked(mode);
            }
        });
    }

    /// Cancels a shutdown that still waits. False if there is none.
    pub fn cancel(&self) -> bool {
        self.stage.send_if_modified(|stage| {
            let waits = matches!(stage, Stage::Asked(_));
            if waits {
                *stage = Stage::Cancelled;
            }
            waits
        })
    }

    /// The main task calls this to pass the point of no return. False if the stop with this `mode` was cancelled or
    /// replaced before.
    pub fn close(&self, mode: ShutdownMode) -> bool {
        self.stage.send_if_modified(|stage| {
            let goes_on = *stage == Stage::Asked(mode);
            if goes_on {
                *stage = Stage::Closing;
            }
            goes_on
        })
    }

    /// Passes the point of no return, whatever was requested. For a node that has nothing to hand over or save.
    pub fn close_now(&self) {
        self.stage.send_replace(Stage::Closing);
    }

    /// Whether the point of no return has passed.
    pub fn is_closing(&self) -> bool {
        *self.stage.borrow() == Stage::Closing
    }

    /// Whether a shutdown was requested and not cancelled.
    pub fn is_under_way(&self) -> bool {
        matches!(*self.stage.borrow(), Stage::Asked(_) | Stage::Closing)
    }

    /// The main task calls this after a shutdown was cancelled.
    pub fn resume(&self) {
        self.stage.send_modify(|stage| {
            if *stage == Stage::Cancelled {
                *stage = Stage::Running;
            }
        });
    }
}

/// Waits until a requested stop either closes connections or is cancelled. The error is the reply in the latter case.
pub(super) async fn outcome(mut stage: watch::Receiver<Stage>) -> Result<(), String> {
    let ended = stage.wait_for(|stage| !matches!(stage, Stage::Asked(_))).await;
    match ended.map(|stage| *stage) {
        Ok(Stage::Cancelled | Stage::Running) => Err("ERR Errors trying to SHUTDOWN. Check logs.".into()),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Waits until a shutdown is requested.
pub(super) async fn asked(stage: &mut watch::Receiver<Stage>) -> ShutdownMode {
    loop {
        if let Stage::Asked(mode) = *stage.borrow_and_update() {
            return mode;
        }
        if stage.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_shutdown_is_cancelled_only_while_it_waits() {
        let switch = StopSwitch::new();
        assert!(!switch.cancel());
        switch.ask(ShutdownMode::default());
        let waiting = outcome(switch.subscribe());
        assert!(switch.is_under_way());
        assert!(switch.cancel() && !switch.is_under_way());
        assert!(waiting.await.is_err());
        switch.resume();
        let now = ShutdownMode { now: true, ..ShutdownMode::default() };
        switch.ask(now);
        let waiting = outcome(switch.subscribe());
        assert!(!switch.close(ShutdownMode::default()), "that request was replaced");
        assert!(switch.close(now) && !switch.cancel());
        assert_eq!(waiting.await, Ok(()));
    }
}
