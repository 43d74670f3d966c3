//! Translates replies in RESP2 to a response: `{"result": VALUE}` or `{"error": TEXT}`, or an array of these.

use crate::{Endpoint, JSON, respond};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{HeaderMap, HeaderValue};
use larder_protocol::scan::{Body, Token};
use larder_telemetry::{HttpResponse, Refusal, ResponseBody};
use std::io::{self, ErrorKind, Write};

/// The limit for the replies of one request, as they are sent.
const BYTES_MAX: usize = 32 << 20;
/// A reply of this length is kept even beyond the limit.
const SHORT_BYTES: usize = 256;
const TOO_LONG: &[u8] = b"-ERR the command has run, but its reply does not fit into the response\r\n";
const NOT_RUN: &[u8] = b"-ERR the command was not run, since the response is full\r\n";

/// How a response holds strings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// As JSON strings. U+FFFD replaces what is not UTF-8.
    Text,
    /// As JSON strings in base64, except for errors and the status OK.
    Base64,
    /// The response is RESP2 instead of JSON.
    Resp,
}

impl Encoding {
    pub(crate) fn of(headers: &HeaderMap, endpoint: Endpoint) -> Result<Self, Refusal> {
        let get = |name: &str| headers.get(name).map(HeaderValue::as_bytes).map(<[u8]>::to_ascii_lowercase);
        match (get("upstash-response-format").as_deref(), get("upstash-encoding").as_deref()) {
            (None | Some(b"json"), None) => Ok(Self::Text),
            (None | Some(b"json"), Some(b"base64")) => Ok(Self::Base64),
            (Some(b"resp2"), None) => Ok(if endpoint == Endpoint::Transaction { Self::Text } else { Self::Resp }),
            _ => Err(Refusal::new(400, "ERR send either Upstash-Encoding: base64 or Upstash-Response-Format: resp2")),
        }
    }
}

/// The replies of one request.
pub struct Replies {
    body: Bounded,
    encoding: Encoding,
    endpoint: Endpoint,
    count: usize,
    has_error: bool,
    is_overdrawn: bool,
    bytes_max: usize,
}

impl Replies {
    pub fn new(endpoint: Endpoint, encoding: Encoding) -> Self {
        Self {
            body: Bounded::default(),
            encoding,
            endpoint,
            count: 0,
            has_error: false,
            is_overdrawn: false,
            bytes_max: BYTES_MAX,
        }
    }

    /// Lowers the limit for the replies, unless `bytes` is 0.
    pub fn limit(&mut self, bytes: usize) {
        if bytes > 0 {
            self.bytes_max = bytes.min(BYTES_MAX);
        }
    }

    pub fn count(&self) -> usize {
        self.count
    }

    /// The length of the response so far.
    pub fn bytes(&self) -> usize {
        self.body.bytes.len()
    }

    /// Whether the reply to a write has exceeded the limit. No further command may run then.
    pub fn is_overdrawn(&self) -> bool {
        self.is_overdrawn
    }

    /// Refuses the commands that have no reply yet, of `count` in all.
    pub fn refuse_rest(&mut self, count: usize) {
        (self.count..count).for_each(|_| self.push(NOT_RUN, false));
    }

    /// Appends the reply to one command, or an error if it does not fit. The reply to a command that `writes` is always
    /// kept, since it may have the only copy of what that has removed.
    pub fn push(&mut self, reply: &[u8], writes: bool) {
        if self.is_json_array() {
            self.body.bytes.push(if self.count == 0 { b'[' } else { b',' });
        }
        self.count += 1;
        let mark = self.body.bytes.len();
        let bytes_max = self.bytes_max.max(mark + SHORT_BYTES);
        self.body.bytes_max = if writes { usize::MAX } else { bytes_max };
        for reply in [reply, TOO_LONG] {
            self.has_error |= reply.starts_with(b"-");
            if self.write(reply).is_ok() {
                self.is_overdrawn |= self.body.bytes.len() > bytes_max;
                return;
            }
            self.body.bytes.truncate(mark);
        }
    }

    fn is_json_array(&self) -> bool {
        self.endpoint != Endpoint::Command && self.encoding != Encoding::Resp
    }

