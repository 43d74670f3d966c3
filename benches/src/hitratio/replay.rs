//! Replays a trace as a look-aside cache: reads each key, and stores it if it is missing.

use super::trace::{Access, Trace};
use crate::cpu::resident_bytes;
use cluster_harness::values::Shape;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Requests that are sent at once.
const BATCH: usize = 16;
/// The server's memory is measured after this many batches.
const LOOK: usize = 64;
/// Longest wait for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// The result of a replay.
#[derive(Debug, Clone, Copy, PartialEq, serde::Serialize)]
pub struct ReplayResult {
    /// Share of the requests that found their value.
    pub hit_ratio: f64,
    /// Stores that were refused.
    pub refused: u64,
    /// The server's peak resident memory during the replay; 0 if the server is on another machine.
    pub peak_bytes: u64,
}

/// What values are made of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Content {
    /// Bytes that do not compress
    Random,
    /// JSON records, cut to the value's size
    Json,
}

/// The values of a trace: overlapping ranges of one buffer.
pub struct Values {
    bytes: Vec<u8>,
    starts: Vec<usize>,
}

impl Values {
    pub fn new(trace: &Trace, content: Content) -> Self {
        const STARTS: usize = 20_011;
        let shape = if content == Content::Json { Shape::Record } else { Shape::Random };
        let largest = trace.accesses.iter().map(|access| access.bytes as usize).max().unwrap_or(0);
        let (mut bytes, mut starts) = (Vec::new(), Vec::new());
        while starts.get(STARTS).is_none_or(|last| bytes.len() < last + largest) {
            starts.push(bytes.len());
            bytes.extend(shape.value(starts.len() as u64));
        }
        starts.truncate(STARTS);
        Self { bytes, starts }
    }

    fn of(&self, access: Access) -> &[u8] {
        &self.bytes[self.starts[access.key as usize * 7919 % self.starts.len()]..][..access.bytes as usize]
    }
}

/// Replays `trace` against the server at `address`, process `pid`.
///
/// # Errors
/// If the connection fails, or a reply is malformed.
pub fn replay(
    trace: &Trace,
    values: &Values,
    address: SocketAddr,
    pid: Option<u32>,
    is_memcached: bool,
) -> io::Result<ReplayResult> {
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let mut connection = Connection { out: stream.try_clone()?, replies: BufReader::with_capacity(1 << 18, stream) };

    let mut progress = Progress::new(&trace.name);
    let (mut hits, mut refused, mut peak_bytes) = (0u64, 0, 0);
    let mut requests = Vec::new();
    let mut missing: Vec<Access> = Vec::new();
    for (number, batch) in trace.accesses.chunks(BATCH).enumerate() {
        requests.clear();
        for access in batch {
            let key = format!("{:016}", access.key);
            match is_memcached {
                true => write!(requests, "mg {key} v\r\n")?,
                false => write!(requests, "*2\r\n$3\r\nGET\r\n$16\r\n{key}\r\n")?,
            }
        }
        connection.out.write_all(&requests)?;
        missing.clear();
        for access in batch {
            match connection.bulk_length()? {
                Some(_) => hits += 1,
                None => missing.push(*access),
            }
        }
        requests.clear();
        for access in &missing {
            let key = format!("{:016}", access.key);
            match is_memcached {
                true => write!(requests, "ms {key} {}\r\n", access.bytes)?,
                false => write!(requests, "*3\r\n$3\r\nSET\r\n$16\r\n{key}\r\n${}\r\n", access.bytes)?,
            }
            requests.extend_from_slice(values.of(*access));
            requests.extend_from_slice(b"\r\n");
        }
        connection.out.write_all(&requests)?;
        for _ in &missing {
            refused += u64::from(!connection.is_ok()?);
        }
        if number % LOOK == 0 || (number + 1) * BATCH >= trace.accesses.len() {
            if let Some(pid) = pid {
                peak_bytes = peak_bytes.max(resident_bytes(pid)?);
            }
            progress.show(number * BATCH, trace.accesses.len());
        }
    }
    Ok(ReplayResult { hit_ratio: hits as f64 / trace.accesses.len().max(1) as f64, refused, peak_bytes })
}

struct Connection {
    out: TcpStream,
    replies: BufReader<TcpStream>,
}

impl Connection {
    fn line(&mut self) -> io::Result<Vec<u8>> {
        let mut line = Vec::new();
        self.replies.read_until(b'\n', &mut line)?;
        if line.is_empty() {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
        }
        line.truncate(line.len().saturating_sub(2));
        Ok(line)
    }

    /// Reads past a bulk string; `None` if it is null.
    fn bulk_length(&mut self) -> io::Result<Option<usize>> {
        let line = self.line()?;
        let text = String::from_utf8_lossy(&line);
        let length: i64 = text
            .strip_prefix('$')
            .or(text.strip_prefix("VA "))
            .or((text == "EN").then_some("-1"))
            .and_then(|length| length.parse().ok())
            .ok_or_else(|| io::Error::other(format!("not a bulk string: {text}")))?;
        let Ok(length) = usize::try_from(length) else { return Ok(None) };
        io::copy(&mut (&mut self.replies).take(length as u64 + 2), &mut io::sink())?;
        Ok(Some(length))
    }

    fn is_ok(&mut self) -> io::Result<bool> {
        Ok(matches!(&self.line()?[..], b"+OK" | b"HD"))
    }
}

/// A progress line on the terminal, which is overwritten in place.
struct Progress<'a> {
    name: &'a str,
    terminal: bool,
    last: usize,
}

impl<'a> Progress<'a> {
    fn new(name: &'a str) -> Self {
        Self { name, terminal: io::stderr().is_terminal(), last: usize::MAX }
    }

    fn show(&mut self, done: usize, all: usize) {
        const WIDTH: usize = 40;
        let percent = done * 100 / all.max(1);
        if self.terminal && percent != self.last {
            self.last = percent;
            let full = percent * WIDTH / 100;
            eprint!("\r{} [{}{}] {percent:>3} %\x1b[K", self.name, "#".repeat(full), " ".repeat(WIDTH - full));
        }
    }
}

impl Drop for Progress<'_> {
    fn drop(&mut self) {
        if self.terminal {
            eprint!("\r\x1b[K");
        }
    }
}
