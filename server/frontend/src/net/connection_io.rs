//! The socket I/O of a connection: input that is not executed yet, and replies that are not sent yet.
//!
//! Many clients send all they have before they read the first reply. So a connection goes on reading while its replies
//! wait here. Two settings limit them: `client-output-buffer-limit` per client, `maxmemory-clients` for all together.
//! Beyond the latter nothing more is read from clients whose replies wait, and `sweep` closes those that take none.

use super::backlog::{self, Backlog, SENT_AT_ONCE};
use super::buffers::{Buffers, ReadSizeEstimate};
use super::connection::End;
use super::socket::Socket;
use bytes::BytesMut;
use larder_base::clock;
use larder_engine::client::client_memory::{ClientMemoryKind, LARGE_BYTES, LONG_BYTES};
use larder_engine::client::reply_credit::{Credit, EarlyReplies};
use larder_engine::client::{Activity, Client};
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::node::NodePort;
use larder_keyspace::reclaim;
use larder_protocol::ReplyBuffer;
use larder_telemetry::WarningLimiter;
use std::future::poll_fn;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::Interest;
use tokio::net::TcpStream;

/// While a command of a client waits, at least this much of its further input is read.
const EARLY_BYTES_MAX: usize = 64 * 1024;
/// A client that is behind does not keep a longer output buffer.
const OUTPUT_KEPT_BYTES_MAX: usize = 512 * 1024;
/// Poll interval for a client with pending replies.
const CHECK_PERIOD: Duration = Duration::from_millis(100);
/// A client that holds credit for this long while it is behind is a slow reader.
const SLOW: Duration = Duration::from_millis(200);
/// One that reads nothing for this long is closed, if others wait for its credit.
const STUCK: Duration = Duration::from_secs(1);

/// The I/O state of one connection.
pub(super) struct ConnectionIo {
    node: Arc<dyn NodePort>,
    pub client: Arc<Client>,
    /// Taken from the core's pool while there is input.
    pub buffers: Option<Box<Buffers>>,
    pub authenticated: bool,
    /// Whether the last batch or its replies were too long for pooled buffers.
    pub was_long: bool,
    pub read_size: ReadSizeEstimate,
    /// The credit for the replies that are written next.
    pub credit: Option<Box<Credit>>,
    /// Replies that wait to be sent, if any.
    backlog: Option<Box<Backlog>>,
}

/// Whether a client with so many unsent bytes must be closed. If so, that is counted and logged.
#[inline]
pub fn exceeds_output_limit(node: &dyn NodePort, client: &Client, bytes: usize) -> bool {
    static OVER: WarningLimiter = WarningLimiter::new();
    let limit = node.settings().live().output_limit(client.is_subscribed()).hard_bytes;
    if limit == 0 || bytes as u64 <= limit {
        return false;
    }
    if let Some(silent) = OVER.may_repeat() {
        tracing::warn!(client = client.id, address = %client.address, bytes, silent,
            "closing a client whose replies exceed client-output-buffer-limit");
    }
    node.stats().output_limit_disconnections.add(1);
    true
}

impl ConnectionIo {
    pub fn new(node: Arc<dyn NodePort>, client: Arc<Client>) -> Self {
        Self {
            node,
            client,
            buffers: None,
            authenticated: false,
            was_long: false,
            read_size: ReadSizeEstimate::default(),
            credit: None,
            backlog: None,
        }
    }

    /// Whether replies wait to be sent.
    pub fn is_behind(&self) -> bool {
        self.backlog.is_some()
    }

    /// Waits for bytes and appends them to the input. Buffers are taken only when bytes have come. `missing` is the
    /// number of bytes that the current argument still lacks, 0 if unknown.
    pub async fn read(&mut self, stream: &mut Socket, missing: usize) -> io::Result<usize> {
        poll_fn(|context| self.poll_read(stream, missing, context)).await
    }

    /// Like `read`, but returns `None` when another client opens this one's inbox to redirect its invalidations there.
    pub async fn read_while_no_inbox(&mut self, stream: &mut Socket, missing: usize) -> Option<io::Result<usize>> {
        let mut is_woken = false;
        poll_fn(|context| {
            // An idle connection is nearly always woken by input, so it need not ask twice.
            let expects_input = std::mem::replace(&mut is_woken, true) && self.buffers.is_none();
            let poll = if expects_input { Self::poll_read_into_buffers } else { Self::poll_read };
            match poll(self, stream, missing, context) {
                Poll::Pending if self.client.inbox().is_some() => Poll::Ready(None),
                read => read.map(Some),
            }
        })
        .await
    }

