//! BF.EXISTS, BF.MEXISTS, BF.CARD and BF.INFO: <https://redis.io/docs/latest/commands/bf.exists/>

use super::{NOT_FOUND, READ, hash};
use larder_engine::{CommandError, CommandSpec, Context, Handler};
use larder_protocol::{Args, Arity, ProtocolVersion, ReplyBuffer};

pub static EXISTS: CommandSpec = CommandSpec {
    name: "bf.exists",
    id: 580,
    arity: Arity::Exactly(3),
    usage: "key item",
    summary: "Test whether an item may be in a Bloom filter.",
    complexity: "O(K), K hash functions of all layers",
    handler: Handler::Read(exists),
    ..READ
};

pub static MEXISTS: CommandSpec = CommandSpec {
    name: "bf.mexists",
    id: 581,
    arity: Arity::AtLeast(3),
    usage: "key item ...",
    summary: "Test whether items may be in a Bloom filter.",
    complexity: "O(K N), K hash functions of all layers, N items",
    handler: Handler::Read(|context, args, reply| {
        reply.array_header(args.len() - 2);
        exists(context, args, reply)
    }),
    ..READ
};

pub static CARD: CommandSpec = CommandSpec {
    name: "bf.card",
    id: 582,
    arity: Arity::Exactly(2),
    usage: "key",
    summary: "Count the items that a Bloom filter has taken as new.",
    handler: Handler::Read(card),
    ..READ
};

pub static INFO: CommandSpec = CommandSpec {
    name: "bf.info",
    id: 583,
    arity: Arity::AtLeast(2),
    usage: "key [CAPACITY | SIZE | FILTERS | ITEMS | EXPANSION]",
    summary: "Describe a Bloom filter.",
    handler: Handler::Read(info),
    ..READ
};

/// As in Redis, a key of another type contains nothing.
fn exists(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let filter = context.read_bloom(&args[1]).unwrap_or_default();
    args.from(2).iter().for_each(|item| reply.boolean(filter.is_some_and(|filter| filter.contains(hash(item)))));
    Ok(())
}

fn card(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    reply.integer(context.read_bloom(&args[1])?.map_or(0, |filter| filter.items() as i64));
    Ok(())
}

fn info(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    /// What Redis adds to the size of the bits, for the filter and for each layer.
    const OVERHEAD_BYTES: (usize, usize) = (32, 64);
    if args.len() > 3 {
        return Err(CommandError::Arity(INFO.name.into()));
    }
    let filter = context.read_bloom(&args[1])?.ok_or(NOT_FOUND)?;
    let size = filter.bit_bytes() + OVERHEAD_BYTES.0 + OVERHEAD_BYTES.1 * filter.layers.len();
    let mut fields = vec![
        ("CAPACITY", "Capacity", Some(filter.layers.iter().map(|layer| layer.shape.capacity).sum())),
        ("SIZE", "Size", Some(size as u64)),
        ("FILTERS", "Number of filters", Some(filter.layers.len() as u64)),
        ("ITEMS", "Number of items inserted", Some(filter.items())),
        ("EXPANSION", "Expansion rate", filter.scales().then_some(filter.expansion.into())),
    ];
    fields.retain(|(option, ..)| args.get(2).is_none_or(|wanted| wanted.eq_ignore_ascii_case(option.as_bytes())));
    let has_names = args.len() == 2 || reply.version() == ProtocolVersion::Resp3;
    match fields.len() {
        0 => return Err(CommandError::text("Invalid information value")),
        count if has_names => reply.map_header(count),
        count => reply.array_header(count),
    }
    for (_, name, value) in fields {
        if has_names {
            reply.simple(name);
        }
        match value {
            Some(value) => reply.integer(value as i64),
            None => reply.null(),
        }
    }
    Ok(())
}
