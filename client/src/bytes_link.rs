//! A connection used as a raw byte stream.

use std::io;

use bytes::{Buf, BytesMut};
use tokio::io::Interest;

use crate::tls::Socket;

/// Size of one read.
const READ_BYTES: usize = 256 * 1024;

/// A raw byte stream to a server, for traffic other than commands and replies, such as a replication link. Created by
/// [`Connection::into_bytes`](crate::Connection::into_bytes).
#[derive(Debug)]
pub struct BytesLink {
    socket: Socket,
    /// Bytes received and not yet consumed.
    input: BytesMut,
}

impl BytesLink {
    pub(crate) fn new(socket: Socket, input: BytesMut) -> Self {
        Self { socket, input }
    }

    /// Reads the next bytes. The result is empty if the server has closed the connection. Cancel safe.
    ///
    /// # Errors
    /// If the connection is lost.
    pub async fn read(&mut self) -> io::Result<BytesMut> {
        while self.input.is_empty() {
            self.input.reserve(READ_BYTES);
            match self.socket.try_read(&mut self.input) {
                Ok(0) => break,
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.socket.ready(Interest::READABLE).await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(self.input.split())
    }

    /// Puts back the unconsumed end of the last read, to be read again.
    pub fn unread(&mut self, mut rest: BytesMut) {
        rest.unsplit(self.input.split());
        self.input = rest;
    }

    /// Sends bytes.
    ///
    /// # Errors
    /// If the connection is lost.
    pub async fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() || self.socket.has_unsent() {
            match self.socket.try_write(bytes) {
                Ok(count) => bytes.advance(count),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
            if !bytes.is_empty() || self.socket.has_unsent() {
                self.socket.ready(Interest::WRITABLE).await?;
            }
        }
        Ok(())
    }
}
