//! The replication protocol of Redis and Valkey, as a replica speaks it.
//!
//! ```text
//! PSYNC ? -1            -->  +FULLRESYNC id offset, the items as an RDB file, then each write
//! PSYNC id offset+1     -->  +CONTINUE [id], then each write since; or as above, if the server has forgotten them
//! REPLCONF ACK offset   -->  (nothing)
//! ```
//! The server drops a replica that takes its writes too slowly, so they are received at once and wait in a [`Spool`].

use super::spool::Spool;
use crate::endpoint::server::{LinkError, Server};
use bytes::BytesMut;
use larder_client::{BytesLink, Connection, Error, Value};
use larder_frontend::resp::{self, Reply, ReplyDecoder};
use std::fs::File;
use std::future::Future;
use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Idle timeout. A live server sends a PING every ten seconds, and newlines while it prepares a snapshot.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval of REPLCONF ACK, which reports the applied offset.
const ACK_PERIOD: Duration = Duration::from_millis(100);
/// Length of the EOF mark that ends a diskless transfer, whose size is not known in advance.
const MARK_BYTES: usize = 40;
/// Maximum length of a protocol line.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// A position in a server's replication stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ReplicationOffset {
    /// The replication id that the offset belongs to.
    pub history: String,
    pub offset: u64,
}

/// A replication connection to a source server.
pub(super) struct Link {
    bytes: BytesLink,
    /// The position received so far.
    pub place: ReplicationOffset,
    /// Whether a full sync comes first, since the server cannot resume at the requested position.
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
    tokio::time::timeout(IDLE_TIMEOUT, work).await.unwrap_or_else(|_| Err(silent()))
}

async fn read(bytes: &mut BytesLink) -> io::Result<BytesMut> {
    let read = in_time(bytes.read()).await?;
    if read.is_empty() { Err(closed()) } else { Ok(read) }
}

/// The next non-empty line, including its line ending.
async fn line(bytes: &mut BytesLink) -> Result<BytesMut, LinkError> {
    let mut seen = BytesMut::new();
    loop {
        seen.unsplit(read(bytes).await?);
        let start = seen.iter().position(|byte| !matches!(byte, b'\r' | b'\n')).unwrap_or(seen.len());
        let _ = seen.split_to(start);
        if let Some(end) = memchr::memchr(b'\n', &seen) {
            let line = seen.split_to(end + 1);
            bytes.unread(seen);
            return Ok(line);
        }
        if seen.len() > LINE_BYTES_MAX {
            return Err(foreign(&seen));
        }
    }
}

/// Sends an optional command; `None` if the server refuses it.
async fn ask(connection: &mut Connection, words: &[&[u8]]) -> Result<Option<Value>, LinkError> {
    match connection.call(words).await {
        Ok(reply) => Ok(Some(reply)),
        Err(Error::Reply(_)) => Ok(None),
        Err(error) => Err(io::Error::other(error).into()),
    }
}

/// Decodes the reply to a PSYNC that asked to resume at `requested`. Returns the position at which the stream begins,
/// and whether a full sync comes first.
fn psync_reply(line: &[u8], requested: Option<&ReplicationOffset>) -> Result<(ReplicationOffset, bool), LinkError> {
    let unexpected = || foreign(line.trim_ascii_end());
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes.trim_ascii_end()).into_owned();
    let status = match ReplyDecoder::default().decode(&mut BytesMut::from(line)) {
        Ok(Some(Reply::Status(status))) => text(&status),
        Ok(Some(Reply::Error(error))) => {
            let error = text(&error);
            let is_transient = matches!(error.split(' ').next(), Some("NOMASTERLINK" | "LOADING" | "MASTERDOWN"));
            return Err(if is_transient { LinkError::NotNow(error) } else { LinkError::Refused(error) });
        }
        _ => return Err(unexpected()),
    };
    let mut words = status.split(' ');
    match (words.next(), words.next(), requested) {
        (Some("FULLRESYNC"), Some(history), _) => {
            let offset = words.next().and_then(|offset| offset.parse().ok()).ok_or_else(unexpected)?;
            Ok((ReplicationOffset { history: history.into(), offset }, true))
        }
        // After a failover the same writes may belong to a new replication id.
        (Some("CONTINUE"), history, Some(requested)) => {
            let history = history.unwrap_or(&requested.history).into();
            Ok((ReplicationOffset { history, ..*requested }, false))
        }
        _ => Err(unexpected()),
    }
}

