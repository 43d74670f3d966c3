//! A client's socket, with or without TLS.
//!
//! A connection to the Unix socket is held in a `TcpStream`, too. Reading, writing, polling and closing are the same
//! system calls for both families, so commands pay for no distinction. Addresses and TCP's options do differ: only
//! `accept` asks for those.

use super::tls::{Tls, try_send};
use bytes::BytesMut;
use futures::FutureExt;
use socket2::SockRef;
use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::pin::pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A connection to a client.
pub(super) struct Socket {
    tcp: TcpStream,
    tls: Option<Box<Tls>>,
}

/// A socket that is registered with no event loop, so that it can move to another core.
pub(super) struct DetachedSocket {
    tcp: std::net::TcpStream,
    tls: Option<Box<Tls>>,
}

impl DetachedSocket {
    /// Registers the socket with the current core's event loop.
    pub fn attach(self) -> io::Result<Socket> {
        Ok(Socket { tcp: TcpStream::from_std(self.tcp)?, tls: self.tls })
    }
}

impl Socket {
    pub fn new(tcp: TcpStream, tls: Option<Box<Tls>>) -> Self {
        Self { tcp, tls }
    }

    /// Switches to TLS after the handshake.
    pub fn secure(&mut self, tls: Box<Tls>) {
        self.tls = Some(tls);
    }

    /// The common name in the client's certificate.
    pub fn client_name(&self) -> Option<Vec<u8>> {
        self.tls.as_ref()?.client_name()
    }

    pub fn tcp(&self) -> &TcpStream {
        &self.tcp
    }

    pub fn detach(self) -> io::Result<DetachedSocket> {
        Ok(DetachedSocket { tcp: self.tcp.into_std()?, tls: self.tls })
    }

    /// Writes as much as the kernel accepts without blocking.
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.try_write_pieces(&mut [IoSlice::new(bytes)])
    }

    /// [`Socket::try_write`] for bytes in several places.
    #[inline]
    pub fn try_write_pieces(&mut self, pieces: &mut [IoSlice<'_>]) -> io::Result<usize> {
        match &mut self.tls {
            None => try_send(&self.tcp, pieces),
            Some(tls) => tls.write(pieces, &mut |records| try_send(&self.tcp, records)),
        }
    }

    /// Like `try_write_pieces`, but also if the socket has not been reported writable.
    pub fn send(&mut self, pieces: &mut [IoSlice<'_>]) -> io::Result<usize> {
        let socket = SockRef::from(&self.tcp);
        match &mut self.tls {
            None => socket.send_vectored(pieces),
            Some(tls) => tls.write(pieces, &mut |records| socket.send_vectored(records)),
        }
    }

    /// Ready when the socket is writable.
    pub fn poll_write_ready(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tcp.poll_write_ready(context)
    }

    /// Ready when all buffered output has been written.
    pub fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.tls.as_mut().map_or(Poll::Ready(Ok(())), |tls| tls.poll_flush(&self.tcp, context))
    }

    /// Ready when there is input or EOF.
    pub fn poll_read_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.tls {
            None => self.tcp.poll_read_ready(context),
            Some(tls) => tls.poll_read_ready(&self.tcp, context),
        }
    }

    /// The bytes that have arrived and were not read yet.
    pub fn unread_bytes(&self) -> usize {
        rustix::io::ioctl_fionread(&self.tcp).map_or(0, |bytes| bytes as usize)
    }

    /// Whether the client has closed the connection, and all that it has sent before was read.
    pub fn has_ended(&self) -> bool {
        /// The record that ends TLS is at most this long, and one with a command is longer.
        const CLOSE_NOTIFY_BYTES: usize = 31;
        let ready = self.tcp.ready(tokio::io::Interest::READABLE).now_or_never();
        ready.is_some_and(|ready| ready.is_ok_and(|ready| ready.is_read_closed()))
            && self.unread_bytes() <= if self.tls.is_some() { CLOSE_NOTIFY_BYTES } else { 0 }
    }

    /// Waits for the first byte or EOF.
    pub async fn first_byte(&mut self) -> io::Result<()> {
        match &mut self.tls {
            // The readiness of a new socket may be spurious, so peek.
            None => self.tcp.peek(&mut [0]).await.map(drop),
            Some(tls) => poll_fn(|context| tls.poll_first_byte(&mut self.tcp, context)).await,
        }
    }

    /// Appends input to `buffer`, up to its capacity; 0 bytes mean EOF.
    pub fn poll_read(&mut self, buffer: &mut BytesMut, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        match &mut self.tls {
            None => pin!(self.tcp.read_buf(buffer)).poll(context),
            Some(tls) => tls.poll_read(&mut self.tcp, buffer, context),
        }
    }

    /// Closes the write side.
    pub async fn shutdown(&mut self) -> io::Result<()> {
        if let Some(tls) = &mut self.tls {
            tls.queue_close_notify();
            poll_fn(|context| tls.poll_flush(&self.tcp, context)).await?;
        }
        self.tcp.shutdown().await
    }

    /// Reads input that will be discarded, without decrypting it.
    pub async fn discard(&mut self, rest: &mut [u8]) -> io::Result<usize> {
        self.tcp.read(rest).await
    }
}