    fn write(&mut self, reply: &[u8]) -> io::Result<()> {
        let out = &mut self.body;
        match (self.encoding, reply) {
            (Encoding::Resp, _) => return out.write_all(reply),
            (_, b"+OK\r\n") => return out.write_all(br#"{"result":"OK"}"#),
            (_, [b'-', error @ ..]) => {
                out.write_all(br#"{"error":"#)?;
                write_string(out, error.trim_ascii_end(), Encoding::Text)?;
            }
            (encoding, _) => {
                out.write_all(br#"{"result":"#)?;
                write_value(out, reply, encoding)?;
            }
        }
        out.write_all(b"}")
    }

    pub fn into_body(mut self) -> Vec<u8> {
        if self.is_json_array() {
            self.body.bytes.extend_from_slice(if self.count == 0 { b"[]" } else { b"]" });
        }
        self.body.bytes
    }

    /// The response, whose bytes `send` turns into a body.
    pub fn into_response(self, send: impl FnOnce(Vec<u8>) -> ResponseBody) -> HttpResponse {
        let status = if self.has_error && self.endpoint == Endpoint::Command { 400 } else { 200 };
        let content_type = if self.encoding == Encoding::Resp { "application/octet-stream" } else { JSON };
        respond(status, content_type, send(self.into_body()))
    }
}

/// Writes a reply as a JSON value. It does not recurse, since a script chooses the depth of its reply.
fn write_value(out: &mut Bounded, mut rest: &[u8], encoding: Encoding) -> io::Result<()> {
    // For each open array, the number of its elements that are incomplete.
    let mut open = Vec::new();
    loop {
        let Token { kind, text, body } = Token::take(&mut rest).map_err(|_| ErrorKind::InvalidData)?;
        match (kind, body) {
            (_, Body::Replies(0)) => out.write_all(b"[]")?,
            (_, Body::Replies(count)) => {
                out.write_all(b"[")?;
                open.push(count);
                continue;
            }
            (b':', _) => {
                let integer = str::from_utf8(text).ok().and_then(|digits| digits.parse::<i128>().ok());
                write!(out, "{}", integer.ok_or(ErrorKind::InvalidData)?)?;
            }
            (b'$' | b'*', Body::None) => out.write_all(b"null")?,
            // Within an array, the clients decode every string, even OK.
            _ => write_string(out, text, encoding)?,
        }
        while open.pop_if(|incomplete| *incomplete == 1).is_some() {
            out.write_all(b"]")?;
        }
        let Some(incomplete) = open.last_mut() else { return Ok(()) };
        *incomplete -= 1;
        out.write_all(b",")?;
    }
}

fn write_string(out: &mut Bounded, string: &[u8], encoding: Encoding) -> io::Result<()> {
    // Both encodings copy the string, and neither shortens it.
    out.check(string.len())?;
    match encoding {
        Encoding::Base64 => write!(out, "\"{}\"", STANDARD.encode(string)),
        _ => Ok(serde_json::to_writer(out, &String::from_utf8_lossy(string))?),
    }
}

/// A buffer that refuses to grow beyond a limit.
#[derive(Default)]
struct Bounded {
    bytes: Vec<u8>,
    bytes_max: usize,
}

impl Bounded {
    fn check(&self, more_bytes: usize) -> io::Result<()> {
        if self.bytes.len() + more_bytes <= self.bytes_max { Ok(()) } else { Err(ErrorKind::QuotaExceeded.into()) }
    }
}

impl Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.check(bytes.len())?;
        self.bytes.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(endpoint: Endpoint, encoding: Encoding, all: &[&[u8]]) -> String {
        let mut replies = Replies::new(endpoint, encoding);
        all.iter().for_each(|reply| replies.push(reply, false));
        String::from_utf8(replies.into_body()).unwrap()
    }

    #[test]
    fn replies_become_json() {
        let reply = b"*5\r\n:-7\r\n*2\r\n*0\r\n*1\r\n$-1\r\n$3\r\n\xff\"\n\r\n+OK\r\n*-1\r\n";
        let json = |encoding| body(Endpoint::Command, encoding, &[reply]);
        assert_eq!(json(Encoding::Text), "{\"result\":[-7,[[],[null]],\"\u{fffd}\\\"\\n\",\"OK\",null]}");
        assert_eq!(json(Encoding::Base64), r#"{"result":[-7,[[],[null]],"/yIK","T0s=",null]}"#);
    }

    #[test]
    fn errors_and_the_status_ok_are_not_in_base64() {
        let all: [&[u8]; 4] = [b"+OK\r\n", b"$2\r\nOK\r\n", b"+PONG\r\n", b"-ERR no\r\n"];
        assert_eq!(
            body(Endpoint::Pipeline, Encoding::Base64, &all),
            r#"[{"result":"OK"},{"result":"T0s="},{"result":"UE9ORw=="},{"error":"ERR no"}]"#
        );
        assert_eq!(body(Endpoint::Pipeline, Encoding::Resp, &all).as_bytes(), all.concat());
    }

    #[test]
    fn an_error_replaces_a_reply_that_does_not_fit() {
        // It fits in RESP, but not in JSON.
        let long = format!("${}\r\n{}\r\n", BYTES_MAX / 4, "\0".repeat(BYTES_MAX / 4));
        let json = body(Endpoint::Pipeline, Encoding::Text, &[long.as_bytes(), b":1\r\n"]);
        assert!(json.starts_with(r#"[{"error":"ERR the command has run"#) && json.ends_with(r#""},{"result":1}]"#));
    }

    #[test]
    fn a_reply_may_have_any_depth() {
        let reply = "*1\r\n".repeat(100_000) + ":1\r\n";
        assert!(body(Endpoint::Command, Encoding::Text, &[reply.as_bytes()]).ends_with(&("]".repeat(100_000) + "}")));
    }
}