impl Link {
    /// Sends PSYNC: resumes at `place`, or requests a full sync.
    pub async fn open(server: &Server, place: Option<&ReplicationOffset>) -> Result<Self, LinkError> {
        let mut connection = server.connect_plainly().await?;
        // Servers before Redis 4.0 neither know nor need these capabilities.
        ask(&mut connection, &[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"]).await?;
        let info = ask(&mut connection, &[b"INFO", b"server"]).await?;
        if info.as_ref().and_then(Value::as_str).is_some_and(|info| info.contains("valkey_version:")) {
            // Without a version, Valkey writes only what Redis 7.2 can read, and fails on other data.
            ask(&mut connection, &[b"REPLCONF", b"version", b"9.0.0"]).await?;
        }
        let (history, next) =
            place.map_or(("?", "-1".into()), |place| (place.history.as_str(), (place.offset + 1).to_string()));
        let mut bytes = connection.into_bytes();
        in_time(bytes.write(&resp::encode_command(&[b"PSYNC", history.as_bytes(), next.as_bytes()]))).await?;
        let (place, is_whole) = psync_reply(&line(&mut bytes).await?, place)?;
        Ok(Self { bytes, place, is_whole })
    }

    /// Receives the RDB snapshot. `on_progress` is called with the bytes received and, if known, the total.
    pub async fn items(&mut self, mut file: &File, on_progress: impl Fn(u64, Option<u64>)) -> Result<(), LinkError> {
        // The snapshot is no RESP frame: it has no line end, and its length may be unknown.
        let head = String::from_utf8_lossy(line(&mut self.bytes).await?.trim_ascii_end()).into_owned();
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
                file.write_all(&piece).map_err(LinkError::TempFile)?;
                total += piece.len() as u64;
                last.extend_from_slice(&piece[piece.len().saturating_sub(MARK_BYTES)..]);
                last.drain(..last.len().saturating_sub(MARK_BYTES));
                on_progress(total, None);
            }
            file.set_len(total - MARK_BYTES as u64).map_err(LinkError::TempFile)?;
            return Ok(());
        }
        let total: u64 = length.parse().map_err(|_| foreign(head.as_bytes()))?;
        let mut missing = total;
        while missing > 0 {
            let mut piece = read(&mut self.bytes).await?;
            if piece.len() as u64 > missing {
                self.bytes.unread(piece.split_off(missing as usize));
            }
            file.write_all(&piece).map_err(LinkError::TempFile)?;
            missing -= piece.len() as u64;
            on_progress(total - missing, Some(total));
        }
        Ok(())
    }

    /// Receives writes until the connection is lost, and acknowledges the offset in `repeated`. Keeps `received` up to
    /// date.
    pub async fn receive(&mut self, spool: &Spool, received: &AtomicU64, repeated: &AtomicU64) -> io::Error {
        let (mut acks, mut last_received) = (tokio::time::interval(ACK_PERIOD), Instant::now());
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
                    last_received = Instant::now();
                    Ok(())
                }),
                _ = acks.tick() => {
                    let offset = repeated.load(Ordering::Relaxed).to_string();
                    let ack = resp::encode_command(&[b"REPLCONF", b"ACK", offset.as_bytes()]);
                    let sent = in_time(self.bytes.write(&ack)).await;
                    if last_received.elapsed() > IDLE_TIMEOUT { Err(silent()) } else { sent }
                }
            };
            if let Err(error) = step {
                return error;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn psync_replies_are_told_apart() {
        let at = |history: &str, offset| ReplicationOffset { history: history.into(), offset };
        let reply = |line: &str| psync_reply(line.as_bytes(), Some(&at("old", 7)));
        assert_eq!(reply("+FULLRESYNC new 9\r\n").unwrap(), (at("new", 9), true));
        assert_eq!(reply("+CONTINUE\r\n").unwrap(), (at("old", 7), false));
        assert_eq!(reply("+CONTINUE new\r\n").unwrap(), (at("new", 7), false));
        assert!(matches!(reply("-LOADING wait\r\n"), Err(LinkError::NotNow(text)) if text == "LOADING wait"));
        assert!(matches!(reply("-ERR no\r\n"), Err(LinkError::Refused(text)) if text == "ERR no"));
        for line in ["+OK\r\n", "+FULLRESYNC new x\r\n", "*1000000000000\r\n", "$5\r\n", "SSH-2.0\r\n"] {
            assert!(matches!(reply(line), Err(LinkError::Lost(_))), "{line}");
        }
        assert!(matches!(psync_reply(b"+CONTINUE\r\n", None), Err(LinkError::Lost(_))));
    }
}
