//! Connections of `memcached-port`. They differ from others only in how input becomes commands, and replies output.

use super::buffers::{Buffers, KEPT_BYTES_MAX};
use super::connection::{BATCHED_BYTES_MAX, Connection, End};
use super::reply_batching::yield_to_ready_tasks;
use super::socket::Socket;
use super::time_slices;
use super::waiting_batch::WaitingBatch;
use bytes::Buf;
use larder_engine::client::client_memory::ClientMemoryKind;
use larder_memcached::{Counters, Counts, Limits, Progress, Translator};
use larder_protocol::ProtocolVersion;
use larder_telemetry::Stats;
use std::pin::pin;

pub(super) struct Memcached {
    pub translator: Translator,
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
        Memcached { translator, .. }: &mut Memcached,
        mut buffers: Box<Buffers>,
        decoded: usize,
        stream: &mut Socket,
    ) -> Result<(Box<Buffers>, usize), End> {
        let mut at = 0;
        translator.take_flush().into_iter().for_each(|exptime| self.executor.expect_flush_all(exptime));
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
