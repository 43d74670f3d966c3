//! A client connection that returns replies as they were encoded.

use crate::{reply, words};
use std::io::{Read, Write};
use std::time::Duration;

/// The longest wait for anything that must happen.
pub const TIMEOUT: Duration = Duration::from_secs(60);

pub trait Stream: Read + Write {}

impl<S: Read + Write> Stream for S {}

pub struct Connection {
    stream: Box<dyn Stream>,
    input: Vec<u8>,
}

impl Connection {
    pub fn new(stream: impl Stream + 'static) -> Self {
        Self { stream: Box::new(stream), input: Vec::new() }
    }

    /// Sends commands in one write.
    pub fn send(&mut self, commands: &[impl AsRef<[Vec<u8>]>]) {
        let mut request = Vec::new();
        for command in commands {
            request.extend_from_slice(format!("*{}\r\n", command.as_ref().len()).as_bytes());
            for word in command.as_ref() {
                request.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
                request.extend_from_slice(word);
                request.extend_from_slice(b"\r\n");
            }
        }
        self.stream.write_all(&request).expect("a request is taken");
    }

    /// Waits for the next reply.
    pub fn read(&mut self) -> Vec<u8> {
        loop {
            if let Some(length) = reply::length(&self.input) {
                return self.input.drain(..length).collect();
            }
            let mut chunk = [0; 65_536];
            let read = self.stream.read(&mut chunk).expect("a reply comes");
            assert_ne!(read, 0, "the server closed the connection");
            self.input.extend_from_slice(&chunk[..read]);
        }
    }

    /// Sends one command and returns its reply.
    pub fn call(&mut self, command: &[Vec<u8>]) -> Vec<u8> {
        self.send(&[command]);
        self.read()
    }

    /// [`Connection::call`] for words that are separated by spaces, with a reply that is text.
    pub fn ask(&mut self, line: &str) -> String {
        String::from_utf8_lossy(&self.call(&words(line))).into_owned()
    }

    /// Runs a command in a transaction, so that it cannot block, and returns its reply.
    pub fn call_at_once(&mut self, command: &[Vec<u8>]) -> Vec<u8> {
        self.ask("MULTI");
        let queued = self.call(command);
        if queued != b"+QUEUED\r\n" {
            self.ask("DISCARD");
            return queued;
        }
        let replies = self.call(&words("EXEC"));
        replies.strip_prefix(b"*1\r\n").expect("one reply").to_vec()
    }
}

/// Waits until `holds` returns true.
pub fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let start = std::time::Instant::now();
    while !holds() {
        assert!(start.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}
