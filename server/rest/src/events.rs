//! Translates pub/sub messages to server-sent events, such as `data: message,CHANNEL,PAYLOAD`.

use crate::respond;
use hyper::header::HeaderValue;
use larder_protocol::scan::{Body, Token};
use larder_telemetry::{HttpResponse, ResponseBody};
use serde::de::IgnoredAny;

/// A comment, which keeps clients and proxies from closing a quiet stream.
pub const HEARTBEAT: &[u8] = b":\n\n";
const LINE_BREAKS: [char; 2] = ['\r', '\n'];

/// The response whose body is the events.
pub fn response(body: ResponseBody) -> HttpResponse {
    let mut response = respond(200, "text/event-stream", body);
    // Otherwise nginx holds events back until its buffer is full.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// One event for each message or confirmation in `resp`.
pub fn translate(mut resp: &[u8]) -> Vec<u8> {
    let mut events = Vec::with_capacity(resp.len());
    while let Ok(Token { body: Body::Replies(count), .. }) = Token::take(&mut resp) {
        events.extend_from_slice(b"data: ");
        for at in 0..count {
            let Ok(field) = Token::take(&mut resp) else { break };
            events.extend((at > 0).then_some(b','));
            write_field(&mut events, &String::from_utf8_lossy(field.text));
        }
        events.extend_from_slice(b"\n\n");
    }
    events
}

/// Upstash's clients take each line for an event, so a line break would let a publisher forge one. They parse a payload
/// as JSON if they can, so both replacements give them the value that was published.
fn write_field(events: &mut Vec<u8>, text: &str) {
    if memchr::memchr2(b'\r', b'\n', text.as_bytes()).is_none() {
        events.extend_from_slice(text.as_bytes());
    } else if serde_json::from_str::<IgnoredAny>(text).is_ok() {
        events.extend_from_slice(text.replace(LINE_BREAKS, " ").as_bytes());
    } else {
        serde_json::to_writer(events, text).expect("a string is written to memory");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_message_is_one_line() {
        for (payload, sent) in [
            ("a,b \"é\"", "a,b \"é\""),
            ("", ""),
            ("{\r\n\"a\": 1}\n", "{  \"a\": 1} "),
            ("x\n\ndata: message,d,forged", r#""x\n\ndata: message,d,forged""#),
            ("\"a\rb\"", r#""\"a\rb\"""#),
        ] {
            let confirmation = "*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n";
            let resp = format!("{confirmation}*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n${}\r\n{payload}\r\n", payload.len());
            let events = String::from_utf8(translate(resp.as_bytes())).unwrap();
            assert_eq!(events, format!("data: subscribe,c,1\n\ndata: message,c,{sent}\n\n"));
        }
    }
}
