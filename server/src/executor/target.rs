//! The connection to the server that MIGRATE sends to. No step on it may take longer than the timeout.

use bytes::{Buf, BytesMut};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Bytes that the server must accept within one timeout (Redis: 64 KiB).
const PIECE_BYTES: usize = 64 * 1024;
/// Longest reply line that is accepted.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// A failure of the connection, in Redis's words.
#[derive(Debug, thiserror::Error, PartialEq, Eq, Clone, Copy)]
pub(super) enum TargetError {
    #[error("IOERR error or timeout connecting to the client")]
    Connecting,
    #[error("IOERR error or timeout writing to target instance")]
    Writing,
    /// No reply came, or a line that is too long.
    #[error("IOERR error or timeout reading to target instance")]
    Reading,
}

pub(super) struct MigrateTarget {
    stream: TcpStream,
    input: BytesMut,
    step_timeout: Duration,
}

impl MigrateTarget {
    pub async fn connect(host: &[u8], port: Option<u16>, step_timeout: Duration) -> Result<Self, TargetError> {
        let (Ok(host), Some(port)) = (std::str::from_utf8(host), port) else { return Err(TargetError::Connecting) };
        let connected = timeout(step_timeout, TcpStream::connect((host, port))).await;
        let stream = connected.ok().and_then(Result::ok).ok_or(TargetError::Connecting)?;
        stream.set_nodelay(true).map_err(|_| TargetError::Connecting)?;
        Ok(Self { stream, input: BytesMut::new(), step_timeout })
    }

    /// Sends one command.
    pub async fn send<'a>(&mut self, words: impl IntoIterator<Item = &'a [u8]>) -> Result<(), TargetError> {
        let words: Vec<&[u8]> = words.into_iter().collect();
        let mut output = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            output.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
            if word.len() > PIECE_BYTES {
                // Long arguments are not copied.
                self.write(&output).await?;
                output.clear();
                self.write(word).await?;
            } else {
                output.extend_from_slice(word);
            }
            output.extend_from_slice(b"\r\n");
        }
        self.write(&output).await
    }

    async fn write(&mut self, bytes: &[u8]) -> Result<(), TargetError> {
        for piece in bytes.chunks(PIECE_BYTES) {
            match timeout(self.step_timeout, self.stream.write_all(piece)).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => return Err(TargetError::Writing),
            }
        }
        Ok(())
    }

    /// Reads the next reply. The inner result is an error reply, without the `-`.
    pub async fn answer(&mut self) -> Result<Result<(), Vec<u8>>, TargetError> {
        let mut searched = 0;
        loop {
            if let Some(at) = memchr::memchr(b'\n', &self.input[searched..]) {
                let line = self.input.split_to(searched + at);
                self.input.advance(1);
                let line = line.strip_suffix(b"\r").unwrap_or(&line);
                return Ok(line.strip_prefix(b"-").map_or(Ok(()), |error| Err(error.to_vec())));
            }
            searched = self.input.len();
            if searched > LINE_BYTES_MAX {
                return Err(TargetError::Reading);
            }
            match timeout(self.step_timeout, self.stream.read_buf(&mut self.input)).await {
                Ok(Ok(1..)) => {}
                Ok(Ok(0) | Err(_)) | Err(_) => return Err(TargetError::Reading),
            }
        }
    }
}
