//! Connections of `memcached-port`. They differ from others only in how input becomes commands, and replies output.

use super::buffers::{Buffers, KEPT_BYTES_MAX};
use super::connection::{BATCHED_BYTES_MAX, Connection, End};
use super::reply_batching::yield_to_ready_tasks;
use super::socket::Socket;
use super::time_slices;
use super::waiting_batch::WaitingBatch;
use crate::executor::ClientExecutor;
use bytes::Buf;
use larder_base::clock;
use larder_engine::client::client_memory::ClientMemoryKind;
use larder_memcached::{Counters, Counts, Limits, Progress, Translator};
use larder_protocol::{CommandBatch, ProtocolVersion, ReplyBuffer};
use larder_telemetry::Stats;
use parking_lot::Mutex;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::AbortHandle;

/// A greater delay is a Unix time.
const RELATIVE_SECONDS_MAX: u64 = 30 * 24 * 3600;

/// The timer of a node's delayed `flush_all`. As in memcached, the next `flush_all` replaces it.
#[derive(Default)]
pub(super) struct FlushTimer(Mutex<Option<AbortHandle>>);

pub(super) struct Memcached {
    pub translator: Translator,
    pub flush_timer: Arc<FlushTimer>,
}

struct NodeCounters<'a>(&'a Stats);

impl Counters for NodeCounters<'_> {
    fn add(&mut self, counts: &Counts) {
        for (counter, count) in self.0.memcached.iter().zip(counts).filter(|(_, count)| **count > 0) {
            counter.add(*count);
        }
    }

    fn totals(&self) -> Counts {
        self.0.memcached.each_ref().map(|counter| counter.get())
    }
}

impl FlushTimer {
    /// Replaces the timer, if the client may flush. Replies unless `exptime` is 0, for which the command has run.
    fn set(&self, executor: &ClientExecutor, exptime: u64, replies: &mut ReplyBuffer) {
        let mut batch = CommandBatch::default();
        batch.push(&[b"FLUSHDB", b"ASYNC"]);
        let (delegate, mut refusal) = (executor.delegate(batch.args(&[], 0)), ReplyBuffer::default());
        let replies = if exptime == 0 { &mut refusal } else { replies };
        let mut delegate = match delegate {
            Ok(delegate) => delegate,
            Err(rejection) => return rejection.write(batch.args(&[], 0), replies),
        };
        let delay_ms = (exptime.min(u32::MAX.into()) * 1000).saturating_sub(if exptime > RELATIVE_SECONDS_MAX {
            clock::unix_ms()
        } else {
            0
        });
        let flush = async move {
            tokio::time::sleep(Duration::from_millis(delay_ms)).await;
            let mut reply = ReplyBuffer::default();
            while delegate.execute(&[], &batch, 0, &mut reply).await == 0 && delegate.is_parked() {
                delegate.finish_wait(&mut reply).await;
            }
            if reply.as_slice().starts_with(b"-") {
                tracing::warn!(error = %reply.as_slice().escape_ascii(), "a delayed flush_all has failed");
            }
        };
        let timer = (exptime > 0).then(|| tokio::spawn(flush).abort_handle());
        std::mem::replace(&mut *self.0.lock(), timer).iter().for_each(AbortHandle::abort);
        replies.ok();
    }
}

impl Drop for FlushTimer {
    fn drop(&mut self) {
        if let Some(timer) = self.0.get_mut().take().filter(|timer| !timer.is_finished()) {
            tracing::warn!("a delayed flush_all is dropped, since this node stops");
            timer.abort();
        }
    }
}

impl Connection {
    /// Executes every complete request that was read.
    pub(super) async fn handle_memcached(&mut self, memcached: &mut Memcached, stream: &mut Socket) -> Result<(), End> {
        while let Some(mut buffers) = self.connection_io.buffers.take() {
            let is_authenticated = self.executor.session().authenticated;
            let limits =
                Limits { is_authenticated, item_bytes_max: self.node.settings().live().item_bytes_max() as usize };
            self.connection_io.authenticated = is_authenticated;
            let decoded = memcached.translator.decode(&buffers.input, limits, &mut buffers.batch);
            self.connection_io.read_size.note_batch(decoded);
            if decoded > KEPT_BYTES_MAX {
                self.client.memory.set(ClientMemoryKind::Query, 0);
            }
            let (mut buffers, answered) = self.answer_batch(memcached, buffers, decoded, stream).await?;
            buffers.input.advance(answered);
            let rest = buffers.input.len();
            match rest {
                0 => buffers.give_back(),
                _ => self.connection_io.buffers = Some(buffers),
            }
            self.missing_bytes = memcached.translator.missing_bytes();
            if rest == 0 || decoded == 0 {
                break;
            }
            // A client that streams requests must not keep the core.
            if decoded > BATCHED_BYTES_MAX {
                tokio::task::yield_now().await;
            }
        }
        Ok(())
    }

    /// Runs the commands for `decoded` bytes of input, and sends the responses. Returns how much input they answer.
    async fn answer_batch(
        &mut self,
        Memcached { translator, flush_timer, .. }: &mut Memcached,
        mut buffers: Box<Buffers>,
        decoded: usize,
        stream: &mut Socket,
    ) -> Result<(Box<Buffers>, usize), End> {
        let mut at = 0;
        loop {
            let (mut replies, mut has_waited) = (Buffers::take(), false);
            if at < buffers.batch.len() {
                let mut waiting = WaitingBatch::new(&buffers.input, decoded, &buffers.batch, ProtocolVersion::Resp2);
                waiting.take_turn(&mut self.connection_io, stream).await?;
                let work =
                    pin!(self.executor.execute(&buffers.input[..decoded], &buffers.batch, at, &mut replies.output));
                at = waiting.wait(work, &mut self.connection_io, stream).await?;
                has_waited = waiting.has_waited;
            }
            time_slices::note_batch(self.executor.last_boot_ns());
            if at == buffers.batch.len()
                && let Some(exptime) = translator.take_flush()
            {
                flush_timer.set(&self.executor, exptime, &mut replies.output);
            }
            let counters = &mut NodeCounters(self.node.stats());
            let progress =
                translator.encode(&buffers.input, replies.output.as_slice(), counters, buffers.output.bytes_mut());
            replies.give_back();
            if let Progress::Done(answered) = progress
                && self.executor.has_failed_write()
            {
                self.follow_failed_write(answered, buffers.input.len() - answered + stream.unread_bytes());
            }
            self.connection_io.was_long = decoded.max(buffers.output.len()) > KEPT_BYTES_MAX;
            if !has_waited && !buffers.output.is_empty() && decoded + buffers.output.len() <= BATCHED_BYTES_MAX {
                yield_to_ready_tasks().await;
            }
            self.executor.until_logged().await;
            self.connection_io.write(stream, &mut buffers.output).await?;
            if self.executor.is_parked() {
                // CLIENT PAUSE holds the next command.
                self.connection_io.buffers = Some(buffers);
                Box::pin(self.wait(stream)).await?;
                buffers = self.connection_io.buffers.take().ok_or(End::Lost)?;
            }
            match progress {
                _ if self.executor.is_closing() => return Err(End::Closing),
                Progress::Close => return Err(End::Closing),
                Progress::Done(answered) => return Ok((buffers, answered)),
                Progress::Pending => {}
            }
        }
    }
}
