//! The loop of one connection: read, decode, execute, write.

use super::buffers::{Buffers, KEPT_BYTES_MAX};
use super::connection_io::ConnectionIo;
use super::core_balancer::CoreAssignment;
use super::memcached::Memcached;
use super::peer_probe;
use super::reply_batching::yield_to_ready_tasks;
use super::socket::Socket;
use super::time_slices;
use super::tls_detection::TlsDetector;
use super::waiting_batch::WaitingBatch;
use crate::executor::ClientExecutor;
use bytes::{Buf, BytesMut};
use larder_base::limits;
use larder_engine::client::client_memory::{
    ClientMemoryKind, LARGE_BYTES, LONG_BYTES, UNAUTHENTICATED_COMMAND_BYTES_MAX, UnauthenticatedInput,
};
use larder_engine::client::inbox::Inbox;
use larder_engine::client::{Activity, Client};
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::node::NodePort;
use larder_protocol::{Limits, ReplyBuffer, RequestDecoder};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// After the last reply, up to this much input is read and discarded, so that the close does not cut that reply off.
const LINGER_BYTES_MAX: usize = 1024 * 1024;
/// Time limit for discarding that input.
const LINGER: Duration = Duration::from_millis(200);

/// Longest command, whatever `client-query-buffer-limit` says.
const COMMAND_BYTES_MAX: u32 = 1 << 30;
/// Approximate size of one write of pub/sub messages. The subscriber's commands run between the writes.
const MESSAGE_BYTES_AT_ONCE: usize = 64 * 1024;
/// How often a subscriber's task yields to others before it sends messages, so that publishers with commands ready can
/// add theirs. On an idle core that takes no time; on a busy one it saves system calls.
const GATHERING_TURNS: usize = 3;
/// After a message with many subscribers, the following ones are batched for this long. A single message is not
/// delayed.
const GATHERING_TIME: Duration = Duration::from_millis(1);
/// Input size from which the connection yields between batches. So much input accumulates only if the client kept
/// sending while one of its commands was blocked.
const LONG_INPUT_BYTES: usize = 256 * 1024;
/// The replies to a longer batch are sent at once, while its buffers are in the CPU cache.
pub(super) const BATCHED_BYTES_MAX: usize = 8 * 1024;
/// A longer batch of more commands than this yields after its replies are written.
const STREAMED_COMMANDS_MIN: usize = 16;

/// The state of a connection's task.
pub(super) struct Connection {
    pub node: Arc<dyn NodePort>,
    pub client: Arc<Client>,
    pub executor: ClientExecutor,
    decoder: RequestDecoder,
    /// Set on `memcached-port`, except while it is in use. It takes the place of the decoder.
    pub memcached: Option<Box<Memcached>>,
    /// What the value that is arriving there still lacks.
    pub missing_bytes: usize,
    arriving: PartialCommand,
    pub connection_io: ConnectionIo,
    /// Held while an incomplete command of an unauthenticated client is kept.
    unauthenticated_permit: Option<UnauthenticatedInput>,
    /// TLS detection, until the first byte has arrived, on a port that also accepts TLS.
    tls_detection: Option<TlsDetector>,
    /// The input that remains of a pipeline in which a write has failed.
    failed_pipeline_bytes: usize,
    /// Whether the first bytes have yet to arrive.
    is_new: bool,
}

/// The handling of a partially received command.
#[derive(Clone, Copy)]
enum PartialCommand {
    /// It is buffered. The length of its longest argument is estimated by the most bytes that any argument has lacked.
    Kept { longest_bytes: usize },
    /// It is too long for the memory limit: its bytes are dropped as they come, and it is answered OOM.
    Discarded,
}

impl PartialCommand {
    const NONE: Self = Self::Kept { longest_bytes: 0 };
}

/// Why a connection ends.
pub(super) enum End {
    /// The other end closed, or the socket failed.
    Lost,
    /// No more commands are executed: the connection closes once the waiting replies are sent.
    Closing,
    /// It continues on another core.
    Moves(CoreAssignment),
}

impl Connection {
    pub fn new(node: Arc<dyn NodePort>, executor: ClientExecutor, tls_detection: Option<TlsDetector>) -> Self {
        let client = Arc::clone(&executor.session().client);
        let connection_io = ConnectionIo::new(Arc::clone(&node), Arc::clone(&client));
        Self {
            node,
            client,
            executor,
            memcached: None,
            missing_bytes: 0,
            decoder: RequestDecoder::default(),
            arriving: PartialCommand::NONE,
            connection_io,
            unauthenticated_permit: None,
            tls_detection,
            failed_pipeline_bytes: 0,
            is_new: true,
        }
    }

