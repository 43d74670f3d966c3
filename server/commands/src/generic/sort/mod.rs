//! SORT and SORT_RO: <https://redis.io/docs/latest/commands/sort/>

mod order;
mod pattern;

use larder_engine::exec::events::Event;
use larder_engine::exec::number;
use larder_engine::spec::reading::Reading;
use larder_engine::{CommandError, CommandSpec, Context, Family, Handler, Work};
use larder_keyspace::StoredItem;
use larder_keyspace::collections::list::{End, ListRef};
use larder_keyspace::collections::listpack::{Element, Text};
use larder_keyspace::collections::set::SetRef;
use larder_keyspace::collections::sorted_set::SortedSetRef;
use larder_keyspace::{DetachedCollection, ValueRef};
use larder_protocol::{Args, Arity, Flags, KeySpec, ReplyBuffer};
use pattern::Pattern;
use std::ops::Range;

pub static SORT: CommandSpec = CommandSpec {
    name: "sort",
    id: 113,
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE.union(Flags::DENYOOM).union(Flags::MOVABLEKEYS),
    keys: KeySpec::WithStore { key: 1, options: 2, words: &["STORE"], takes: &[("LIMIT", 2), ("GET", 1), ("BY", 1)] },
    family: Family::Generic,
    since: "1.0.0",
    usage: "key [BY pattern] [LIMIT offset count] [GET pattern] ... [ASC | DESC] [ALPHA] [STORE destination]",
    summary: "Sort a list, a set or a sorted set, by its elements or by other keys.",
    complexity: "O(N + M log M), N elements, M in the reply",
    differs: "On the cluster port, unless keys are merged, BY and GET only read keys in the slot of the sorted key. Strings are compared as bytes.",
    categories: &["@list", "@set", "@sortedset", "@dangerous"],
    work: Work::Elements(400),
    reads: Some(&Reading { by: &SORT_RO, options: 2, writes: &["STORE"] }),
    reaches: Some(reaches),
    reads_by_pattern: Some(|args| patterns(args).next().is_some()),
    event: Event::Named("sortstore"),
    handler: Handler::Write(|context, args, reply| run(true, context, args, reply)),
    ..CommandSpec::BASE
};

pub static SORT_RO: CommandSpec = CommandSpec {
    name: "sort_ro",
    id: 114,
    arity: Arity::AtLeast(2),
    flags: Flags::READONLY.union(Flags::MOVABLEKEYS),
    keys: KeySpec::at(1),
    family: Family::Generic,
    since: "7.0.0",
    usage: "key [BY pattern] [LIMIT offset count] [GET pattern] ... [ASC | DESC] [ALPHA]",
    summary: "SORT without STORE.",
    complexity: "O(N + M log M), N elements, M in the reply",
    differs: "As SORT.",
    categories: &["@list", "@set", "@sortedset", "@dangerous"],
    work: Work::Elements(400),
    reaches: Some(reaches),
    reads_by_pattern: Some(|args| patterns(args).next().is_some()),
    handler: Handler::Read(|context, args, reply| run(false, context, args, reply)),
    ..CommandSpec::BASE
};

/// The sort key.
#[derive(Debug, Clone, Copy)]
enum By<'a> {
    /// No sorting.
    Nothing,
    /// The elements themselves.
    Element,
    /// The values of the keys that the pattern yields.
    Pattern(Pattern<'a>),
}

struct Options<'a> {
    descending: bool,
    alpha: bool,
    by: By<'a>,
    gets: Vec<Pattern<'a>>,
    start: i64,
    count: i64,
    destination: Option<&'a [u8]>,
}

/// Whether a pattern may yield keys in other slots than that of the sorted key.
fn reaches(args: Args<'_>) -> bool {
    patterns(args).any(|pattern| !pattern.is_in_slot_of(&args[1]))
}

