//! Connections to Postgres, for simple queries and for logical replication.
//!
//! `postgres-protocol` encodes the requests and computes the logins. The client built on it, `tokio-postgres`, cannot
//! replicate, and the crates that can would bring a second TLS setup.

mod connect;
#[doc(hidden)]
pub mod fuzzing;
mod login;
mod parameters;
mod password_file;
mod source;
mod tls;

pub use source::Source;

use crate::Error;
use crate::reader::Reader;
use bytes::{Buf, Bytes, BytesMut};
use postgres_protocol::message::frontend;
use std::io;
use std::str::FromStr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

/// The name in `pg_stat_activity` and `pg_stat_replication`.
pub(crate) const APPLICATION: &str = "larder_follow";
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BYTES: usize = 64 << 10;

/// The settings of every connection. They fix the text of values, and so of tags, whatever the server's defaults are.
const SETTINGS: [(&str, &str); 8] = [
    ("application_name", APPLICATION),
    ("client_encoding", "UTF8"),
    ("DateStyle", "ISO"),
    ("IntervalStyle", "postgres"),
    ("TimeZone", "UTC"),
    ("bytea_output", "hex"),
    ("extra_float_digits", "1"),
    ("search_path", "pg_catalog"),
];

trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Socket for T {}

/// A row of a result, as text. NULL is the empty string.
pub struct Row(Vec<String>);

impl Row {
    /// The value of a column.
    ///
    /// # Errors
    /// If there is no such column, or it has another type.
    pub fn get<T: FromStr>(&self, column: usize) -> Result<T, Error> {
        self.0.get(column).and_then(|text| text.parse().ok()).ok_or_else(Error::malformed)
    }

    fn read(body: &[u8]) -> Option<Self> {
        let mut reader = Reader(body);
        let columns = (0..reader.u16()?).map(|_| match reader.u32()? {
            u32::MAX => Some(String::new()),
            length => Some(String::from_utf8_lossy(reader.bytes(length as usize)?).into_owned()),
        });
        columns.collect::<Option<_>>().map(Self)
    }
}

/// A connection. It must not be used after an error.
pub struct Connection {
    socket: Box<dyn Socket>,
    input: BytesMut,
}

impl Connection {
    /// Connects and logs in, with further `settings` for the session. Of several hosts, it chooses the primary.
    ///
    /// # Errors
    /// If Postgres is unreachable, or refuses.
    pub async fn open(source: &Source, settings: &[(&str, &str)]) -> Result<Self, Error> {
        Box::pin(connect::open(source, settings)).await
    }

    /// Runs `sql` and returns its rows.
    ///
    /// # Errors
    /// If it fails, or takes more than 30 seconds.
    pub async fn query(&mut self, sql: &str) -> Result<Vec<Row>, Error> {
        self.query_within(sql, QUERY_TIMEOUT).await
    }

    /// Runs `sql` and returns its last row.
    ///
    /// # Errors
    /// As for [`Connection::query`], or if there is no row.
    pub async fn row(&mut self, sql: &str) -> Result<Row, Error> {
        self.query(sql).await?.pop().ok_or_else(Error::malformed)
    }

    pub(crate) async fn query_within(&mut self, sql: &str, limit: Duration) -> Result<Vec<Row>, Error> {
        self.send(|out| frontend::query(sql, out)).await?;
        timeout(limit, self.rows()).await.unwrap_or_else(|_| Err(lost("no answer")))
    }

    /// Collects rows until Postgres is ready for the next query, or begins to stream.
    async fn rows(&mut self) -> Result<Vec<Row>, Error> {
        let mut rows = Vec::new();
        loop {
            match self.receive().await? {
                (b'D', body) => rows.push(Row::read(&body).ok_or_else(Error::malformed)?),
                (b'Z' | b'W', _) => return Ok(rows),
                _ => {}
            }
        }
    }

    /// The next message of a replication stream. Cancelling it loses nothing.
    pub(crate) async fn receive_copy(&mut self) -> Result<Bytes, Error> {
        match self.receive().await? {
            (b'd', body) => Ok(body),
            _ => Err(lost("it has ended the stream")),
        }
    }

    /// Sends messages of a replication stream in one write, so that a process that hangs has sent all or none.
    pub(crate) async fn send_copy(&mut self, messages: &[Vec<u8>]) -> Result<(), Error> {
        let mut messages = messages.iter().map(|data| frontend::CopyData::new(&data[..]));
        self.send(|out| messages.try_for_each(|message| message.map(|message| message.write(out)))).await
    }

    async fn send(&mut self, encode: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> Result<(), Error> {
        let mut out = BytesMut::new();
        encode(&mut out).map_err(|error| Error::Refused(format!("cannot encode a request to Postgres: {error}")))?;
        let write = async {
            self.socket.write_all(&out).await?;
            self.socket.flush().await
        };
        timeout(QUERY_TIMEOUT, write).await.map_err(lost)?.map_err(lost)
    }

    /// The type and the body of the next message, apart from notices and changed settings.
    async fn receive(&mut self) -> Result<(u8, Bytes), Error> {
        loop {
            match take_message(&mut self.input)? {
                Some((b'E', body)) => return Err(read_error(&body)),
                Some((b'N' | b'S', _)) => {}
                Some(message) => return Ok(message),
                None => {
                    self.input.reserve(READ_BYTES);
                    if self.socket.read_buf(&mut self.input).await.map_err(lost)? == 0 {
                        return Err(lost("it was closed"));
                    }
                }
            }
        }
    }
}

impl Drop for Connection {
    /// Sends Terminate if the socket takes it at once. Otherwise Postgres logs an unexpected end.
    fn drop(&mut self) {
        let mut out = BytesMut::new();
        frontend::terminate(&mut out);
        let mut context = std::task::Context::from_waker(std::task::Waker::noop());
        let _ = std::pin::Pin::new(&mut self.socket).poll_write(&mut context, &out);
    }
}

/// Removes the first message from `input`, if it is complete.
fn take_message(input: &mut BytesMut) -> Result<Option<(u8, Bytes)>, Error> {
    let mut reader = Reader(input);
    let Some((kind, length)) = reader.u8().zip(reader.u32()) else { return Ok(None) };
    let length = (length as usize).checked_sub(4).ok_or_else(Error::malformed)?;
    if reader.0.len() < length {
        return Ok(None);
    }
    input.advance(5);
    Ok(Some((kind, input.split_to(length).freeze())))
}

fn read_error(body: &[u8]) -> Error {
    let (mut reader, mut code, mut message) = (Reader(body), String::new(), String::new());
    while let Some((field, text)) = reader.u8().zip(reader.string()) {
        match field {
            b'C' => code = text,
            b'M' => message = text,
            _ => {}
        }
    }
    // The class of a server that starts or shuts down.
    if code.starts_with("57P") { lost(message) } else { Error::Postgres { code, message } }
}

pub(crate) fn lost(reason: impl std::fmt::Display) -> Error {
    Error::Unreachable(format!("lost the connection to Postgres: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_messages_are_taken() {
        let mut input = BytesMut::from(&b"d\0\0\0\x06abZ\0\0\0\x05"[..]);
        assert_eq!(take_message(&mut input).unwrap(), Some((b'd', Bytes::from("ab"))));
        assert_eq!((take_message(&mut input).unwrap(), input.len()), (None, 5));
        assert!(take_message(&mut BytesMut::from(&b"d\0\0\0\x03"[..])).is_err());
    }
}