    /// Serves until either end closes, or until CLIENT KILL or a shutdown interrupts it. Returns the new core
    /// assignment if the connection must migrate; none of its commands is in flight then.
    pub async fn run(&mut self, stream: &mut Socket, place: &mut CoreAssignment) -> Option<CoreAssignment> {
        let client = Arc::clone(&self.client);
        tokio::select! {
            biased;
            () = client.until_interrupted() => None,
            end = self.serve_to_the_end(stream, place) => match end {
                End::Lost => None,
                End::Closing => {
                    self.node.clients().unsubscribe_all(&client);
                    let _ = tokio::time::timeout(LINGER, linger(stream)).await;
                    None
                }
                End::Moves(place) => Some(place),
            }
        }
    }

    async fn serve_to_the_end(&mut self, stream: &mut Socket, place: &mut CoreAssignment) -> End {
        let end = self.serve(stream, place).await;
        if matches!(end, End::Closing) && self.connection_io.is_behind() {
            Box::pin(self.connection_io.drain(stream)).await;
        }
        end
    }

    async fn serve(&mut self, stream: &mut Socket, place: &mut CoreAssignment) -> End {
        loop {
            if self.is_new
                && let Err(end) = self.inspect_first_bytes(stream).await
            {
                return end;
            }
            let handled = match self.memcached.take() {
                None => self.handle_input(stream).await,
                Some(mut memcached) => {
                    let handled = self.handle_memcached(&mut memcached, stream).await;
                    self.memcached = Some(memcached);
                    handled
                }
            };
            if let Err(end) = handled {
                return end;
            }
            if !self.connection_io.is_behind() {
                self.client.set_activity(Activity::Reading);
            }
            if self.client.is_closing() {
                return End::Closing;
            }
            if !self.keep_rest() {
                return End::Lost;
            }
            if let Some(better) = place.better() {
                return End::Moves(better);
            }
            let missing = self.decoder.missing_bytes() + self.missing_bytes;
            if self.connection_io.is_behind() {
                match Box::pin(self.connection_io.read_on(stream, missing)).await {
                    Ok(()) => {}
                    Err(end) => return end,
                }
            } else if self.client.inbox().is_some() {
                match Box::pin(self.read_or_deliver(stream, missing)).await {
                    Ok(()) => {}
                    Err(end) => return end,
                }
            } else if matches!(self.connection_io.read_while_no_inbox(stream, missing).await, Some(Ok(0) | Err(_))) {
                return End::Lost;
            }
            self.client.set_activity(Activity::Working);
        }
    }

    /// Inspects the first bytes, once they have arrived. They may begin TLS, or come from a node that wants to join.
    async fn inspect_first_bytes(&mut self, stream: &mut Socket) -> Result<(), End> {
        let Some(buffers) = self.connection_io.buffers.as_ref().filter(|buffers| !buffers.input.is_empty()) else {
            return Ok(());
        };
        self.is_new = false;
        if let Some(answer) = peer_probe::answer(&buffers.input, self.node.settings()) {
            let _ = stream.try_write(answer.as_bytes());
            return Err(End::Lost);
        }
        if self.tls_detection.is_some() { Box::pin(self.detect_tls(stream)).await } else { Ok(()) }
    }

    /// Starts TLS if the client does.
    async fn detect_tls(&mut self, stream: &mut Socket) -> Result<(), End> {
        let (Some(tls_detection), Some(buffers)) = (self.tls_detection.take(), self.connection_io.buffers.take())
        else {
            return Ok(());
        };
        let passed = if TlsDetector::is_secure(&buffers.input) {
            // Thousands of clients may wait for a handshake, so they hold no buffers meanwhile.
            let records = buffers.input.to_vec();
            buffers.give_back();
            let secured = tls_detection.secure(stream, records, &self.client, &*self.node).await;
            self.executor.take_certificate(stream.client_name());
            secured
        } else {
            let passed = TlsDetector::pass_plain(stream, &buffers.input, &self.client, &*self.node);
            self.connection_io.buffers = Some(buffers);
            passed
        };
        passed.map_err(|error| {
            larder_base::debug!(client = self.client.id, %error, "a client was not admitted");
            End::Lost
        })
    }