    /// Sends the replies of a batch. What the socket does not take is kept in the backlog.
    pub async fn write(&mut self, stream: &mut Socket, replies: &mut ReplyBuffer) -> Result<(), End> {
        let (length, credit) = (replies.total_len(), self.credit.take());
        if length == 0 {
            return Ok(());
        }
        let waiting = self.backlog.as_ref().map_or(0, |backlog| backlog.len());
        if exceeds_output_limit(&*self.node, &self.client, waiting + length) {
            return Err(End::Lost);
        }
        let mut sent = 0;
        if !self.is_behind() {
            sent = match backlog::offer(replies, |pieces| stream.try_write_pieces(pieces)) {
                Ok(sent) => sent,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
                Err(_) => return Err(End::Lost),
            };
            self.node.stats().output_bytes.add(sent as u64);
        }
        if sent == length {
            replies.truncate(0);
            if credit.is_some() {
                self.client.memory.reads_slowly.store(false, Relaxed);
                // The credit has covered this buffer, too.
                *replies.bytes_mut() = BytesMut::new();
            }
            return Ok(());
        }
        self.queue(replies, sent);
        if replies.capacity() > OUTPUT_KEPT_BYTES_MAX || self.node.clients().replies.excess_bytes() > 0 {
            // The connection may have to wait with this buffer, perhaps for long.
            *replies.bytes_mut() = BytesMut::new();
        }
        Box::pin(self.apply_backpressure(stream, credit)).await
    }

    /// Adds all but the first `sent` bytes of `output` to the backlog, without backpressure.
    pub fn queue(&mut self, output: &mut ReplyBuffer, sent: usize) {
        let backlog = self.backlog.get_or_insert_default();
        let begins = backlog.len() == 0;
        backlog.keep(output, sent);
        self.client.memory.set_replies(backlog.len() as u64, backlog.chunks(), begins);
    }

    #[inline]
    pub fn take_early_replies(&self) -> Option<Box<EarlyReplies>> {
        self.client.early_replies.lock().take()
    }

    pub async fn write_early(&mut self, stream: &mut Socket, mut early: EarlyReplies) -> Result<(), End> {
        self.credit = early.1;
        self.write(stream, &mut early.0).await
    }

    /// Applies backpressure to a client with pending replies before its next commands are executed. Always yields to
    /// other connections, since the full socket no longer blocks this one. If no more replies may accumulate
    /// (`must_stop`), waits until they may, and keeps its `credit` meanwhile.
    async fn apply_backpressure(&mut self, stream: &mut Socket, mut credit: Option<Box<Credit>>) -> Result<(), End> {
        let since_ns = clock::boot_ns();
        tokio::task::yield_now().await;
        self.client.set_activity(Activity::Writing);
        let work = |connection_io: &mut Self, stream: &mut Socket, context: &mut Context<'_>| match connection_io
            .poll_send(stream, context)
        {
            Poll::Ready(sent) => Poll::Ready(sent.map_err(|_| End::Lost)),
            Poll::Pending if connection_io.must_stop() => match connection_io.give_way(&mut credit, since_ns) {
                Ok(()) => Poll::Pending,
                Err(end) => Poll::Ready(Err(end)),
            },
            Poll::Pending => Poll::Ready(Ok(())),
        };
        let result = self.poll_with_backlog(stream, work).await;
        if credit.is_some() {
            self.client.memory.reads_slowly.store(clock::boot_ns() - since_ns >= SLOW.as_nanos() as u64, Relaxed);
        }
        self.client.set_activity(Activity::Working);
        result
    }

    /// Ends credit that was held since `since_ns`, if others have to wait for it. A client that reads keeps its replies
    /// without credit. One that reads nothing is closed.
    fn give_way(&self, credit: &mut Option<Box<Credit>>, since_ns: u64) -> Result<(), End> {
        let (held, memory) = (Duration::from_nanos(clock::boot_ns() - since_ns), &self.client.memory);
        if credit.is_none() || held < SLOW || self.node.clients().replies.credit.waiters() == 0 {
            return Ok(());
        }
        memory.reads_slowly.store(true, Relaxed);
        // At first, the kernel takes more bytes even for a client that does not read.
        let stuck = memory.replies_stuck_for();
        if stuck + SLOW < held && stuck < STUCK || memory.get(ClientMemoryKind::Output) < LARGE_BYTES {
            *credit = None;
        } else if stuck.min(held) >= STUCK {
            super::sweep::evict(&*self.node, &self.client);
            return Err(End::Lost);
        }
        Ok(())
    }

