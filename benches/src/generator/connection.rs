//! A connection with one pipeline at a time.

use super::link::Link;
use super::reply::Replies;
use super::request::ConnectionRequests;
use cluster_harness::process::Security;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::time::Instant;

/// Maximum number of bytes read at once.
const READ_BYTES: usize = 64 * 1024;

/// A socket, the requests that it sends, and the number of replies that are still missing.
pub struct Connection {
    link: Link,
    requests: ConnectionRequests,
    out: Vec<u8>,
    buffer: Vec<u8>,
    replies: Replies,
    waiting: u64,
    sent_at: Instant,
}

impl Connection {
    /// Connects, over TLS if `security` is given.
    pub fn open(address: SocketAddr, security: Option<&Security>, requests: ConnectionRequests) -> io::Result<Self> {
        let link = Link::open(address, security)?;
        let buffer = vec![0; READ_BYTES];
        let (replies, sent_at) = (Replies::default(), Instant::now());
        Ok(Self { link, requests, out: Vec::new(), buffer, replies, waiting: 0, sent_at })
    }

    /// From now on, error replies are counted instead of ending the run.
    pub fn tolerate_errors(&mut self) {
        self.replies.tolerate_errors();
    }

    /// The number of error replies.
    pub fn errors(&self) -> u64 {
        self.replies.errors()
    }

    /// The text of the first error reply.
    pub fn first_error(&self) -> Option<&str> {
        self.replies.first_error()
    }

    /// The socket, for epoll.
    pub fn socket(&self) -> &TcpStream {
        self.link.socket()
    }

    /// When the current pipeline was sent.
    pub fn sent_at(&self) -> Instant {
        self.sent_at
    }

    /// Whether every reply has arrived.
    pub fn is_idle(&self) -> bool {
        self.waiting == 0
    }

    /// Sends the next `count` operations.
    pub fn send(&mut self, count: u64, now: Instant) -> io::Result<()> {
        self.out.clear();
        self.requests.append(count, &mut self.out);
        self.waiting = count * self.requests.replies_each();
        self.sent_at = now;
        self.write()
    }

    /// Sends an inline command, and waits for its reply.
    pub fn greet(&mut self, command: &str) -> io::Result<()> {
        (self.out, self.waiting) = (format!("{command}\r\n").into_bytes(), 1);
        self.write()?;
        while !self.is_idle() {
            self.receive()?;
            std::thread::yield_now();
        }
        Ok(())
    }

    fn write(&mut self) -> io::Result<()> {
        let mut rest = self.out.as_slice();
        while !rest.is_empty() {
            match self.link.write(rest) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(written) => rest = &rest[written..],
                // The socket has room soon: a pipeline is far smaller than its buffer, and the previous one was
                // answered.
                Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::yield_now(),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Reads what has arrived; returns the number of operations whose last reply was among it.
    pub fn receive(&mut self) -> io::Result<u64> {
        let length = match self.link.read(&mut self.buffer) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(length) => length,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => return Ok(0),
            Err(error) => return Err(error),
        };
        let replies = self.replies.count(&self.buffer[..length])?;
        let (before, each) = (self.waiting, self.requests.replies_each());
        self.waiting = before
            .checked_sub(replies)
            .ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "more replies than requests"))?;
        Ok(before.div_ceil(each) - self.waiting.div_ceil(each))
    }
}