    /// Sends the messages that wait for a subscriber, then waits until there is input or another message.
    async fn read_or_deliver(&mut self, stream: &mut Socket, missing: usize) -> Result<(), End> {
        let client = Arc::clone(&self.client);
        let inbox = client.open_inbox();
        let mut gathers_until = None;
        if !inbox.is_empty() {
            self.deliver(stream, inbox).await?;
            gathers_until = (inbox.was_among_many() && inbox.is_empty()).then(|| Instant::now() + GATHERING_TIME);
            if self.connection_io.is_behind() {
                return Ok(());
            }
            client.set_activity(Activity::Reading);
            if client.is_closing() {
                return Err(End::Closing);
            }
        }
        let messages = async {
            inbox.arrives().await;
            if let Some(until) = gathers_until.filter(|until| *until > Instant::now()) {
                tokio::time::sleep_until(until).await;
            }
        };
        tokio::select! {
            biased;
            read = self.connection_io.read(stream, missing) => match read {
                Ok(0) | Err(_) => Err(End::Lost),
                Ok(_) => Ok(()),
            },
            () = messages => Ok(()),
        }
    }

    /// Sends pending pub/sub messages, as many as fit into a buffer.
    async fn deliver(&mut self, stream: &mut Socket, inbox: &Inbox) -> Result<(), End> {
        for _ in 0..GATHERING_TURNS {
            tokio::task::yield_now().await;
        }
        let mut buffers = Buffers::take();
        buffers.output.set_version(self.executor.session().version);
        inbox.take(&mut buffers.output, MESSAGE_BYTES_AT_ONCE);
        let written = self.connection_io.write(stream, &mut buffers.output).await;
        buffers.give_back();
        written
    }

    /// Accounts for the incomplete command that stays in the buffer. False: the client is not authenticated, and the
    /// node already keeps as many incomplete commands of such clients as it allows.
    fn keep_rest(&mut self) -> bool {
        let (missing, read_size) = (self.decoder.missing_bytes() + self.missing_bytes, self.connection_io.read_size);
        let rest = self.connection_io.buffers.as_mut().map_or(0, |buffers| {
            buffers.account(missing, read_size, &self.client, &*self.node);
            buffers.input.len()
        });
        if rest == 0 {
            self.client.memory.set(ClientMemoryKind::Query, 0);
        }
        if rest == 0 || self.executor.session().authenticated {
            self.unauthenticated_permit = None;
        } else if self.unauthenticated_permit.is_none() {
            self.unauthenticated_permit = self.node.clients().unauthenticated.place();
            if self.unauthenticated_permit.is_none() {
                larder_base::debug!(
                    client = self.client.id,
                    "closing an unauthenticated client: too many others also stopped in the middle of a command"
                );
                return false;
            }
        }
        true
    }

    /// Decides whether to keep the incomplete command, of which `held` bytes have arrived. It may have one value of up
    /// to `maxmemory`; all the rest has to fit into the limit of a request.
    fn admit_arriving(&mut self, held: usize) {
        let PartialCommand::Kept { longest_bytes } = self.arriving else { return };
        let (live, missing) = (self.node.settings().live(), self.decoder.missing_bytes());
        let longest_bytes = longest_bytes.max(missing);
        let (bytes, bytes_max) = (held + missing + self.decoder.memory_bytes(), request_bytes_max(live));
        let is_too_long = live.maxmemory() > 0
            && bytes > bytes_max
            && (bytes as u64 > live.maxmemory() || bytes.saturating_sub(longest_bytes) > bytes_max);
        self.arriving = if is_too_long { PartialCommand::Discarded } else { PartialCommand::Kept { longest_bytes } };
    }

    /// Drops what has arrived of a discarded command, and answers it if that was all. A command that breaks the
    /// protocol ends there, too; the decoder reports that next.
    fn discard(&mut self, buffers: &mut Buffers) {
        let discarded = self.decoder.discard(&buffers.input);
        if let Ok((bytes, is_complete)) = discarded {
            buffers.input = BytesMut::from(&buffers.input[bytes..]);
            if !is_complete {
                return;
            }
            self.executor.refuse_discarded(&mut buffers.output);
        }
        self.arriving = PartialCommand::NONE;
    }

