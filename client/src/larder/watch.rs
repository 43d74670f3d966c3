//! Detects a hung server or a dead connection.

use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use crate::Connection;
use crate::access::Access;

/// Interval between checks of a connection with outstanding replies.
const CHECK_PERIOD: Duration = Duration::from_millis(100);
/// Consecutive checks without input after which a second connection probes the server.
const CHECKS_SILENT: u32 = 4;
/// The same threshold for a server that has passed a probe and is merely slow.
const CHECKS_SILENT_MAX: u32 = 10;
/// Idle time after which a PING verifies the connection and keeps firewalls from dropping it.
const IDLE_PERIOD: Duration = Duration::from_secs(30);

/// The health monitor of one connection.
pub(super) struct HealthMonitor<'a> {
    access: &'a Access,
    /// The index of the server's address.
    index: usize,
    next: Pin<Box<Sleep>>,
    /// Whether replies are due.
    is_busy: bool,
    /// Checks since the last input, and the count at which the server is probed.
    silent: u32,
    silent_max: u32,
    /// The search for another server.
    replacement: Option<Replacement<'a>>,
}

type Replacement<'a> = Pin<Box<dyn Future<Output = Option<(usize, Connection)>> + Send + 'a>>;

/// A finding of the health monitor.
pub(super) enum Health {
    /// The connection has not been used for long.
    Idle,
    /// No input has arrived for this long, although replies are due.
    Silent(Duration),
    /// The server is dead, and this connection goes to another one.
    Dead(Box<(usize, Connection)>),
}

impl<'a> HealthMonitor<'a> {
    pub fn new(access: &'a Access, index: usize) -> Self {
        let next = Box::pin(sleep(IDLE_PERIOD));
        Self { access, index, next, is_busy: false, silent: 0, silent_max: CHECKS_SILENT, replacement: None }
    }

    /// Records whether replies are due. Free of cost while that does not change.
    pub fn expect(&mut self, is_busy: bool) {
        if is_busy && !self.is_busy {
            (self.is_busy, self.silent) = (true, 0);
            self.next.as_mut().reset(Instant::now() + CHECK_PERIOD);
        }
    }

    /// Records that input has arrived from the server.
    pub fn record_input(&mut self) {
        (self.silent, self.silent_max) = (0, CHECKS_SILENT);
        self.replacement = None;
    }

    /// Waits for the next finding. `is_busy` says whether replies are due. Cancel safe.
    pub async fn next(&mut self, is_busy: bool) -> Health {
        loop {
            let found = tokio::select! {
                () = &mut self.next => None,
                found = async {
                    match &mut self.replacement {
                        Some(replacement) => replacement.await,
                        None => pending().await,
                    }
                } => Some(found),
            };
            match found {
                Some(Some(replacement)) => return Health::Dead(Box::new(replacement)),
                Some(None) => {
                    self.replacement = None;
                    self.silent_max = CHECKS_SILENT_MAX;
                }
                None => {
                    let was_busy = std::mem::replace(&mut self.is_busy, is_busy);
                    self.next.as_mut().reset(Instant::now() + if is_busy { CHECK_PERIOD } else { IDLE_PERIOD });
                    if is_busy {
                        self.silent += 1;
                        if self.silent.is_multiple_of(self.silent_max) && self.replacement.is_none() {
                            self.replacement = Some(Box::pin(self.access.replace_if_dead(self.index)));
                        }
                        return Health::Silent(CHECK_PERIOD * self.silent);
                    }
                    if !was_busy {
                        return Health::Idle;
                    }
                }
            }
        }
    }
}
