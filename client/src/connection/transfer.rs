//! Socket I/O of a connection: writes encoded commands, reads and decodes replies.

use std::io;

use bytes::{Buf, BytesMut};
use tokio::io::{Interest, Ready};

use super::Connection;
use crate::{Error, Value};

/// Buffer space that is reserved for each read.
const READ_BYTES: usize = 16 * 1024;

impl Connection {
    /// Waits until the socket is readable or writable, and transfers what it can. Returns whether input arrived.
    pub(crate) async fn step(&mut self) -> bool {
        let interest = if self.has_output() { Interest::READABLE | Interest::WRITABLE } else { Interest::READABLE };
        let ready = self.socket.ready(interest).await;
        let before = self.input.len();
        self.move_bytes(ready);
        self.input.len() > before
    }

    /// Whether encoded commands remain to be written.
    pub(crate) fn has_output(&self) -> bool {
        !self.output.is_empty() || self.socket.has_unsent()
    }

    pub(super) fn move_bytes(&mut self, ready: io::Result<Ready>) {
        match ready {
            Ok(ready) => {
                if ready.is_writable() {
                    self.write_ready();
                }
                if ready.is_readable() && self.failure.is_none() {
                    self.read_ready();
                }
            }
            Err(error) => self.fail(error.to_string()),
        }
    }

    /// Writes to the socket without waiting.
    pub(crate) fn write_ready(&mut self) {
        match self.socket.try_write(&self.output) {
            Ok(count) => {
                self.output.advance(count);
                self.written += count as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => self.fail(error.to_string()),
        }
    }

    /// Takes encoded commands out of `bytes`, and leaves it an empty buffer. `lengths` are those of the commands.
    pub(crate) fn append(&mut self, bytes: &mut BytesMut, lengths: impl Iterator<Item = usize>) {
        if self.output.is_empty() {
            std::mem::swap(&mut self.output, bytes);
        } else {
            self.output.extend_from_slice(bytes);
        }
        bytes.clear();
        for length in lengths {
            self.encoded += length as u64;
            self.requested += 1;
            self.ends.push_back(self.encoded);
        }
    }

    /// The result of the earliest unanswered command, if there is one already.
    pub(crate) fn next_result(&mut self) -> Option<Result<Value, Error>> {
        let &end = self.ends.front()?;
        let result = match (self.replies.pop_front(), &self.failure) {
            (Some(reply), _) => Ok(reply),
            (None, Some(reason)) if end <= self.written => Err(Error::Uncertain(reason.clone())),
            (None, Some(reason)) => Err(Error::Unsent(reason.clone())),
            (None, None) => return None,
        };
        self.ends.pop_front();
        Some(result)
    }

    /// Sends the encoded commands, and reads until a reply has arrived or the connection has failed.
    pub(super) async fn fill(&mut self) {
        self.flush().await;
        while !self.decode() && self.failure.is_none() {
            self.read_more().await;
        }
    }

    /// Waits until the socket is readable, and reads from it.
    pub(super) async fn read_more(&mut self) {
        match self.socket.ready(Interest::READABLE).await {
            Ok(_) => self.read_ready(),
            Err(error) => self.fail(error.to_string()),
        }
    }

    /// Reads from the socket without waiting.
    pub(super) fn read_ready(&mut self) {
        self.input.reserve(READ_BYTES);
        match self.socket.try_read(&mut self.input) {
            Ok(0) => self.fail("closed by the server".into()),
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => {
                // Some servers reject the client's certificate only after the handshake.
                self.is_incompatible = error.get_ref().is_some_and(|cause| cause.is::<rustls::Error>());
                self.fail(error.to_string());
            }
        }
    }

    /// Decodes what has arrived. Returns whether there is a reply.
    pub(crate) fn decode(&mut self) -> bool {
        loop {
            match self.decoder.decode(&mut self.input) {
                Ok(Some(push @ Value::Push(_))) => {
                    self.confirmations.record_push(&push);
                    self.pushes.extend(match &self.push_sender {
                        Some(sender) => sender.send(push).err().map(|unsent| unsent.0),
                        None => Some(push),
                    });
                }
                Ok(Some(reply)) => {
                    let others_wait = self.answered < self.requested;
                    match self.confirmations.record_reply(reply, self.answered, others_wait) {
                        Ok(reply) if others_wait => {
                            self.answered += 1;
                            self.replies.push_back(reply);
                        }
                        Ok(shown) if self.is_monitor => self.pushes.push_back(shown),
                        Ok(_) => {
                            self.input.clear();
                            self.fail("unsolicited reply".into());
                        }
                        Err(refusal) => self.pushes.extend(refusal),
                    }
                }
                Ok(None) => break,
                Err(reason) => {
                    self.input.clear();
                    // An invalid first reply means that the server speaks another protocol or expects TLS.
                    self.is_incompatible = self.answered == 0;
                    let hint = if self.is_incompatible { "; does the port speak TLS, or HTTP?" } else { "" };
                    self.fail(format!("{reason}{hint}"));
                    break;
                }
            }
        }
        !self.replies.is_empty()
    }

    /// Marks the connection as failed. The first reason is kept.
    pub(super) fn fail(&mut self, reason: String) {
        self.failure.get_or_insert(reason);
    }
}