/// The keys that the patterns of a SORT may yield for the present elements of its key.
pub fn pattern_keys(context: &Context<'_>, args: Args<'_>) -> Vec<Vec<u8>> {
    let elements = match Options::parse(true, None, args.from(2)) {
        // Without weights, only the selected elements are looked up.
        Ok(mut options) if !matches!(options.by, By::Pattern(_)) => select(context, &args[1], &mut options),
        _ => Elements::of(context.keyspace.peek(&args[1], context.now)).map(|all| all.take(0..all.len(), false)),
    };
    let elements = elements.unwrap_or_default();
    let elements = &elements;
    patterns(args)
        .flat_map(|pattern| elements.iter().filter_map(move |element| pattern.key(&element.to_vec())))
        .collect()
}

/// The hash fields that the patterns of a SORT name.
pub fn pattern_fields(args: Args<'_>) -> Vec<&[u8]> {
    patterns(args).filter_map(|pattern| pattern.field()).collect()
}

/// The patterns for keys that a command has. These include one that a later option overrides or that precedes a syntax
/// error, since the handler denies those too if they leave the slot.
fn patterns<'a>(args: Args<'a>) -> impl Iterator<Item = Pattern<'a>> {
    let (mut all, mut words) = (Vec::new(), args.iter().skip(2));
    while let Some(word) = words.next() {
        match word.to_ascii_uppercase().as_slice() {
            b"BY" => all.extend(words.next().map(Pattern::new).filter(|by| !by.is_constant())),
            b"GET" => all.extend(words.next().map(Pattern::new).filter(|get| !get.is_element())),
            b"STORE" => _ = words.next(),
            _ => {}
        }
    }
    all.into_iter()
}

