//! The TLS state of a client connection.
//!
//! rustls turns records into bytes and back, and never touches the socket. Incoming records are read into a buffer that
//! all connections of a core share, since rustls itself asks for no more than 4 KiB at a time.

use super::client_certificates::common_name;
use super::resumption::with_session;
use bytes::BytesMut;
use larder_base::clock::UnixMs;
use rustls::ServerConnection;
use std::cell::RefCell;
use std::io::{self, BufRead, ErrorKind, IoSlice, Write};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::TcpStream;

/// Maximum and minimum size of a read. Most client records are shorter than the minimum.
const READ_BYTES_MAX: usize = 64 * 1024;
const READ_BYTES_MIN: usize = 4 * 1024;

thread_local! {
    static RECORDS: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

/// The state of one connection.
pub(super) struct Tls {
    connection: ServerConnection,
    /// Decrypted bytes that wait to be taken: those that came with the end of the handshake.
    plain_bytes: usize,
    has_ended: bool,
    /// Until when the session may be resumed.
    session_end_ms: UnixMs,
}

/// Passes records to a socket.
type Send<'a> = &'a mut dyn FnMut(&[IoSlice<'_>]) -> io::Result<usize>;

/// Adapts a `Send` function to `Write`, for rustls.
struct To<'a>(Send<'a>);

impl Write for To<'_> {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        (self.0)(&[IoSlice::new(record)])
    }

    fn write_vectored(&mut self, records: &[IoSlice<'_>]) -> io::Result<usize> {
        (self.0)(records)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes as much as the socket accepts without blocking.
pub(super) fn try_send(tcp: &TcpStream, records: &[IoSlice<'_>]) -> io::Result<usize> {
    // A plain write is faster than a vectored write of one buffer.
    if let [record] = records { tcp.try_write(record) } else { tcp.try_write_vectored(records) }
}

impl Tls {
    pub fn new(connection: ServerConnection) -> Self {
        Self { connection, plain_bytes: 0, has_ended: false, session_end_ms: UnixMs::MAX }
    }

    /// Whether the handshake is still in progress.
    pub fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// The common name in the client's certificate.
    pub fn client_name(&self) -> Option<Vec<u8>> {
        common_name(self.connection.peer_certificates()?.first()?)
    }

    /// Processes handshake records, and any application data that came with them.
    pub fn feed(&mut self, mut records: &[u8]) -> io::Result<()> {
        while !records.is_empty() && !self.has_ended {
            let mut end_ms = self.session_end_ms;
            with_session(&mut end_ms, || self.process(&mut records))?;
            self.session_end_ms = end_ms;
        }
        Ok(())
    }

    /// Processes a prefix of `records`.
    fn process(&mut self, records: &mut &[u8]) -> io::Result<()> {
        self.connection.read_tls(records)?;
        let state = self.connection.process_new_packets();
        let state = state.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
        self.plain_bytes = state.plaintext_bytes_to_read();
        self.has_ended = state.peer_has_closed();
        Ok(())
    }

    /// Encrypts as much of `bytes` as can be buffered, and passes the records to `send`. Unsent records stay buffered.
    pub fn write(&mut self, mut pieces: &mut [IoSlice<'_>], send: Send<'_>) -> io::Result<usize> {
        self.send(send)?;
        let mut taken = 0;
        while !pieces.is_empty() {
            // At most 64 KiB at a time.
            let length = self.connection.writer().write_vectored(pieces)?;
            IoSlice::advance_slices(&mut pieces, length);
            taken += length;
            match self.send(send) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                sent => sent?,
            }
        }
        Ok(taken)
    }

    fn send(&mut self, send: Send<'_>) -> io::Result<()> {
        while self.connection.wants_write() {
            self.connection.write_tls(&mut To(send))?;
        }
        Ok(())
    }

    /// Ready when all buffered records have been sent.
    pub fn poll_flush(&mut self, tcp: &TcpStream, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        loop {
            match self.send(&mut |records| try_send(tcp, records)) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => ready!(tcp.poll_write_ready(context))?,
                done => return Poll::Ready(done),
            }
        }
    }

    /// Ready when there may be input or EOF. Flushes buffered records meanwhile.
    pub fn poll_read_ready(&mut self, tcp: &TcpStream, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.plain_bytes > 0 || self.has_ended {
            return Poll::Ready(Ok(()));
        }
        if let Poll::Ready(Err(error)) = self.poll_flush(tcp, context) {
            return Poll::Ready(Err(error));
        }
        tcp.poll_read_ready(context)
    }

    /// Ready when the client has sent application data or EOF. The data stays buffered.
    pub fn poll_first_byte(&mut self, tcp: &mut TcpStream, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.plain_bytes == 0 && !self.has_ended {
            let mut records = [0; READ_BYTES_MIN];
            let mut read = ReadBuf::new(&mut records);
            ready!(Pin::new(&mut *tcp).poll_read(context, &mut read))?;
            self.has_ended = read.filled().is_empty();
            self.feed(read.filled())?;
        }
        Poll::Ready(Ok(()))
    }

    /// Appends decrypted bytes to `buffer`: as many as it has room for, and up to a record more. 0 bytes mean EOF.
    pub fn poll_read(
        &mut self,
        tcp: &mut TcpStream,
        buffer: &mut BytesMut,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let before = buffer.len();
        self.take(buffer)?;
        while buffer.len() == before && !self.has_ended {
            if let Poll::Ready(Err(error)) = self.poll_flush(tcp, context) {
                return Poll::Ready(Err(error));
            }
            ready!(self.poll_records(tcp, buffer, context))?;
        }
        Poll::Ready(Ok(buffer.len() - before))
    }

    /// Reads records once there are some, and decrypts them.
    fn poll_records(
        &mut self,
        tcp: &mut TcpStream,
        buffer: &mut BytesMut,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        RECORDS.with_borrow_mut(|records| {
            records.resize(READ_BYTES_MAX, 0);
            let room = (buffer.capacity() - buffer.len()).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
            let mut read = ReadBuf::new(&mut records[..room]);
            ready!(Pin::new(&mut *tcp).poll_read(context, &mut read))?;
            let mut records = read.filled();
            self.has_ended = records.is_empty();
            while !records.is_empty() && !self.has_ended {
                if let Err(error) = self.process(&mut records) {
                    // Send the alert, so that the client learns the reason.
                    let _ = self.send(&mut |records| try_send(tcp, records));
                    return Poll::Ready(Err(error));
                }
                self.take(buffer)?;
            }
            Poll::Ready(Ok(()))
        })
    }

    /// Moves all decrypted bytes to `buffer`.
    fn take(&mut self, buffer: &mut BytesMut) -> io::Result<()> {
        while self.plain_bytes > 0 {
            let mut reader = self.connection.reader();
            let length = {
                let some = reader.fill_buf()?;
                buffer.extend_from_slice(some);
                some.len()
            };
            reader.consume(length);
            self.plain_bytes = self.plain_bytes.saturating_sub(length.max(1));
        }
        Ok(())
    }

    /// Queues a close_notify alert.
    pub fn queue_close_notify(&mut self) {
        self.connection.send_close_notify();
    }
}
