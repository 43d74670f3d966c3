//! A minimal RESP2 client: it has a timeout and never retries.

use super::security::{Security, Stream, secure};
use bytes::Bytes;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// The longest wait for a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// `+`
    Simple(String),
    /// `-`
    Error(String),
    /// `:`
    Integer(i64),
    /// `$`, or null.
    Bulk(Option<Bytes>),
    /// `*`, or null.
    Array(Option<Vec<Value>>),
}

impl Value {
    /// The elements of an array; empty for anything else.
    pub fn elements(&self) -> &[Value] {
        match self {
            Self::Array(Some(elements)) => elements,
            _ => &[],
        }
    }

    /// The text of a bulk or simple string; empty for anything else.
    pub fn text(&self) -> String {
        match self {
            Self::Simple(text) => text.clone(),
            Self::Bulk(Some(bytes)) => String::from_utf8_lossy(bytes).into_owned(),
            _ => String::new(),
        }
    }

    /// Any reply as text: an error without its dash, `nil` for null, and the elements of an array between spaces.
    pub fn shown(&self) -> String {
        match self {
            Self::Error(error) => error.clone(),
            Self::Integer(number) => number.to_string(),
            Self::Bulk(None) | Self::Array(None) => "nil".into(),
            Self::Array(Some(elements)) => elements.iter().map(Self::shown).collect::<Vec<_>>().join(" "),
            Self::Simple(_) | Self::Bulk(Some(_)) => self.text(),
        }
    }

    /// An integer; 0 for anything else.
    pub fn integer(&self) -> i64 {
        if let Self::Integer(value) = self { *value } else { 0 }
    }
}

/// One connection.
pub struct Client {
    stream: BufReader<Box<dyn Stream>>,
    out: Vec<u8>,
}

impl Client {
    /// Connects. No reply may take longer than `reply_timeout`.
    pub fn connect(address: SocketAddr, reply_timeout: Duration) -> io::Result<Self> {
        Self::connect_by(address, reply_timeout, None)
    }

    /// The same, over TLS if `security` is given.
    pub fn connect_by(address: SocketAddr, reply_timeout: Duration, security: Option<&Security>) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(reply_timeout))?;
        stream.set_write_timeout(Some(reply_timeout))?;
        let stream: Box<dyn Stream> = match security {
            Some(security) => Box::new(secure(stream, address, security)?),
            None => Box::new(stream),
        };
        Ok(Self { stream: BufReader::with_capacity(64 * 1024, stream), out: Vec::new() })
    }

    /// Connects to a Unix socket.
    pub fn connect_unix(path: &Path, reply_timeout: Duration) -> io::Result<Self> {
        let stream = UnixStream::connect(path)?;
        stream.set_read_timeout(Some(reply_timeout))?;
        stream.set_write_timeout(Some(reply_timeout))?;
        Ok(Self { stream: BufReader::new(Box::new(stream)), out: Vec::new() })
    }

    /// Sends one command and reads its reply.
    pub fn command(&mut self, args: &[&[u8]]) -> io::Result<Value> {
        self.queue(args);
        self.flush()?;
        self.read()
    }

    /// Like [`Client::command`], with the arguments separated by spaces.
    pub fn words(&mut self, command: &str) -> io::Result<Value> {
        let args: Vec<&[u8]> = command.split_whitespace().map(str::as_bytes).collect();
        self.command(&args)
    }

    /// [`Client::words`] for a test that expects a reply.
    ///
    /// # Panics
    /// If none comes.
    #[track_caller]
    pub fn ask(&mut self, command: &str) -> Value {
        match self.words(command) {
            Ok(reply) => reply,
            Err(error) => panic!("{command:.200}: {error}"),
        }
    }

    /// [`Client::ask`] for a command that must succeed.
    ///
    /// # Panics
    /// If the reply is an error.
    #[track_caller]
    pub fn call(&mut self, command: &str) -> Value {
        let reply = self.ask(command);
        assert!(!matches!(reply, Value::Error(_)), "{command:.200}: {reply:?}");
        reply
    }

    /// [`Client::ask`], with the reply [as text](Value::shown).
    #[track_caller]
    pub fn say(&mut self, command: &str) -> String {
        self.ask(command).shown()
    }

    /// A number in INFO.
    ///
    /// # Panics
    /// If the field is missing.
    pub fn info(&mut self, field: &str) -> u64 {
        let all = self.say("INFO");
        let value = all.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':')?.parse().ok());
        value.unwrap_or_else(|| panic!("no {field} in {all}"))
    }

    /// Encodes a command, to be sent by [`Client::flush`].
    pub fn queue(&mut self, args: &[&[u8]]) {
        encode(args, &mut self.out);
    }

    /// Sends what was queued.
    pub fn flush(&mut self) -> io::Result<()> {
        let stream = self.stream.get_mut();
        let sent = stream.write_all(&self.out).and_then(|()| stream.flush());
        self.out.clear();
        sent
    }

    /// Reads the next reply.
    pub fn read(&mut self) -> io::Result<Value> {
        read_value(&mut self.stream)
    }
}

/// Reads the next reply from a buffered stream. A map, as in the reply to HELLO 3, becomes an array.
pub fn read_value(stream: &mut impl BufRead) -> io::Result<Value> {
    let mut line = String::new();
    if stream.read_line(&mut line)? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let line = line.strip_suffix("\r\n").ok_or_else(|| malformed(&line))?;
    let (kind, rest) = line.split_at_checked(1).ok_or_else(|| malformed(line))?;
    let number = || rest.parse::<i64>().map_err(|_| malformed(line));
    match kind {
        "+" => Ok(Value::Simple(rest.into())),
        "-" => Ok(Value::Error(rest.into())),
        ":" => Ok(Value::Integer(number()?)),
        "$" => match usize::try_from(number()?) {
            Err(_) => Ok(Value::Bulk(None)),
            Ok(length) => {
                let mut bytes = vec![0; length + 2];
                stream.read_exact(&mut bytes)?;
                bytes.truncate(length);
                Ok(Value::Bulk(Some(bytes.into())))
            }
        },
        "*" | "%" => match usize::try_from(number()? * if kind == "%" { 2 } else { 1 }) {
            Err(_) => Ok(Value::Array(None)),
            Ok(length) => {
                let elements = (0..length).map(|_| read_value(stream)).collect::<io::Result<_>>();
                elements.map(|elements| Value::Array(Some(elements)))
            }
        },
        _ => Err(malformed(line)),
    }
}

pub fn encode(args: &[&[u8]], out: &mut Vec<u8>) {
    out.extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
    for arg in args {
        out.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

fn malformed(line: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("not a RESP2 reply: {line:?}"))
}
