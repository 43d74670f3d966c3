//! The connection to the server that MIGRATE sends to. No step on it may take longer than the timeout.

use crate::resp::{self, Reply, ReplyDecoder};
use bytes::BytesMut;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Bytes that the server must accept within one timeout (Redis: 64 KiB).
const PIECE_BYTES: usize = 64 * 1024;

/// A failure of the connection, in Redis's words.
#[derive(Debug, thiserror::Error, PartialEq, Eq, Clone, Copy)]
pub enum TargetError {
    #[error("IOERR error or timeout connecting to the client")]
    Connecting,
    #[error("IOERR error or timeout writing to target instance")]
    Writing,
    /// No reply came, or one that is malformed or too long.
    #[error("IOERR error or timeout reading to target instance")]
    Reading,
}

pub struct MigrateTarget {
    stream: TcpStream,
    input: BytesMut,
    decoder: ReplyDecoder,
    step_timeout: Duration,
}

impl MigrateTarget {
    pub async fn connect(host: &[u8], port: Option<u16>, step_timeout: Duration) -> Result<Self, TargetError> {
        let (Ok(host), Some(port)) = (std::str::from_utf8(host), port) else { return Err(TargetError::Connecting) };
        let connected = timeout(step_timeout, TcpStream::connect((host, port))).await;
        let stream = connected.ok().and_then(Result::ok).ok_or(TargetError::Connecting)?;
        stream.set_nodelay(true).map_err(|_| TargetError::Connecting)?;
        Ok(Self { stream, input: BytesMut::new(), decoder: ReplyDecoder::default(), step_timeout })
    }

    /// Sends one command.
    pub async fn send<'a>(&mut self, words: impl IntoIterator<Item = &'a [u8]>) -> Result<(), TargetError> {
        let words: Vec<&[u8]> = words.into_iter().collect();
        if words.iter().all(|word| word.len() <= PIECE_BYTES) {
            return self.write(&resp::encode_command(&words)).await;
        }
        // The encoder would copy the long argument, which may have hundreds of megabytes.
        let mut output = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            output.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
            if word.len() > PIECE_BYTES {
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
        loop {
            match self.decoder.decode(&mut self.input).map_err(|_| TargetError::Reading)? {
                Some(Reply::Error(error)) => return Ok(Err(error.to_vec())),
                Some(Reply::Status(_) | Reply::Other) => return Ok(Ok(())),
                None => {}
            }
            match timeout(self.step_timeout, self.stream.read_buf(&mut self.input)).await {
                Ok(Ok(1..)) => {}
                Ok(Ok(0) | Err(_)) | Err(_) => return Err(TargetError::Reading),
            }
        }
    }
}
