//! The bodies of requests and responses.

use super::Refusal;
use http_body_util::BodyExt;
use hyper::body::{Body, Bytes, Frame, Incoming, SizeHint};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// The longest gap in a body. Other requests may be waiting for its memory.
const STALL: Duration = Duration::from_secs(10);

/// The body of a request. It takes memory only while it is read, and as the bytes arrive.
pub struct RequestBody {
    /// `None` once it has ended.
    incoming: Option<Incoming>,
    bytes: Vec<u8>,
    bytes_max: usize,
}

impl RequestBody {
    /// # Errors
    /// If the announced length exceeds `bytes_max`.
    pub fn new(incoming: Incoming, bytes_max: usize) -> Result<Self, Refusal> {
        if incoming.size_hint().lower() > bytes_max as u64 {
            return Err(too_long(bytes_max));
        }
        Ok(Self { incoming: Some(incoming), bytes: Vec::new(), bytes_max })
    }

    /// An upper bound of its length. If none was announced, about `short_bytes` are read to see whether it ends there.
    ///
    /// # Errors
    /// If it is incomplete or too long.
    pub async fn length_max(&mut self, short_bytes: usize) -> Result<usize, Refusal> {
        if let Some(announced) = self.incoming.as_ref().and_then(|incoming| incoming.size_hint().exact()) {
            return Ok(announced as usize);
        }
        self.read_beyond(short_bytes).await?;
        Ok(if self.incoming.is_none() { self.bytes.len() } else { self.bytes_max })
    }

    /// # Errors
    /// If it is incomplete or too long.
    pub async fn read(mut self) -> Result<Vec<u8>, Refusal> {
        self.read_beyond(self.bytes_max).await?;
        Ok(self.bytes)
    }

    async fn read_beyond(&mut self, length: usize) -> Result<(), Refusal> {
        while let Some(incoming) = self.incoming.as_mut().filter(|_| self.bytes.len() <= length) {
            let stalled = |_| Refusal::new(408, format!("no part of the body arrived for {} seconds", STALL.as_secs()));
            match tokio::time::timeout(STALL, incoming.frame())
                .await
                .map_err(stalled)?
                .map(|frame| frame.map(|frame| frame.into_data().unwrap_or_default()))
            {
                None => self.incoming = None,
                // Chunks are copied at once. A list of them could take many times their length.
                Some(Ok(data)) if self.bytes.len() + data.len() <= self.bytes_max => self.bytes.extend(&data[..]),
                Some(_) => return Err(too_long(self.bytes_max)),
            }
        }
        Ok(())
    }
}

fn too_long(bytes_max: usize) -> Refusal {
    Refusal::new(413, format!("the commands are incomplete, or longer than {bytes_max} bytes"))
}

/// The body of a response: either whole, or streamed by a [`BodySender`].
pub struct ResponseBody {
    whole: Option<Bytes>,
    chunks: Option<mpsc::Receiver<Bytes>>,
    /// `None` for an endless stream.
    bytes_left: Option<usize>,
}

impl ResponseBody {
    /// A body of `length` bytes, or an endless one. Dropping the sender before its end aborts the response.
    pub fn streamed(length: Option<usize>) -> (BodySender, Self) {
        let (sender, chunks) = mpsc::channel(1);
        (BodySender(sender), Self { whole: None, chunks: Some(chunks), bytes_left: length })
    }
}

impl From<Vec<u8>> for ResponseBody {
    fn from(bytes: Vec<u8>) -> Self {
        Self { bytes_left: Some(bytes.len()), whole: Some(bytes.into()), chunks: None }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if self.is_end_stream() {
            return Poll::Ready(None);
        }
        let chunk = match &mut self.chunks {
            Some(chunks) => ready!(chunks.poll_recv(context)),
            None => self.whole.take(),
        };
        let Some(chunk) = chunk else { return Poll::Ready(Some(Err(io::ErrorKind::ConnectionAborted.into()))) };
        self.bytes_left = self.bytes_left.map(|left| left.saturating_sub(chunk.len()));
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.bytes_left == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        self.bytes_left.map_or_else(SizeHint::default, |left| SizeHint::with_exact(left as u64))
    }
}

/// Writes a streamed body.
pub struct BodySender(mpsc::Sender<Bytes>);

/// hyper drops a chunk when it has written it, which wakes the sender.
struct Chunk {
    bytes: Vec<u8>,
    _written: oneshot::Sender<()>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl BodySender {
    /// Waits until the connection has taken `bytes`. Returns false if the response had ended before.
    pub async fn send(&self, bytes: Vec<u8>) -> bool {
        let (_written, until_written) = oneshot::channel();
        let is_open = self.0.send(Bytes::from_owner(Chunk { bytes, _written })).await.is_ok();
        let _ = until_written.await;
        is_open
    }

    /// Waits until the response has ended.
    pub async fn closed(&self) {
        self.0.closed().await;
    }
}
