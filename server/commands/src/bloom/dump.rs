//! BF.SCANDUMP and BF.LOADCHUNK: <https://redis.io/docs/latest/commands/bf.scandump/>
//!
//! The first chunk is the header. The iterator that comes with a chunk is 1 plus the bytes of bits up to its end.

use super::{NOT_FOUND, READ, WRITE};
use larder_base::byte_reader::ByteReader;
use larder_engine::exec::context::OrCreate;
use larder_engine::exec::events::Event;
use larder_engine::exec::number::parse_i64;
use larder_engine::{CommandError, CommandSpec, Context, Handler};
use larder_keyspace::collections::bloom::Bloom;
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

pub static SCANDUMP: CommandSpec = CommandSpec {
    name: "bf.scandump",
    id: 584,
    arity: Arity::Exactly(3),
    flags: Flags::READONLY,
    usage: "key iterator",
    summary: "Get the next chunk of a Bloom filter.",
    complexity: "O(N), N bytes of the chunk",
    handler: Handler::Read(scandump),
    ..READ
};

pub static LOADCHUNK: CommandSpec = CommandSpec {
    name: "bf.loadchunk",
    id: 585,
    arity: Arity::Exactly(4),
    usage: "key iterator data",
    summary: "Restore a chunk that BF.SCANDUMP has returned, here or in Redis.",
    complexity: "O(N), N bytes of the chunk",
    event: Event::Named("bloom.loadchunk"),
    handler: Handler::Write(loadchunk),
    ..WRITE
};

const CHUNK_BYTES_MAX: usize = 1 << 20;
const BAD_DATA: CommandError = CommandError::text("ERR received bad data");

fn iterator(text: &[u8]) -> Result<i64, CommandError> {
    parse_i64(text).ok_or(CommandError::text("ERR Second argument must be numeric"))
}

/// The layer and position of the byte at which an iterator stands.
fn locate(filter: &Bloom, iterator: i64) -> Option<(usize, usize)> {
    filter.locate(usize::try_from(iterator).ok()?.checked_sub(1)?)
}

fn scandump(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (filter, iterator) = (context.read_bloom(&args[1])?.ok_or(NOT_FOUND)?, iterator(&args[2])?);
    let rest = locate(filter, iterator).map_or(&[][..], |(layer, at)| &filter.layers[layer].bits[at..]);
    let (next, chunk) = match rest.len().min(CHUNK_BYTES_MAX) {
        _ if iterator == 0 => (1, &filter.header()[..]),
        0 => (0, rest),
        length => (iterator + length as i64, &rest[..length]),
    };
    reply.array_header(2);
    reply.integer(next);
    reply.bulk(chunk);
    Ok(())
}

fn loadchunk(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (key, iterator, chunk) = (&args[1], iterator(&args[2])?, &args[3]);
    let place = context.peek_bloom(key)?.map(|filter| {
        let place = locate(filter, iterator.saturating_sub(chunk.len() as i64));
        place.filter(|(layer, at)| at + chunk.len() <= filter.layers[*layer].bits.len()).ok_or(BAD_DATA)
    });
    let (place, mut new) = (place.transpose()?, None);
    if place.is_none() {
        let reader = &mut ByteReader::new((iterator == 1).then_some(chunk).ok_or(NOT_FOUND)?);
        let filter = new.insert(Bloom::read_header(reader).filter(|_| reader.is_empty()).ok_or(BAD_DATA)?);
        context.admit_growth(None, filter.bit_bytes())?;
        filter.allocate();
    }
    context.edit_bloom(key, OrCreate::Yes, |filter| {
        new.into_iter().for_each(|new| filter.fill(new));
        place.into_iter().for_each(|place| filter.load(place, chunk));
        Ok(())
    })?;
    reply.ok();
    Ok(())
}
