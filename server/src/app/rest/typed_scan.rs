//! Upstash's `SCAN ... WITHTYPE`, whose reply has each key's type behind it. It runs as SCAN, and TYPE for each key.

use super::decode;
use crate::app::http_client::{Visit, closed};
use larder_base::limits::BATCH_COMMANDS_MAX;
use larder_frontend::resp::encode_command;
use larder_protocol::scan::Token;
use larder_protocol::{Args, ReplyBuffer};
use larder_telemetry::Refusal;

/// The same for a transaction, whose commands are all queued before the keys are known.
const SCRIPT: &[u8] = b"local page, typed = redis.call(unpack(ARGV)), {} \
    for i, key in ipairs(page[2]) do typed[2 * i - 1], typed[2 * i] = key, redis.call('TYPE', key).ok end \
    return {page[1], typed}";

/// The command without WITHTYPE, if it is a SCAN with that option. All other options have one value.
pub fn plain_scan(args: Args<'_>) -> Option<Vec<&[u8]>> {
    if !args[0].eq_ignore_ascii_case(b"scan") {
        return None;
    }
    let option = (2..args.len()).step_by(2).find(|at| args[*at].eq_ignore_ascii_case(b"withtype"))?;
    let mut words: Vec<_> = args.iter().collect();
    words.remove(option);
    Some(words)
}

/// Queues it in the open transaction.
pub async fn queue(visit: &mut Visit, scan: &[&[u8]]) -> Result<ReplyBuffer, Refusal> {
    visit.execute(&[&[b"EVAL_RO", SCRIPT, b"0"], scan].concat()).await
}

/// Runs it. The reply is the first error of its commands, if there is one.
pub async fn run(visit: &mut Visit, scan: &[&[u8]]) -> Result<ReplyBuffer, Refusal> {
    let page = visit.execute(scan).await?;
    let [_, cursor, _, keys @ ..] = &tokens(&page)[..] else { return Ok(page) };
    let commands: Vec<u8> = keys.iter().flat_map(|key| encode_command(&[b"TYPE", key.text])).collect();
    let mut types = ReplyBuffer::default();
    for (input, batch) in decode(&commands, u64::MAX, BATCH_COMMANDS_MAX)? {
        visit.execute_batch(input, &batch, &mut types).await?;
        tokio::task::yield_now().await;
    }
    let (types, mut reply) = (tokens(&types), ReplyBuffer::default());
    if types.len() != keys.len() {
        return Err(closed());
    }
    if let Some(error) = types.iter().find(|token| token.kind == b'-') {
        reply.raw(&[b"-", error.text, b"\r\n"].concat());
        return Ok(reply);
    }
    // SCAN may leave out a key that is deleted during the iteration.
    let present = keys.iter().zip(&types).filter(|(_, name)| name.text != b"none");
    reply.array_header(2);
    reply.bulk(cursor.text);
    reply.array_header(2 * present.clone().count());
    present.flat_map(|(key, name)| [key.text, name.text]).for_each(|word| reply.bulk(word));
    Ok(reply)
}

fn tokens(replies: &ReplyBuffer) -> Vec<Token<'_>> {
    let mut rest = replies.as_slice();
    std::iter::from_fn(|| Token::take(&mut rest).ok()).collect()
}
