//! BF.RESERVE, BF.ADD, BF.MADD and BF.INSERT: <https://redis.io/docs/latest/commands/bf.insert/>

use super::{NOT_FOUND, WRITE, hash};
use larder_base::panics::require_memory;
use larder_engine::exec::context::OrCreate;
use larder_engine::exec::events::Event;
use larder_engine::exec::number::parse_i64;
use larder_engine::{CommandError, CommandSpec, Context, Handler};
use larder_keyspace::collections::bloom::{Bloom, BloomMut, Full, Shape};
use larder_protocol::{Args, Arity, ReplyBuffer};
use std::ops::RangeInclusive;

pub static RESERVE: CommandSpec = CommandSpec {
    name: "bf.reserve",
    id: 576,
    arity: Arity::AtLeast(4),
    usage: "key error-rate capacity [EXPANSION expansion] [NONSCALING]",
    summary: "Create a Bloom filter.",
    differs: "A filter takes at most 500 MiB.",
    event: Event::Named("bloom.reserve"),
    pads_to: Some(|args| Some(Parameters::of_reserve(args).ok()?.shape().ok()?.bytes)),
    handler: Handler::Write(reserve),
    ..WRITE
};

pub static ADD: CommandSpec = CommandSpec {
    name: "bf.add",
    id: 577,
    arity: Arity::Exactly(3),
    usage: "key item",
    summary: "Add an item to a Bloom filter, which is created if needed.",
    complexity: "O(K), K hash functions of all layers",
    handler: Handler::Write(|context, args, reply| add(context, args, Some(DEFAULTS), args.from(2), false, reply)),
    ..WRITE
};

pub static MADD: CommandSpec = CommandSpec {
    name: "bf.madd",
    id: 578,
    arity: Arity::AtLeast(3),
    usage: "key item ...",
    summary: "Add items to a Bloom filter, which is created if needed.",
    complexity: "O(K N), K hash functions of all layers, N items",
    handler: Handler::Write(|context, args, reply| add(context, args, Some(DEFAULTS), args.from(2), true, reply)),
    ..WRITE
};

pub static INSERT: CommandSpec = CommandSpec {
    name: "bf.insert",
    id: 579,
    arity: Arity::AtLeast(4),
    usage: "key [CAPACITY capacity] [ERROR error] [EXPANSION expansion] [NOCREATE] [NONSCALING] ITEMS item ...",
    summary: "Add items to a Bloom filter, which is created with these options if needed.",
    complexity: "O(K N), K hash functions of all layers, N items",
    pads_to: Some(|args| Some(Parameters::of_insert(args).ok()?.0?.shape().ok()?.bytes)),
    handler: Handler::Write(|context, args, reply| {
        let (parameters, items) = Parameters::of_insert(args)?;
        add(context, args, parameters, items, true, reply)
    }),
    ..WRITE
};

const CAPACITIES: RangeInclusive<i64> = 1..=1 << 30;
const EXPANSIONS: RangeInclusive<i64> = 0..=32_768;
/// A higher error rate is lowered to this one, as in Redis.
const ERROR_RATE_MAX: f64 = 0.25;
const DEFAULTS: Parameters = Parameters { error_rate: 0.01, capacity: 100, expansion: 2 };
const TOO_LARGE: CommandError = CommandError::text("ERR the filter is too large: the limit is 500 MiB");

#[derive(Debug, Clone, Copy)]
struct Parameters {
    error_rate: f64,
    capacity: i64,
    /// 0 if the filter does not scale.
    expansion: i64,
}

fn float(text: &[u8]) -> Option<f64> {
    std::str::from_utf8(text).ok()?.parse().ok().filter(|number: &f64| !number.is_nan())
}

fn is_rate(number: &f64) -> bool {
    *number > 0.0 && *number < 1.0
}

impl Parameters {
    fn of_reserve(args: Args<'_>) -> Result<Self, CommandError> {
        let require = |holds: bool, error| if holds { Ok(()) } else { Err(CommandError::text(error)) };
        let error_rate = args.get(2).and_then(float).ok_or(CommandError::text("ERR bad error rate"))?;
        require(is_rate(&error_rate), "ERR error rate must be in the range (0.000000, 1.000000)")?;
        let capacity = args.get(3).and_then(parse_i64).ok_or(CommandError::text("ERR bad capacity"))?;
        require(CAPACITIES.contains(&capacity), "ERR capacity must be in the range [1, 1073741824]")?;
        let (mut expansion, mut scales, mut words) = (None, true, args.from(4).iter());
        while let Some(word) = words.next() {
            if word.eq_ignore_ascii_case(b"EXPANSION") {
                let text = words.next().ok_or(CommandError::text("ERR no expansion"))?;
                expansion = Some(parse_i64(text).ok_or(CommandError::text("ERR bad expansion"))?);
            } else {
                require(word.eq_ignore_ascii_case(b"NONSCALING"), "ERR syntax error")?;
                scales = false;
            }
        }
        let expansion = expansion.unwrap_or(if scales { DEFAULTS.expansion } else { 0 });
        require(scales || expansion == 0, "Nonscaling filters cannot expand")?;
        require(EXPANSIONS.contains(&expansion), "ERR expansion must be in the range [0, 32768]")?;
        Ok(Self { error_rate, capacity, expansion })
    }