    /// Sends waiting replies and goes on reading, until there is more input or no reply waits any more.
    pub async fn read_on(&mut self, stream: &mut Socket, missing: usize) -> Result<(), End> {
        self.client.set_activity(Activity::Writing);
        let work = |connection_io: &mut Self, stream: &mut Socket, context: &mut Context<'_>| {
            if connection_io.client.is_closing() {
                return Poll::Ready(Err(End::Closing));
            }
            if let Poll::Ready(sent) = connection_io.poll_send(stream, context) {
                return Poll::Ready(sent.map_err(|_| End::Lost));
            }
            if connection_io.must_stop() {
                return Poll::Pending;
            }
            Poll::Ready(match ready!(connection_io.poll_read(stream, missing, context)) {
                // The client may still read, so waiting replies are sent before we close.
                Ok(0) => Err(End::Closing),
                Ok(_) => Ok(()),
                Err(_) => Err(End::Lost),
            })
        };
        self.poll_with_backlog(stream, work).await
    }

    /// Sends the waiting replies of a connection that is closing. Input is read and discarded meanwhile, since some
    /// clients read only when they have sent everything.
    pub async fn drain(&mut self, stream: &mut Socket) {
        self.client.set_activity(Activity::Writing);
        self.buffers = None;
        self.client.memory.set(ClientMemoryKind::Query, 0);
        let (mut rest, mut is_open) = (BytesMut::with_capacity(16 * 1024), true);
        let work = |connection_io: &mut Self, stream: &mut Socket, context: &mut Context<'_>| {
            while connection_io.poll_send(stream, context).is_pending() {
                if !is_open {
                    return Poll::Pending;
                }
                rest.clear();
                is_open = ready!(stream.poll_read(&mut rest, context)).is_ok_and(|length| length > 0);
            }
            Poll::Ready(())
        };
        self.poll_with_backlog(stream, work).await;
    }

    /// While a command is parked: sends waiting replies, reads input, and returns when the client has closed the
    /// connection. A close shows only after everything that was sent before it, so all of that is read, within the
    /// bounds of `may_read_early`.
    pub async fn watch(&mut self, stream: &mut Socket, mut missing: usize) -> End {
        let work = |connection_io: &mut Self, stream: &mut Socket, context: &mut Context<'_>| {
            if let Poll::Ready(Err(_)) = connection_io.poll_send(stream, context) {
                return Poll::Ready(Some(End::Lost));
            }
            while connection_io.may_read_early() {
                match ready!(connection_io.poll_read(stream, missing, context)) {
                    Ok(0) => return Poll::Ready(Some(connection_io.closed())),
                    Ok(length) => missing = missing.saturating_sub(length),
                    Err(_) => return Poll::Ready(Some(End::Lost)),
                }
            }
            Poll::Ready(None)
        };
        if let Some(end) = self.poll_with_backlog(stream, work).await {
            return end;
        }
        let other_end = CloseWatcher::of(stream);
        let work = |connection_io: &mut Self, stream: &mut Socket, context: &mut Context<'_>| match connection_io
            .poll_send(stream, context)
        {
            Poll::Ready(Err(_)) => Poll::Ready(End::Lost),
            Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
        };
        tokio::select! {
            biased;
            end = self.poll_with_backlog(stream, work) => return end,
            () = other_end.comes() => {}
        }
        self.closed()
    }

    /// How a connection ends after the other side has closed: waiting replies are still sent.
    fn closed(&self) -> End {
        if self.is_behind() { End::Closing } else { End::Lost }
    }

    /// Whether to read more while a command of the client is parked. A little is always read; from authenticated
    /// clients, as much as one command may have, while clients together hold less than `maxmemory-clients`.
    fn may_read_early(&self) -> bool {
        let held = self.buffers.as_ref().map_or(0, |buffers| buffers.input.len());
        let clients = self.node.clients();
        let most = clients.replies.bytes_max();
        held < EARLY_BYTES_MAX
            || self.authenticated
                && held < request_bytes_max(self.node.settings().live())
                && (most == 0 || (clients.large_bytes() as u64) < most)
    }

    /// Whether execution must pause until the client has read pending replies: always before it has authenticated, and
    /// later while the pending replies of all clients exceed the limit (unless it has CLIENT NO-EVICT).
    fn must_stop(&self) -> bool {
        let too_many = || self.node.clients().replies.excess_bytes() > 0 && !self.client.no_evict.load(Relaxed);
        self.is_behind() && (!self.authenticated || too_many())
    }

    /// Polls `work` until it is done. While replies wait, it is polled periodically, since other clients also affect
    /// whether it may go on, and the socket is offered more each time.
    async fn poll_with_backlog<T>(
        &mut self,
        stream: &mut Socket,
        mut work: impl FnMut(&mut Self, &mut Socket, &mut Context<'_>) -> Poll<T>,
    ) -> T {
        loop {
            let is_behind = self.is_behind();
            tokio::select! {
                biased;
                done = poll_fn(|context| work(self, stream, context)) => return done,
                () = clock::next_timer_tick(CHECK_PERIOD), if is_behind => {}
            }
            // The kernel reports a socket as writable only when a third of its buffer is free. A slow reader would seem
            // stuck for minutes, so try the socket without that event.
            if let Some(backlog) = &mut self.backlog {
                // An error is ignored here, since the next send reports it again.
                let sent = backlog.send(|pieces| stream.send(pieces)).unwrap_or(0);
                self.count_sent(sent);
            }
        }
    }

    /// Sends what the socket takes. Ready when no reply waits any more.
    pub fn poll_send(&mut self, stream: &mut Socket, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while let Some(backlog) = &mut self.backlog {
            let sent = backlog.send(|pieces| stream.try_write_pieces(pieces))?;
            self.count_sent(sent);
            if sent >= SENT_AT_ONCE && self.is_behind() {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }
            if self.is_behind() {
                ready!(stream.poll_write_ready(context))?;
            }
        }
        stream.poll_flush(context)
    }

    /// Records that the client has taken `sent` bytes of its waiting replies.
    fn count_sent(&mut self, sent: usize) {
        let Some(backlog) = &self.backlog else { return };
        if sent == 0 {
            return;
        }
        self.node.stats().output_bytes.add(sent as u64);
        self.client.last_active_boot_ms.store(clock::boot_ms(), Relaxed);
        self.client.memory.set_replies(backlog.len() as u64, backlog.chunks(), true);
        if backlog.len() == 0 {
            if backlog.most_bytes() >= LONG_BYTES {
                reclaim::give_back();
            }
            self.backlog = None;
        }
    }

    fn poll_read(&mut self, stream: &mut Socket, missing: usize, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if stream.poll_read_ready(context)?.is_pending() {
            self.buffers = self.buffers.take().map(|buffers| buffers.shrunk_to_content(missing, self.read_size));
            return Poll::Pending;
        }
        self.poll_read_into_buffers(stream, missing, context)
    }

    fn poll_read_into_buffers(
        &mut self,
        stream: &mut Socket,
        missing: usize,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let mut buffers =
            self.buffers.take().unwrap_or_else(if self.was_long { Buffers::take_long } else { Buffers::take });
        buffers.reserve(missing, self.read_size);
        let room = buffers.input.capacity() - buffers.input.len();
        let result = stream.poll_read(&mut buffers.input, context);
        match &result {
            Poll::Ready(Ok(length)) => {
                self.read_size.learn(*length, room);
                let missing = missing.saturating_sub(*length);
                buffers.account(missing, self.read_size, &self.client, &*self.node);
                self.node.stats().input_bytes.add(*length as u64);
            }
            Poll::Ready(Err(_)) => {}
            Poll::Pending => buffers = buffers.shrunk_to_content(missing, self.read_size),
        }
        if buffers.input.is_empty() {
            buffers.give_back();
        } else {
            self.buffers = Some(buffers);
        }
        result
    }
}

impl Drop for ConnectionIo {
    fn drop(&mut self) {
        if let Some(backlog) = self.backlog.take()
            && backlog.len() >= LONG_BYTES
        {
            reclaim::later(backlog);
        }
    }
}

/// Notices that the other end has closed although earlier input is still unread. It registers a duplicate of the socket
/// with the event loop: the stream itself is always readable then, and so could not wait for the close.
struct CloseWatcher(io::Result<TcpStream>);

impl CloseWatcher {
    fn of(stream: &Socket) -> Self {
        Self(stream.tcp().as_fd().try_clone_to_owned().and_then(|socket| TcpStream::from_std(socket.into())))
    }

    /// Waits for the close; for ever if there was no descriptor for the duplicate.
    async fn comes(&self) {
        while let Ok(socket) = &self.0
            && let Ok(ready) = socket.ready(Interest::READABLE).await
        {
            if ready.is_read_closed() {
                return;
            }
            // Clears the readiness as if all had been read: the next event means more input or the close.
            let _ = socket.try_io(Interest::READABLE, || io::Result::<()>::Err(io::ErrorKind::WouldBlock.into()));
        }
        std::future::pending().await
    }
}
