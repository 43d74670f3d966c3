//! Decodes the replication stream of a source server.

use super::currency::until_replaced;
use super::link::Link;
use super::spool::Spool;
use super::status::Stream;
use crate::endpoint::server::Server;
use bytes::{Bytes, BytesMut};
use larder_protocol::{CommandBatch, Limits, RequestDecoder};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// Pause before a lost server is tried again.
const PAUSE: Duration = Duration::from_secs(1);
/// Maximum writes per batch.
const BATCH: usize = 1024;
/// Maximum value size, above any server's default limit.
const VALUE_BYTES_MAX: u32 = 2 << 30;

/// The writes of a server, in order. A lost connection is reopened and resumes at its offset.
pub(super) struct WriteStream {
    spool: Arc<Spool>,
    receiver: JoinHandle<()>,
    /// Writes that were not taken yet; the last one may be incomplete.
    buffer: BytesMut,
    decoder: RequestDecoder,
    batch: CommandBatch,
}

/// A batch of writes.
pub(super) struct Writes {
    /// The arguments of each write.
    pub commands: Vec<Vec<Bytes>>,
    /// The batch's length in the replication stream.
    pub bytes: u64,
}

impl WriteStream {
    /// Starts receiving the stream that follows the snapshot. A large backlog spills to files in `directory`.
    pub fn begin(source: Server, link: Link, directory: &Path, stream: Arc<Stream>) -> Self {
        let spool = Arc::new(Spool::new(directory));
        let receiver = tokio::spawn(receive(source, link, Arc::clone(&spool), stream));
        let limits = Limits { bulk_bytes_max: VALUE_BYTES_MAX, command_bytes_max: u32::MAX, ..Limits::default() };
        let (buffer, batch) = (BytesMut::new(), CommandBatch::default());
        Self { spool, receiver, buffer, decoder: RequestDecoder::new(limits), batch }
    }

    /// Waits for the next writes. Cancel safe.
    ///
    /// # Errors
    /// If the server cannot resume at the offset, so that a full sync is needed.
    pub async fn next(&mut self) -> Result<Writes, String> {
        loop {
            let decoded = self.decoder.decode(&self.buffer, &mut self.batch, BATCH);
            let length = decoded.map_err(|error| format!("its replication stream is invalid: {error}"))?;
            if length > 0 {
                let bytes = self.buffer.split_to(length).freeze();
                let commands = self.batch.iter(&bytes);
                let commands = commands.map(|args| args.iter().map(|arg| bytes.slice_ref(arg)).collect()).collect();
                return Ok(Writes { commands, bytes: length as u64 });
            }
            let more = self.spool.next().await?;
            self.buffer.extend_from_slice(&more);
        }
    }
}

impl Drop for WriteStream {
    fn drop(&mut self) {
        self.receiver.abort();
    }
}

async fn receive(mut source: Server, mut link: Link, spool: Arc<Spool>, stream: Arc<Stream>) {
    loop {
        let lost = tokio::select! {
            lost = link.receive(&spool, &stream.received, &stream.repeated) => lost.to_string(),
            // A deposed primary keeps its link open for some seconds.
            reason = until_replaced(&stream, &source) => reason,
        };
        *stream.trouble.lock() = Some(lost);
        link = loop {
            tokio::time::sleep(PAUSE).await;
            source = stream.primary.locate().await;
            match Link::open(&source, Some(&link.place)).await {
                Ok(next) if next.is_whole => {
                    return spool.end(format!("{} does not remember all of its writes since then", source.address));
                }
                Ok(next) => break next,
                Err(error) => *stream.trouble.lock() = Some(error.to_string()),
            }
        };
        link.place.history.clone_into(&mut stream.history.lock());
        *stream.trouble.lock() = None;
    }
}
