//! What a connection does while its batch waits: it sends earlier replies, flushes a client-side cache whose
//! invalidations are held up, and drops reads whose client has gone.

use super::connection::End;
use super::connection_io::ConnectionIo;
use super::socket::Socket;
use super::time_slices;
use futures::future::{BoxFuture, Fuse, FusedFuture, FutureExt};
use larder_engine::client::Client;
use larder_engine::spec::lookup::Lookup;
use larder_engine::tracking;
use larder_protocol::{CommandBatch, Flags, ProtocolVersion, ReplyBuffer};
use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::ops::ControlFlow::{Break, Continue};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::Sleep;

/// How long reads wait after their client has closed the connection. It may have closed only its own direction, as
/// `nc` does, and still read the replies. A failover takes less.
const CLOSED_WAIT: Duration = Duration::from_secs(2);
/// While more than so many batches of a core wait for that, as in a storm of reconnects, they wait only this long.
const STORM: (usize, Duration) = (128, Duration::from_millis(20));
/// How long an invalidation may wait behind the replies of a batch before the client is told to flush its cache.
const INVALIDATION_WAIT: Duration = Duration::from_millis(250);

thread_local! {
    static CHECKS: Cell<usize> = const { Cell::new(0) };
}

/// The timer after which a socket is checked for its end.
struct Check(Pin<Box<Sleep>>);

impl Check {
    fn new() -> Self {
        CHECKS.set(CHECKS.get() + 1);
        Self(Box::pin(tokio::time::sleep(if CHECKS.get() > STORM.0 { STORM.1 } else { CLOSED_WAIT })))
    }
}

impl Drop for Check {
    fn drop(&mut self) {
        CHECKS.set(CHECKS.get().saturating_sub(1));
    }
}

/// Waits until an invalidation is overdue, and returns the flush that is sent ahead of it.
async fn until_overdue(client: Arc<Client>) -> ReplyBuffer {
    loop {
        client.open_inbox().arrives().await;
        tokio::time::sleep(INVALIDATION_WAIT).await;
        if let Some(flush) = tracking::flush_ahead(&client) {
            return flush;
        }
    }
}

/// A batch that is being executed.
pub(super) struct WaitingBatch<'a> {
    input: &'a [u8],
    batch: &'a CommandBatch,
    /// Whether the input has further commands.
    has_rest: bool,
    /// The protocol of the replies that were sent before the batch.
    version: ProtocolVersion,
    pub has_waited: bool,
    /// Set once the socket has further input, or its end.
    check: Option<Check>,
    /// Set for a client with an inbox. One flush is enough until further replies are sent.
    overdue: Option<Fuse<BoxFuture<'static, ReplyBuffer>>>,
}

impl<'a> WaitingBatch<'a> {
    /// For the commands in the first `decoded` bytes of `input`.
    #[inline]
    pub fn new(input: &'a [u8], decoded: usize, batch: &'a CommandBatch, version: ProtocolVersion) -> Self {
        let has_rest = input.len() > decoded;
        Self { input: &input[..decoded], batch, has_rest, version, has_waited: false, check: None, overdue: None }
    }

    /// Waits for the client's turn on a crowded core.
    #[inline]
    pub async fn take_turn(&mut self, connection_io: &mut ConnectionIo, stream: &mut Socket) -> Result<(), End> {
        if !time_slices::is_crowded() {
            return Ok(());
        }
        Box::pin(async { self.wait(pin!(time_slices::turn()), connection_io, stream).await }).await?;
        self.has_waited = false;
        Ok(())
    }

    /// Waits for `work`, and sends earlier replies whenever it is pending. It goes on only once the batch's own early
    /// replies are written.
    #[inline]
    pub async fn wait<T>(
        &mut self,
        mut work: Pin<&mut impl Future<Output = T>>,
        connection_io: &mut ConnectionIo,
        stream: &mut Socket,
    ) -> Result<T, End> {
        loop {
            let step = poll_fn(|context| {
                if let Poll::Ready(result) = work.as_mut().poll(context) {
                    return Poll::Ready(Break(Ok(result)));
                }
                self.has_waited = true;
                self.flush_if_overdue(connection_io, context);
                // An error is ignored here, since the next write reports it again.
                let _ = connection_io.poll_send(stream, context);
                if self.is_abandoned(stream, context) {
                    return Poll::Ready(Break(Err(if connection_io.is_behind() { End::Closing } else { End::Lost })));
                }
                connection_io.take_early_replies().map_or(Poll::Pending, |early| Poll::Ready(Continue(early)))
            });
            match step.await {
                Break(result) => return result,
                Continue(early) => {
                    self.overdue.take_if(|overdue| overdue.is_terminated());
                    Box::pin(connection_io.write_early(stream, *early)).await?;
                }
            }
        }
    }

    /// Queues a flush of the client's cache if an invalidation is overdue.
    fn flush_if_overdue(&mut self, io: &mut ConnectionIo, context: &mut Context<'_>) {
        if self.version != ProtocolVersion::Resp3 || io.client.inbox().is_none() {
            return;
        }
        let overdue = self.overdue.get_or_insert_with(|| until_overdue(Arc::clone(&io.client)).boxed().fuse());
        if let Poll::Ready(mut flush) = overdue.poll_unpin(context) {
            io.queue(&mut flush, 0);
        }
    }

    /// Whether the client has closed the connection a while ago, and nothing is lost if its commands are dropped.
    fn is_abandoned(&mut self, stream: &Socket, context: &mut Context<'_>) -> bool {
        if self.check.is_none() && (self.has_rest || stream.tcp().poll_read_ready(context).is_pending()) {
            return false;
        }
        while self.check.get_or_insert_with(Check::new).0.as_mut().poll(context).is_ready() {
            if stream.has_ended() && self.has_only_quick_reads() {
                return true;
            }
            self.check = None;
        }
        false
    }

    /// Slow reads are left out: they may take that long for a client that does wait.
    fn has_only_quick_reads(&self) -> bool {
        (0..self.batch.len()).all(|at| {
            let entry = Lookup::for_clients().find(self.batch.args(self.input, at));
            entry.is_ok_and(|entry| entry.has(Flags::FAST) && entry.has(Flags::READONLY))
        })
    }
}
