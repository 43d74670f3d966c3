//! The replication protocol of Redis and Valkey, as a replica speaks it.
//!
//! ```text
//! PSYNC ? -1            -->  +FULLRESYNC id offset, the items as an RDB file, then each write
//! PSYNC id offset+1     -->  +CONTINUE [id], then each write since; or as above, if the server has forgotten them
//! REPLCONF ACK offset   -->  (nothing)
//! ```
//! The server drops a replica that takes its writes too slowly, so they are received at once and wait in a [`Spool`].

use super::super::{Failure, failed};
use super::Server;
use super::spool::Spool;
use bytes::BytesMut;
use larder_client::{BytesLink, Connection, Error, Value};
use std::fs::File;
use std::future::Future;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A server that sends nothing for that long is gone: it sends a PING every ten seconds, and line ends while it prepares a file.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How often the server is told how far its writes were repeated.
const ACK_PERIOD: Duration = Duration::from_millis(100);
/// Length of the mark at the end of a file whose length the server did not know.
const MARK_BYTES: usize = 40;
/// A longer line is none of this protocol.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// A place in the writes of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Place {
    /// The history that the offset belongs to.
    pub history: String,
    pub offset: u64,
}

/// Why a server sends nothing.
#[derive(Debug, thiserror::Error)]
pub(super) enum LinkError {
    /// It is loading its own data, or has lost its own source.
    #[error("{0}")]
    NotNow(String),
    #[error("it refuses PSYNC: {0}")]
    Refused(String),
    /// It does not let us in.
    #[error("{0}")]
    Denied(String),
    /// What it sends cannot be kept here.
    #[error("the items cannot be kept in the directory for temporary files: {0}")]
    Unkept(io::Error),
    #[error(transparent)]
    Lost(#[from] io::Error),
}

impl From<Error> for LinkError {
    fn from(error: Error) -> Self {
        match error {
            Error::Reply(text) if text.starts_with("LOADING") => Self::NotNow(text),
            Error::Reply(text) => Self::Denied(text),
            error => Self::Lost(io::Error::other(error)),
        }
    }
}

impl LinkError {
    /// What an operator is told.
    pub fn explain(self, source: &Server) -> (Failure, String) {
        let name = &source.address;
        match self {
            Self::Refused(reason) | Self::Denied(reason) if reason.starts_with("NOAUTH") => failed(format!(
                "{name} wants a password: give redis://:PASSWORD@HOST:PORT, or masterauth for REPLICAOF"
            )),
            Self::Unkept(_) => failed(self),
            Self::Refused(reason) => {
                let reason = reason.trim_end_matches('.');
                failed(format!("{name} refuses PSYNC: {reason}. `larder import` needs none without --follow"))
            }
            Self::Denied(reason) | Self::NotNow(reason) => failed(format!("{name}: {reason}")),
            Self::Lost(error) => {
                let error = error.to_string();
                let may_want_tls = source.tls.is_none() && !error.contains("Connection refused");
                let advice = if may_want_tls { ". Perhaps it wants TLS" } else { "" };
                let whose = if error.contains(&name.to_string()) { String::new() } else { format!("{name}: ") };
                (Failure::Unreachable, format!("{whose}{error}{advice}"))
            }
        }
    }
}

/// A connection on which a server sends its writes.
pub(super) struct Link {
    bytes: BytesLink,
    /// Up to where they were received.
    pub place: Place,
    /// Whether all items come first, since the writes do not begin at the place that was asked for.
    pub is_whole: bool,
}

fn foreign(what: &[u8]) -> LinkError {
    let shown = what[..what.len().min(80)].escape_ascii();
    io::Error::new(io::ErrorKind::InvalidData, format!("it sends \"{shown}\" in place of a replica's data")).into()
}

fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "closed by the server")
}

fn silent() -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, "it sends nothing any more")
}

async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(SILENCE_MAX, work).await.unwrap_or_else(|_| Err(silent()))
}

async fn read(bytes: &mut BytesLink) -> io::Result<BytesMut> {
    let read = in_time(bytes.read()).await?;
    if read.is_empty() { Err(closed()) } else { Ok(read) }
}

/// The next line that is not empty.
async fn line(bytes: &mut BytesLink) -> Result<String, LinkError> {
    let mut seen = BytesMut::new();
    loop {
        seen.unsplit(read(bytes).await?);
        let start = seen.iter().position(|byte| !matches!(byte, b'\r' | b'\n')).unwrap_or(seen.len());
        let _ = seen.split_to(start);
        if let Some(end) = memchr::memchr(b'\n', &seen) {
            let line = seen.split_to(end + 1);
            bytes.unread(seen);
            return Ok(String::from_utf8_lossy(line.trim_ascii_end()).into_owned());
        }
        if seen.len() > LINE_BYTES_MAX {
            return Err(foreign(&seen));
        }
    }
}

/// Sends a command that a server need not know.
async fn ask(connection: &mut Connection, words: &[&[u8]]) -> Result<Option<Value>, LinkError> {
    match connection.call(words).await {
        Ok(reply) => Ok(Some(reply)),
        Err(Error::Reply(_)) => Ok(None),
        Err(error) => Err(io::Error::other(error).into()),
    }
}

