//! Reply formats and errors that several stream commands share.

use super::ids::reply_id;
use larder_base::text::until_nul;
use larder_engine::CommandError;
use larder_keyspace::collections::listpack::Text;
use larder_keyspace::collections::stream::StreamEntry;
use larder_protocol::ReplyBuffer;

/// An entry: its id, and its fields and values.
pub(super) fn reply_entry(reply: &mut ReplyBuffer, entry: &StreamEntry<'_>) {
    reply.array_header(2);
    reply_id_and_pairs(reply, entry);
}

/// The two elements of an entry.
pub(super) fn reply_id_and_pairs(reply: &mut ReplyBuffer, entry: &StreamEntry<'_>) {
    let pairs = entry.pairs();
    reply_id(reply, entry.id);
    reply.array_header(2 * pairs.len());
    let mut room = Text::default();
    for (field, value) in pairs {
        reply.bulk(field.bytes(&mut room));
        reply.bulk(value.bytes(&mut room));
    }
}

/// Writes an array whose length is known only at its end, when `write` returns it.
pub(super) fn reply_array(reply: &mut ReplyBuffer, write: impl FnOnce(&mut ReplyBuffer) -> usize) {
    let mut elements = reply.nested();
    let length = write(&mut elements);
    reply.array_header(length);
    reply.append(elements);
}

/// An array of entries.
pub(super) fn reply_entries<'a>(reply: &mut ReplyBuffer, entries: impl Iterator<Item = StreamEntry<'a>>) {
    reply_array(reply, |reply| entries.map(|entry| reply_entry(reply, &entry)).count());
}

/// A COUNT as a limit; 0 means no limit.
pub(super) fn limit(count: i64) -> usize {
    if count == 0 { usize::MAX } else { usize::try_from(count).unwrap_or(usize::MAX) }
}

/// The error for a key that does not exist or does not have the group.
pub(super) fn no_key_or_group(key: &[u8], group: &[u8], in_what: &str) -> CommandError {
    let (key, group) = (until_nul(key), until_nul(group));
    let rest = [b"'", in_what.as_bytes()].concat();
    CommandError::repeating(&[b"NOGROUP No such key '", key, b"' or consumer group '", group, &rest])
}

/// The error for a key that does not have the group.
pub(super) fn no_group(key: &[u8], group: &[u8]) -> CommandError {
    let (key, group) = (until_nul(key), until_nul(group));
    CommandError::repeating(&[b"NOGROUP No such consumer group '", group, b"' for key name '", key, b"'"])
}

/// The error for wrong arguments of a subcommand.
pub(super) fn bad_subcommand(container: &str, subcommand: &[u8]) -> CommandError {
    let subcommand = until_nul(&subcommand[..subcommand.len().min(128)]);
    let help = format!("'. Try {container} HELP.");
    let problem = b"ERR unknown subcommand or wrong number of arguments for '";
    CommandError::repeating(&[problem, subcommand, help.as_bytes()])
}