    /// Gives the decoder the limits that apply now. Returns how many commands the next batch may have.
    #[inline]
    fn set_input_limits(&mut self) -> usize {
        let authenticated = self.executor.session().authenticated;
        self.decoder.set_authenticated(authenticated);
        self.connection_io.authenticated = authenticated;
        let bulk_bytes_max = self.node.settings().live().bulk_bytes_max();
        let bulk_bytes_max = u32::try_from(bulk_bytes_max).unwrap_or(u32::MAX).min(COMMAND_BYTES_MAX);
        let configured = self.node.settings().live().command_bytes_max().min(COMMAND_BYTES_MAX.into()) as u32;
        let command_bytes_max = if authenticated { configured } else { UNAUTHENTICATED_COMMAND_BYTES_MAX };
        let inline_bytes_max = Limits::default().inline_bytes_max.min(command_bytes_max);
        self.decoder.set_limits(Limits { bulk_bytes_max, command_bytes_max, inline_bytes_max, ..Limits::default() });
        // Before authentication commands are decoded one by one: AUTH lifts the limits for those behind it.
        if authenticated { limits::BATCH_COMMANDS_MAX } else { 1 }
    }

    /// Decodes complete commands into the batch, accounts for their memory, and returns their length in bytes. After a
    /// protocol error it returns `None`, with the error in the output.
    #[inline]
    fn decode_batch(&mut self, buffers: &mut Buffers, commands_max: usize) -> Option<usize> {
        let consumed = match self.decoder.decode(&buffers.input, &mut buffers.batch, commands_max) {
            Ok(consumed) => consumed,
            Err(error) => {
                if !self.executor.session().reply_mode.is_silent() {
                    error.reply(&mut buffers.output);
                }
                larder_base::debug!(client = self.client.id, %error, "closing a client that breaks the protocol");
                return None;
            }
        };
        let complete = buffers.batch.len();
        match consumed {
            0 => self.admit_arriving(buffers.input.len()),
            _ => self.arriving = PartialCommand::NONE,
        }
        if complete > 0 && consumed >= LARGE_BYTES as usize {
            // From now on the values that this input becomes are counted. Counting both would evict twice as much
            // as necessary.
            self.client.memory.set(ClientMemoryKind::Query, 0);
        }
        if complete > 0 && consumed >= LONG_BYTES {
            buffers.passing = Some(self.node.clients().account_running_command(buffers.input.capacity()));
        }
        Some(consumed)
    }