    /// The parameters, unless the filter must exist, and the items.
    fn of_insert(args: Args<'_>) -> Result<(Option<Self>, Args<'_>), CommandError> {
        let (mut new, mut creates, mut scales, mut words) = (DEFAULTS, true, true, args.from(2).iter());
        let arity = || CommandError::Arity(INSERT.name.into());
        let within = |text, range: RangeInclusive<i64>, error| {
            parse_i64(text).filter(|number| range.contains(number)).ok_or(CommandError::text(error))
        };
        loop {
            let word = words.next().ok_or_else(arity)?.to_ascii_uppercase();
            let mut value = || words.next().ok_or_else(arity);
            match &word[..] {
                b"CAPACITY" => new.capacity = within(value()?, CAPACITIES, "Bad capacity")?,
                b"EXPANSION" => new.expansion = within(value()?, EXPANSIONS, "Bad expansion")?,
                b"ERROR" => {
                    new.error_rate = float(value()?).filter(is_rate).ok_or(CommandError::text("Bad error rate"))?
                }
                b"NOCREATE" => creates = false,
                b"NONSCALING" => scales = false,
                b"ITEMS" => break,
                _ => return Err(CommandError::text("Unknown argument received")),
            }
        }
        new.expansion *= i64::from(scales);
        if words.len() == 0 { Err(arity()) } else { Ok((creates.then_some(new), args.from(args.len() - words.len()))) }
    }

    fn shape(self) -> Result<Shape, CommandError> {
        Shape::first(self.capacity as u64, self.error_rate.min(ERROR_RATE_MAX), self.expansion > 0).ok_or(TOO_LARGE)
    }

    fn create(self, context: &Context<'_>) -> Result<Bloom, CommandError> {
        let shape = self.shape()?;
        context.admit_growth(None, shape.bytes).map(|()| Bloom::new(shape, self.expansion as u32))
    }
}

fn reserve(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let parameters = Parameters::of_reserve(args)?;
    if context.peek_bloom(&args[1])?.is_some() {
        return Err(CommandError::text("ERR item exists"));
    }
    let new = parameters.create(context)?;
    context.edit_bloom(&args[1], OrCreate::Yes, |filter| {
        filter.fill(new);
        Ok(())
    })?;
    reply.ok();
    Ok(())
}

/// Returns whether the item is new. The filter does not grow beyond `maxmemory`.
fn add_one(filter: &mut BloomMut<'_, '_>, item: &[u8], maxmemory: Option<u64>) -> Result<bool, CommandError> {
    let (hash, view) = (hash(item), filter.view());
    if view.contains(hash) {
        return Ok(false);
    }
    let growth = view.growth().map_err(|full| match full {
        Full::NonScaling => CommandError::text("ERR non scaling filter is full"),
        Full::TooLarge => TOO_LARGE,
    })?;
    if growth.zip(maxmemory).is_some_and(|(layer, most)| (view.bit_bytes() + layer.bytes) as u64 > most) {
        return Err(CommandError::OutOfMemory);
    }
    filter.add(hash, growth);
    Ok(true)
}

/// With `is_array`, the reply has the results up to the first error.
fn add(
    context: &mut Context<'_>,
    args: Args<'_>,
    parameters: Option<Parameters>,
    items: Args<'_>,
    is_array: bool,
    reply: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let maxmemory = context.maxmemory();
    let new = match context.peek_bloom(&args[1])? {
        Some(filter) => {
            let growth = filter.growth_for(items.len() as u64).ok().flatten().map(|layer| layer.bytes);
            let fits = |bytes: &usize| maxmemory.is_none_or(|most| (filter.bit_bytes() + bytes) as u64 <= most);
            // A failure in the middle of the edit would cost the filter.
            require_memory(growth.filter(fits).unwrap_or(0));
            None
        }
        None => Some(parameters.ok_or(NOT_FOUND)?.create(context)?),
    };
    let (mut added, mut failure) = (smallvec::SmallVec::<bool, 16>::new(), None);
    context.edit_bloom(&args[1], OrCreate::Yes, |filter| {
        new.into_iter().for_each(|new| filter.fill(new));
        failure = items.iter().try_for_each(|item| add_one(filter, item, maxmemory).map(|it| added.push(it))).err();
        Ok(())
    })?;
    context.changes = Some(added.iter().filter(|is_new| **is_new).count() as u64);
    if is_array {
        reply.array_header(added.len() + usize::from(failure.is_some()));
    }
    added.into_iter().for_each(|is_new| reply.boolean(is_new));
    match failure {
        Some(error) if is_array => error.write(reply),
        Some(error) => return Err(error),
        None => {}
    }
    Ok(())
}
