//! The writes of a server, as they come.

use super::link::Link;
use super::spool::Spool;
use super::status::Stream;
use bytes::{Bytes, BytesMut};
use larder_protocol::{CommandBatch, Limits, RequestDecoder};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// Pause before a lost server is tried again.
const PAUSE: Duration = Duration::from_secs(1);
/// Writes that are taken together.
const BATCH: usize = 1024;
/// Values may be longer than the setting of any server says by default.
const VALUE_BYTES_MAX: u32 = 2 << 30;

/// The writes of a server, in order. A lost connection is made again, and goes on where it was.
pub(super) struct Feed {
    spool: Arc<Spool>,
    receiver: JoinHandle<()>,
    /// Writes that were not taken yet; the last one may be incomplete.
    buffer: BytesMut,
    decoder: RequestDecoder,
    batch: CommandBatch,
}

/// Some writes.
pub(super) struct Writes {
    /// The arguments of each.
    pub commands: Vec<Vec<Bytes>>,
    /// How many bytes of the history they are.
    pub bytes: u64,
}

impl Feed {
    /// Receives what follows the items. Writes that nobody has taken yet wait in files in `directory` if they are many.
    pub fn begin(link: Link, directory: &Path, stream: Arc<Stream>) -> Self {
        let spool = Arc::new(Spool::new(directory));
        let receiver = tokio::spawn(receive(link, Arc::clone(&spool), stream));
        let limits = Limits { bulk_bytes_max: VALUE_BYTES_MAX, command_bytes_max: u32::MAX, ..Limits::default() };
        let (buffer, batch) = (BytesMut::new(), CommandBatch::default());
        Self { spool, receiver, buffer, decoder: RequestDecoder::new(limits), batch }
    }

    /// The next writes; waits for some. Nothing is lost if the call is dropped half-way.
    ///
    /// # Errors
    /// If the server cannot go on where it was: all has to be copied anew.
    pub async fn next(&mut self) -> Result<Writes, String> {
        loop {
            let decoded = self.decoder.decode(&self.buffer, &mut self.batch, BATCH);
            let length = decoded.map_err(|error| format!("its writes make no sense: {error}"))?;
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

impl Drop for Feed {
    fn drop(&mut self) {
        self.receiver.abort();
    }
}

async fn receive(mut link: Link, spool: Arc<Spool>, stream: Arc<Stream>) {
    loop {
        let lost = link.receive(&spool, &stream.received, &stream.repeated).await;
        *stream.trouble.lock() = Some(lost.to_string());
        link = loop {
            tokio::time::sleep(PAUSE).await;
            let source = stream.primary.locate().await;
            match source.link(Some(&link.place)).await {
                Ok(next) if next.is_whole => {
                    return spool.end(format!("{} does not remember all of its writes since then", source.address));
                }
                Ok(next) => break next,
                Err(error) => *stream.trouble.lock() = Some(error.to_string()),
            }
        };
        *stream.trouble.lock() = None;
    }
}
