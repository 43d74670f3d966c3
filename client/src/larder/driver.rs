//! The task that owns the connection of a [`Larder`](crate::Larder).
//!
//! It sends the queued commands and delivers the replies in order. When the connection is lost, every unanswered
//! command fails with an error that reflects whether it was sent; the callers decide what to retry. The next connection
//! goes to another address.

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use larder_protocol::ProtocolVersion;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};

use super::queue::{Next, Queue, Waiter};
use super::watch::{Health, HealthMonitor};
use crate::access::Access;
use crate::{Connection, Error, Value};

const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";
/// Asks the server for a notice before it shuts down. Most servers do not support this.
const REQUEST_SHUTDOWN_NOTICE: &[u8] =
    b"*5\r\n$6\r\nCLIENT\r\n$19\r\nMAINT_NOTIFICATIONS\r\n$2\r\nON\r\n$20\r\nmoving-endpoint-type\r\n$4\r\nnone\r\n";
/// Minimum and maximum backoff when no address is reachable.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));

/// The connection task. Closes the queue when dropped, so that no caller waits forever.
pub(super) struct Driver {
    pub queue: Arc<Queue>,
    pub access: Arc<Access>,
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.queue.close();
        self.queue.fail(&Error::Unsent("the client has ended".into()));
    }
}

impl Driver {
    /// Serves the queue until it is closed.
    pub async fn run(self) {
        let mut pause = PAUSES.0;
        let mut next = None;
        // An existing connection is served at once, even if no commands are queued.
        while next.is_some() || self.queue.has_commands().await {
            let connected = match next.take() {
                Some(connected) => Ok(connected),
                None => self.access.connect().await,
            };
            match connected {
                Ok((index, connection)) => {
                    pause = PAUSES.0;
                    tracing::debug!(address = %self.access.addresses[index], "connected");
                    next = Link::new(&self, index, connection).serve().await;
                    self.access.avoid(index);
                }
                Err(error) => {
                    let is_refusal = error.is_refusal();
                    self.queue.fail(&error);
                    if is_refusal {
                        sleep(pause).await;
                        pause = (pause * 2).min(PAUSES.1);
                    }
                }
            }
        }
    }
}

/// One connection in use.
struct Link<'a> {
    driver: &'a Driver,
    /// The index of the server's address.
    index: usize,
    connection: Connection,
    /// The callers that await replies, in command order.
    waiters: VecDeque<Waiter>,
    /// Bytes of commands answered since the last report to the queue.
    answered: usize,
    /// When to switch to another server, because this one is shutting down.
    leaves: Option<Instant>,
}

impl Drop for Link<'_> {
    /// Fails the commands that are still unanswered.
    fn drop(&mut self) {
        let error = Error::Uncertain("the client has ended".into());
        for waiter in self.waiters.drain(..) {
            self.answered += waiter.bytes();
            waiter.fail(&error);
        }
        self.driver.queue.answered(self.answered);
    }
}

impl<'a> Link<'a> {
    fn new(driver: &'a Driver, index: usize, connection: Connection) -> Self {
        Self { driver, index, connection, waiters: VecDeque::new(), answered: 0, leaves: None }
    }

    /// Serves the queue until the connection ends. Returns the one that replaces it, if there is one already.
    async fn serve(mut self) -> Option<(usize, Connection)> {
        let Driver { queue, access } = self.driver;
        let mut watch = HealthMonitor::new(access, self.index);
        if self.connection.protocol() == ProtocolVersion::Resp3 {
            self.send_own(REQUEST_SHUTDOWN_NOTICE);
        }
        loop {
            match queue.take(&mut self.connection, &mut self.waiters, std::mem::take(&mut self.answered)) {
                Next::GoOn => {}
                Next::Leave if !self.waiters.is_empty() => {}
                Next::Leave | Next::End => return None,
            }
            if self.connection.has_output() {
                self.connection.write_ready();
            }
            let is_busy = !self.waiters.is_empty();
            watch.expect(is_busy);
            let mut replacement = None;
            tokio::select! {
                biased;
                has_received = self.connection.step() => if has_received {
                    watch.record_input();
                },
                () = until(self.leaves) => {
                    self.leaves = None;
                    queue.ask_for_other();
                }
                () = queue.changed() => if is_busy {
                    // Yielding lets more commands accumulate while the server is busy anyway.
                    yield_now().await;
                },
                health = watch.next(is_busy) => match health {
                    Health::Idle => self.send_own(PING),
                    Health::Silent(time) if access.options.reply_timeout.is_some_and(|timeout| time >= timeout) => {
                        self.connection.give_up(&format!("no reply within {time:?}"));
                    }
                    Health::Silent(_) => {}
                    Health::Dead(next) => {
                        self.connection.give_up("the server is unresponsive");
                        replacement = Some(*next);
                    }
                },
            }
            self.deliver_results();
            if self.connection.failure().is_some() {
                return replacement;
            }
        }
    }

    /// Sends an encoded command whose reply is discarded.
    fn send_own(&mut self, command: &[u8]) {
        self.connection.append(&mut command.into(), [command.len()].into_iter());
        self.waiters.push_back(Waiter::Internal);
    }

    /// Delivers all available results to their waiters.
    fn deliver_results(&mut self) {
        self.connection.decode();
        while let Some(push) = self.connection.take_push() {
            if let Some(grace) = shutdown_grace(&push) {
                // With a single address, another server has to take it over first, for example behind a load balancer.
                let is_only = self.driver.access.addresses.len() == 1;
                self.leaves = Some(Instant::now() + if is_only { grace / 2 } else { Duration::ZERO });
            }
        }
        while let Some(result) = self.connection.next_result() {
            let Some(waiter) = self.waiters.pop_front() else { return };
            let bytes = waiter.bytes();
            match waiter.add(result) {
                Some(waiter) => self.waiters.push_front(waiter),
                None => self.answered += bytes,
            }
        }
    }
}

async fn until(instant: Option<Instant>) {
    match instant {
        Some(instant) => sleep_until(instant).await,
        None => pending().await,
    }
}

/// The grace period in a shutdown notice: how long the server keeps serving. `None` for other push messages.
fn shutdown_grace(push: &Value) -> Option<Duration> {
    match push.as_slice()? {
        [kind, _, seconds, ..] if kind.as_str() == Some("MOVING") => {
            Some(Duration::from_secs(seconds.as_i64()?.try_into().ok()?))
        }
        _ => None,
    }
}