impl<'a> Options<'a> {
    /// Parses the options. `key` is the sorted key, given if all pattern keys must be in its slot.
    fn parse(stores: bool, key: Option<&[u8]>, args: Args<'a>) -> Result<Self, CommandError> {
        let is_denied = |pattern: &Pattern<'_>| key.is_some_and(|key| !pattern.is_in_slot_of(key));
        let mut options = Self {
            descending: false,
            alpha: false,
            by: By::Element,
            gets: Vec::new(),
            start: 0,
            count: -1,
            destination: None,
        };
        let mut words = args.iter();
        while let Some(word) = words.next() {
            match (word.to_ascii_uppercase().as_slice(), words.len()) {
                (b"ASC", _) => options.descending = false,
                (b"DESC", _) => options.descending = true,
                (b"ALPHA", _) => options.alpha = true,
                (b"LIMIT", 2..) => {
                    let mut integer = || number::integer(words.next().unwrap_or_default());
                    (options.start, options.count) = (integer()?, integer()?);
                }
                (b"STORE", 1..) if stores => options.destination = words.next(),
                (b"BY", 1..) => {
                    let pattern = Pattern::new(words.next().unwrap_or_default());
                    // As in Redis, a constant pattern turns sorting off, whatever BY follows.
                    options.by = match options.by {
                        _ if pattern.is_constant() => By::Nothing,
                        _ if is_denied(&pattern) => return Err(pattern::denied("BY")),
                        By::Nothing => By::Nothing,
                        By::Element | By::Pattern(_) => By::Pattern(pattern),
                    };
                }
                (b"GET", 1..) => {
                    let pattern = Pattern::new(words.next().unwrap_or_default());
                    if !pattern.is_element() && is_denied(&pattern) {
                        return Err(pattern::denied("GET"));
                    }
                    options.gets.push(pattern);
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(options)
    }

    /// The positions, out of `length`, that LIMIT selects.
    fn window(&self, length: usize) -> Range<usize> {
        let start = usize::try_from(self.start).unwrap_or(0).min(length);
        let count = usize::try_from(self.count).unwrap_or(length).min(length - start);
        start..start + count
    }
}

/// A collection's elements.
#[derive(Clone, Copy)]
enum Elements<'a> {
    None,
    List(ListRef<'a>),
    Set(SetRef<'a>),
    SortedSet(SortedSetRef<'a>),
}

impl<'a> Elements<'a> {
    fn of(item: Option<StoredItem<'a>>) -> Result<Self, CommandError> {
        let Some(item) = item else { return Ok(Self::None) };
        Ok(match item.plain() {
            Some(ValueRef::List(list)) => Self::List(list),
            Some(ValueRef::Set(set)) => Self::Set(set),
            Some(ValueRef::SortedSet(set)) => Self::SortedSet(set),
            _ => return Err(CommandError::WrongType),
        })
    }

    fn len(self) -> usize {
        match self {
            Self::None => 0,
            Self::List(list) => list.len(),
            Self::Set(set) => set.len(),
            Self::SortedSet(set) => set.len(),
        }
    }

    /// The elements of a window in the collection's own order; for a list or a sorted set this may be backwards.
    /// Elements outside of the window are not visited.
    fn take(self, window: Range<usize>, backwards: bool) -> Vec<Element<'a>> {
        let (start, count) = (window.start, window.len());
        if count == 0 {
            return Vec::new();
        }
        let last = self.len() - 1;
        match self {
            Self::None => Vec::new(),
            Self::List(list) if backwards => list.back_from(last - start).take(count).collect(),
            Self::List(list) => list.from(start).take(count).collect(),
            Self::Set(set) => set.from(start).take(count).collect(),
            Self::SortedSet(set) => {
                let mut members = Vec::with_capacity(count);
                let from = if backwards { last - start } else { start };
                set.visit(from, count, backwards, &mut |member, _| members.push(member));
                members
            }
        }
    }
}

/// The elements that LIMIT selects, in their order.
fn select<'k>(
    context: &'k Context<'_>,
    key: &[u8],
    options: &mut Options<'_>,
) -> Result<Vec<Element<'k>>, CommandError> {
    let value = context.keyspace.peek(key, context.now);
    let elements = Elements::of(value)?;
    if matches!(elements, Elements::Set(_)) && options.destination.is_some() && matches!(options.by, By::Nothing) {
        // A set has no order of its own that could be stored, so it is sorted as text.
        (options.by, options.alpha) = (By::Element, true);
    }
    let Options { alpha, descending, .. } = *options;
    let all = 0..elements.len();
    let window = options.window(all.end);
    Ok(match options.by {
        By::Nothing => elements.take(window, descending),
        By::Element => {
            order::by_themselves(elements.take(all, false), alpha, descending, window.clone())?.drain(window).collect()
        }
        By::Pattern(by) => {
            let weight = |element: &[u8]| by.value(context, element);
            order::by_weights(elements.take(all, false), weight, alpha, descending, window.clone())?
                .drain(window)
                .collect()
        }
    })
}

fn run(stores: bool, context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let is_spread = !context.keyspace.holds_all_at(context.level);
    let mut options = Options::parse(stores, is_spread.then_some(&args[1]), args.from(2))?;
    context.read(&args[1]);
    let shown = select(context, &args[1], &mut options)?;
    match options.destination {
        Some(destination) => {
            admit(context, &shown, &options.gets)?;
            let (built, length) = (build(context, &shown, &options.gets), shown.len() * options.gets.len().max(1));
            context.store_built(destination, built);
            reply.integer(length as i64);
        }
        None => show(context, &shown, &options.gets, reply),
    }
    Ok(())
}

fn show(context: &Context<'_>, shown: &[Element<'_>], gets: &[Pattern<'_>], reply: &mut ReplyBuffer) {
    let mut text = Text::default();
    reply.array_header(shown.len() * gets.len().max(1));
    for element in shown {
        if reply.is_over_bound() {
            return;
        }
        let element = element.bytes(&mut text);
        if gets.is_empty() {
            reply.bulk(element);
        }
        for get in gets {
            reply.bulk_or_null(get.value(context, element).as_deref());
        }
    }
}

/// Refuses a list that would be too long to store, before it is built. Without GET it is no longer than the sorted
/// collection.
fn admit(context: &Context<'_>, shown: &[Element<'_>], gets: &[Pattern<'_>]) -> Result<(), CommandError> {
    /// The minimum overhead of a list element.
    const ELEMENT_BYTES: usize = 2;
    let (mut left, mut text) = (context.result_bytes_max(), Text::default());
    for element in shown {
        for get in gets {
            let length = get.value(context, element.bytes(&mut text)).map_or(0, |value| value.len());
            left = left.checked_sub(length + ELEMENT_BYTES).ok_or(CommandError::OutOfMemory)?;
        }
    }
    Ok(())
}

/// The list to store. Values that do not exist become empty strings.
fn build(context: &Context<'_>, shown: &[Element<'_>], gets: &[Pattern<'_>]) -> DetachedCollection {
    let mut text = Text::default();
    context.build_list(|list| {
        for element in shown {
            let element = element.bytes(&mut text);
            if gets.is_empty() {
                list.push(End::Right, element);
            }
            for get in gets {
                list.push(End::Right, &get.value(context, element).unwrap_or_default());
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use crate::testing::Bench;

    #[test]
    fn numbers_and_texts_are_sorted() {
        Bench::new().expect(&[
            ("RPUSH l 3 10 2 1", ":4|"),
            ("SORT l", "*4|$1|1|$1|2|$1|3|$2|10|"),
            ("SORT l DESC LIMIT 1 2", "*2|$1|3|$1|2|"),
            ("SORT l ALPHA LIMIT -1 2", "*2|$1|1|$2|10|"),
            ("SORT_RO l LIMIT 9 2", "*0|"),
            ("SORT l BY nosort DESC", "*4|$1|1|$1|2|$2|10|$1|3|"),
            ("SORT l STORE d", ":4|"),
            ("LRANGE d 0 -1", "*4|$1|1|$1|2|$1|3|$2|10|"),
            ("SORT l LIMIT 0 0 STORE d", ":0|"),
            ("EXISTS d", ":0|"),
            ("SORT_RO l STORE d", "-ERR syntax error|"),
            ("SORT l LIMIT 0 x", "-ERR value is not an integer or out of range|"),
            ("SORT l LIMIT 0", "-ERR syntax error|"),
            ("SORT none", "*0|"),
            ("RPUSH l x", ":5|"),
            ("SORT l", "-ERR One or more scores can't be converted into double|"),
            ("SET s 1", "+OK|"),
            ("SORT s", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
            ("SADD set b c a", ":3|"),
            ("SORT set BY nosort STORE d", ":3|"),
            ("LRANGE d 0 -1", "*3|$1|a|$1|b|$1|c|"),
            ("ZADD z 1 b 2 a", ":2|"),
            ("SORT z BY nosort DESC LIMIT 0 1", "*1|$1|a|"),
            ("SORT z BY nosort DESC LIMIT 1 5", "*1|$1|b|"),
            ("SORT z BY nosort LIMIT 1 5", "*1|$1|a|"),
            ("SORT set BY nosort LIMIT 2 5", "*1|$1|a|"),
            ("SORT set BY nosort DESC LIMIT 0 1", "*1|$1|b|"),
        ]);
    }

    #[test]
    fn patterns_lead_to_keys_in_the_slot() {
        Bench::new().expect(&[
            ("RPUSH {t}l 1 2 3", ":3|"),
            ("MSET {t}w1 30 {t}w2 20 {t}x1 one", "+OK|"),
            ("HSET {t}h2 f two", ":1|"),
            ("SORT {t}l BY {t}w*", "*3|$1|3|$1|2|$1|1|"),
            ("SORT {t}l BY {t}w* DESC GET # GET {t}x* GET {t}h*->f", "*9|$1|1|$3|one|$-1|$1|2|$-1|$3|two|$1|3|$-1|$-1|"),
            ("SORT {t}l BY nosort GET {t}x* STORE {t}d", ":3|"),
            ("LRANGE {t}d 0 -1", "*3|$3|one|$0||$0||"),
            (
                "SORT {t}l BY w*",
                "-ERR BY option of SORT denied in Cluster mode when keys formed by the pattern may be in different slots.|",
            ),
            (
                "SORT {t}l BY nosort GET w*",
                "-ERR GET option of SORT denied in Cluster mode when keys formed by the pattern may be in different slots.|",
            ),
        ]);
    }
}
