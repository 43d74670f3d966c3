//! The REST API: a request is refused or becomes whole commands, which agree with what serde_json reads. Any reply
//! becomes valid JSON, and any message one event. The input is a request's target, a line break, and its body.

use larder_protocol::{CommandBatch, ReplyBuffer, RequestDecoder, scan};
use larder_rest::{Commands, Encoding, Endpoint, Login, Replies, events};
use serde::de::IgnoredAny;
use serde_json::Value;

pub(super) fn run(input: &[u8]) {
    let (target, body) = memchr::memchr(b'\n', input).map_or((input, &[][..]), |at| (&input[..at], &input[at + 1..]));
    let _ = Login::of(target);
    translate_reply(body);
    translate_message(target, body);
    let target = String::from_utf8_lossy(target);
    let (path, query) = target.split_once('?').unwrap_or((&target, ""));
    let Ok(commands) = Commands::parse(path, query, body) else { return };
    let (mut decoder, mut batch, resp) = (RequestDecoder::default(), CommandBatch::default(), commands.as_resp());
    decoder.set_authenticated(true);
    assert_eq!(decoder.decode(resp, &mut batch, usize::MAX).ok(), Some(resp.len()));
    assert_eq!(batch.len(), commands.count());
    let expected: Vec<Vec<Value>> = match Endpoint::of(path) {
        Endpoint::Subscription => return assert_eq!(batch.len(), 1),
        Endpoint::Command if !path.trim_start_matches('/').is_empty() => return,
        Endpoint::Command => vec![serde_json::from_slice(body).expect("an array")],
        _ => serde_json::from_slice(body).expect("an array of arrays"),
    };
    assert_eq!(expected.len(), batch.len());
    for (values, args) in expected.iter().zip(batch.iter(resp)) {
        assert_eq!(values.len(), args.len());
        for (value, argument) in values.iter().zip(args.iter()) {
            match value {
                Value::String(text) => assert_eq!(text.as_bytes(), argument),
                _ => assert_eq!(*value, serde_json::from_slice::<Value>(argument).expect("a number or a boolean")),
            }
        }
    }
}

fn translate_reply(bytes: &[u8]) {
    let reply = scan::reply_len(bytes).ok().flatten().map_or(bytes, |length| &bytes[..length]);
    for encoding in [Encoding::Text, Encoding::Base64] {
        let mut replies = Replies::new(Endpoint::Pipeline, encoding);
        replies.push(reply, false);
        serde_json::from_slice::<IgnoredAny>(&replies.into_body()).expect("JSON");
    }
}

fn translate_message(channel: &[u8], payload: &[u8]) {
    let mut message = ReplyBuffer::default();
    message.array_header(3);
    [b"message", channel, payload].into_iter().for_each(|field| message.bulk(field));
    let event = String::from_utf8(events::translate(message.as_slice())).expect("UTF-8");
    let line = event.strip_prefix("data: message,").and_then(|rest| rest.strip_suffix("\n\n")).expect("an event");
    assert!(!line.contains(['\r', '\n']));
}
