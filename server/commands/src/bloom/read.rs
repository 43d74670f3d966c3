//! BF.EXISTS, BF.MEXISTS, BF.CARD, BF.INFO and BF.DEBUG: <https://redis.io/docs/latest/commands/bf.exists/>

use super::{NOT_FOUND, READ, hash};
use larder_base::feature_level::FeatureLevel;
use larder_engine::{CommandError, CommandSpec, Context, Handler};
use larder_keyspace::collections::bloom::Shape;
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

pub static DEBUG: CommandSpec = CommandSpec {
    name: "bf.debug",
    id: 586,
    level: FeatureLevel(4),
    arity: Arity::Exactly(2),
    usage: "key",
    summary: "Describe the layers of a Bloom filter.",
    complexity: "O(N), N layers",
    handler: Handler::Read(debug),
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

fn debug(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let filter = context.read_bloom(&args[1])?.ok_or(NOT_FOUND)?;
    reply.array_header(1 + filter.layers.len());
    reply.bulk(format!("size:{}", filter.items()).as_bytes());
    for layer in &filter.layers {
        let Shape { bytes, hashes, capacity, error_rate, .. } = layer.shape;
        let shape = format!("bytes:{bytes} bits:{} hashes:{hashes} hashwidth:64 capacity:{capacity}", 8 * bytes);
        reply.bulk(format!("{shape} size:{} ratio:{}", layer.items, rate_text(error_rate)).as_bytes());
    }
    Ok(())
}

/// A number between 0 and 1, as `%g` prints it.
fn rate_text(rate: f64) -> String {
    let rounded: f64 = format!("{rate:.5e}").parse().unwrap_or(rate);
    match format!("{rounded:e}").split_once("e-") {
        Some((digits, exponent)) if rounded < 1e-4 => format!("{digits}e-{exponent:0>2}"),
        _ => rounded.to_string(),
    }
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