impl Link {
    /// Asks a server for its writes: those since `place`, or all items and what follows.
    pub async fn open(mut connection: Connection, place: Option<&Place>) -> Result<Self, LinkError> {
        // Servers from before 4.0 know none of these, and need none.
        ask(&mut connection, &[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"]).await?;
        let info = ask(&mut connection, &[b"INFO", b"server"]).await?;
        if info.as_ref().and_then(Value::as_str).is_some_and(|info| info.contains("valkey_version:")) {
            // Without a version it would write nothing that Redis 7.2 cannot read, and fail if there is such a thing.
            ask(&mut connection, &[b"REPLCONF", b"version", b"9.0.0"]).await?;
        }
        let (history, next) =
            place.map_or(("?", "-1".into()), |place| (place.history.as_str(), (place.offset + 1).to_string()));
        let mut bytes = connection.into_bytes();
        in_time(bytes.write(&command(&["PSYNC", history, &next]))).await?;
        let answer = line(&mut bytes).await?;
        let mut words = answer.split(' ');
        let (place, is_whole) = match (words.next().unwrap_or_default(), words.next(), place) {
            ("+FULLRESYNC", Some(history), _) => {
                let offset = words.next().and_then(|offset| offset.parse().ok());
                let offset = offset.ok_or_else(|| foreign(answer.as_bytes()))?;
                (Place { history: history.into(), offset }, true)
            }
            // After a failover the same writes may belong to a new history.
            ("+CONTINUE", history, Some(place)) => {
                let history = history.unwrap_or(&place.history).into();
                (Place { history, ..*place }, false)
            }
            ("-NOMASTERLINK" | "-LOADING" | "-MASTERDOWN", ..) => return Err(LinkError::NotNow(answer[1..].into())),
            (first, ..) if first.starts_with('-') => return Err(LinkError::Refused(answer[1..].into())),
            _ => return Err(foreign(answer.as_bytes())),
        };
        Ok(Self { bytes, place, is_whole })
    }

    /// Receives the items as an RDB file. `told` hears how many bytes there are, and how many there will be if that is known.
    pub async fn items(&mut self, mut file: &File, told: impl Fn(u64, Option<u64>)) -> Result<(), LinkError> {
        let head = line(&mut self.bytes).await?;
        let length = match head.strip_prefix('$') {
            Some(length) => length,
            None if head.starts_with('-') => return Err(LinkError::NotNow(head[1..].into())),
            None => return Err(foreign(head.as_bytes())),
        };
        if let Some(mark) = length.strip_prefix("EOF:").filter(|mark| mark.len() == MARK_BYTES) {
            // Nothing follows the mark until the first acknowledgement.
            let (mut total, mut last) = (0, Vec::new());
            while last != mark.as_bytes() {
                let piece = read(&mut self.bytes).await?;
                file.write_all(&piece).map_err(LinkError::Unkept)?;
                total += piece.len() as u64;
                last.extend_from_slice(&piece[piece.len().saturating_sub(MARK_BYTES)..]);
                last.drain(..last.len().saturating_sub(MARK_BYTES));
                told(total, None);
            }
            file.set_len(total - MARK_BYTES as u64).map_err(LinkError::Unkept)?;
            return Ok(());
        }
        let total: u64 = length.parse().map_err(|_| foreign(head.as_bytes()))?;
        let mut missing = total;
        while missing > 0 {
            let mut piece = read(&mut self.bytes).await?;
            if piece.len() as u64 > missing {
                self.bytes.unread(piece.split_off(missing as usize));
            }
            file.write_all(&piece).map_err(LinkError::Unkept)?;
            missing -= piece.len() as u64;
            told(total - missing, Some(total));
        }
        Ok(())
    }

    /// Receives writes until the connection is lost, and keeps telling the server how far they were `repeated`. `received` is up to
    /// date all the time.
    pub async fn receive(&mut self, spool: &Spool, received: &AtomicU64, repeated: &AtomicU64) -> io::Error {
        let (mut acks, mut heard) = (tokio::time::interval(ACK_PERIOD), Instant::now());
        loop {
            let step = tokio::select! {
                piece = self.bytes.read() => piece.and_then(|piece| {
                    let length = piece.len() as u64;
                    if length == 0 {
                        return Err(closed());
                    }
                    spool.push(piece)?;
                    self.place.offset += length;
                    received.store(self.place.offset, Ordering::Relaxed);
                    heard = Instant::now();
                    Ok(())
                }),
                _ = acks.tick() => {
                    let offset = repeated.load(Ordering::Relaxed).to_string();
                    let told = in_time(self.bytes.write(&command(&["REPLCONF", "ACK", &offset]))).await;
                    if heard.elapsed() > SILENCE_MAX { Err(silent()) } else { told }
                }
            };
            if let Err(error) = step {
                return error;
            }
        }
    }
}

fn command(words: &[&str]) -> Vec<u8> {
    let head = format!("*{}\r\n", words.len());
    let words = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
    std::iter::once(head).chain(words).collect::<String>().into_bytes()
}