    /// Executes every complete command that was read.
    async fn handle_input(&mut self, stream: &mut Socket) -> Result<(), End> {
        while let Some(mut buffers) = self.connection_io.buffers.take() {
            let commands_max = self.set_input_limits();
            if let PartialCommand::Discarded = self.arriving {
                self.discard(&mut buffers);
                self.connection_io.write(stream, &mut buffers.output).await?;
                if let PartialCommand::Discarded = self.arriving {
                    self.connection_io.buffers = Some(buffers);
                    return Ok(());
                }
            }
            let Some(consumed) = self.decode_batch(&mut buffers, commands_max) else {
                self.connection_io.write(stream, &mut buffers.output).await?;
                return Err(End::Closing);
            };
            let complete = buffers.batch.len();
            self.connection_io.read_size.note_batch(consumed);
            let mut at = 0;
            while at < complete {
                let from = at;
                let has_waited = self.execute(&mut buffers, consumed, &mut at, stream).await?;
                self.connection_io.credit = self.executor.take_credit();
                debug_assert!(at > from || self.executor.is_parked() || self.executor.is_closing(), "it goes on");
                self.connection_io.was_long =
                    consumed.max(buffers.output.len()) > KEPT_BYTES_MAX || from > 0 && self.connection_io.was_long;
                let is_short = consumed + buffers.output.total_len() <= BATCHED_BYTES_MAX;
                if !has_waited && is_short {
                    yield_to_ready_tasks().await;
                }
                self.executor.until_logged().await;
                self.add_messages(&mut buffers.output);
                self.connection_io.write(stream, &mut buffers.output).await?;
                if self.executor.is_closing() {
                    return Err(End::Closing);
                }
                // A client that streams commands must not keep the core.
                if !has_waited && !is_short && complete > STREAMED_COMMANDS_MIN {
                    buffers.yield_output().await;
                }
                if at < complete && self.executor.is_parked() {
                    self.connection_io.buffers = Some(buffers);
                    self.wait(stream).await?;
                    buffers = self.connection_io.buffers.take().ok_or(End::Lost)?;
                }
            }
            // Buffers are kept only if they hold further input, also while a command waits.
            let rest = buffers.input.len() - consumed;
            if rest == 0 {
                buffers.give_back();
            } else {
                buffers.input.advance(consumed);
                self.connection_io.buffers = Some(buffers);
            }
            if self.executor.is_parked() {
                self.wait(stream).await?;
                continue;
            }
            // A protocol error after complete commands is reported by the next turn, when those are answered.
            if rest == 0 || complete == 0 && !matches!(self.arriving, PartialCommand::Discarded) {
                return Ok(());
            }
            if rest > LONG_INPUT_BYTES {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Runs the batch of `consumed` bytes from `at` on, and advances that. Returns whether a command had to wait.
    #[inline(always)]
    async fn execute(
        &mut self,
        buffers: &mut Buffers,
        consumed: usize,
        at: &mut usize,
        stream: &mut Socket,
    ) -> Result<bool, End> {
        let Buffers { input, batch, output, .. } = buffers;
        // The input and its copy in a sub-batch stay until the leader has answered, which may have to evict first.
        let _running =
            (consumed >= LARGE_BYTES as usize).then(|| self.node.clients().account_running_command(2 * consumed));
        let mut waiting = WaitingBatch::new(input, consumed, batch, self.executor.session().version);
        waiting.take_turn(&mut self.connection_io, stream).await?;
        *at = {
            let work = pin!(self.executor.execute(&input[..consumed], batch, *at, output));
            waiting.wait(work, &mut self.connection_io, stream).await?
        };
        time_slices::note_batch(self.executor.last_boot_ns());
        if self.executor.has_failed_write() && *at == batch.len() {
            self.follow_failed_write(consumed, input.len() - consumed + stream.unread_bytes());
        }
        Ok(waiting.has_waited)
    }

    /// Ends a batch of `consumed` bytes in a pipeline in which a write has failed. The pipeline extends over the input
    /// that had `arrived` when that write's batch ended.
    #[cold]
    pub(super) fn follow_failed_write(&mut self, consumed: usize, arrived: usize) {
        self.failed_pipeline_bytes = match self.failed_pipeline_bytes {
            0 => arrived,
            // Over TLS, the count includes the overhead of the records.
            bytes => bytes.saturating_sub(consumed).min(arrived),
        };
        self.executor.continue_pipeline(self.failed_pipeline_bytes > 0);
    }

    /// Waits until the parked command is answered, and sends the reply.
    pub async fn wait(&mut self, stream: &mut Socket) -> Result<(), End> {
        let mut output = ReplyBuffer::default();
        let (missing, had_failed) = (self.decoder.missing_bytes(), self.executor.has_failed_write());
        let (client, version) = (Arc::clone(&self.client), self.executor.session().version);
        let messages = async || match client.inbox() {
            Some(inbox) => inbox.arrives().await,
            None => std::future::pending().await,
        };
        {
            let mut finished = pin!(self.executor.finish_wait(&mut output));
            loop {
                tokio::select! {
                    biased;
                    () = &mut finished => break,
                    () = messages() => {}
                    // Returning drops the parked command, so that no item is taken for a client that has gone.
                    end = Box::pin(self.connection_io.watch(stream, missing)) => return Err(end),
                }
                let mut pushed = ReplyBuffer::new(version);
                client.open_inbox().take(&mut pushed, MESSAGE_BYTES_AT_ONCE);
                self.connection_io.write(stream, &mut pushed).await?;
            }
        }
        if self.executor.has_failed_write() && !had_failed {
            let buffered = self.connection_io.buffers.as_ref().map_or(0, |buffers| buffers.input.len());
            self.follow_failed_write(0, buffered + stream.unread_bytes());
        }
        self.executor.until_logged().await;
        self.add_messages(&mut output);
        self.connection_io.write(stream, &mut output).await
    }

    /// Appends pending push messages to the replies, so that a client with client-side caching never sees the reply to
    /// its own write without the invalidation.
    #[inline]
    fn add_messages(&mut self, output: &mut ReplyBuffer) {
        if let Some(inbox) = self.client.inbox()
            && !self.executor.is_parked()
        {
            self.executor.invalidate_own_writes();
            output.set_version(self.executor.session().version);
            inbox.take(output, output.len() + MESSAGE_BYTES_AT_ONCE);
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.node.clients().unregister(self.client.id);
    }
}

/// Shuts our side down and reads what the client was still sending. Closing with unread input would send a reset, which
/// may keep the client from reading the last replies.
async fn linger(stream: &mut Socket) -> io::Result<()> {
    stream.shutdown().await?;
    let mut left = LINGER_BYTES_MAX;
    // On the heap: an array would take up room in every connection's task all the time.
    let mut rest = vec![0; 4096];
    while left > 0 {
        match stream.discard(&mut rest).await? {
            0 => break,
            length => left = left.saturating_sub(length),
        }
    }
    Ok(())
}
