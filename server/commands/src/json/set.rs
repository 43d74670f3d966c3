//! JSON.SET, JSON.MSET, JSON.MERGE, JSON.DEL and JSON.CLEAR: <https://redis.io/docs/latest/commands/json.set/>

use super::compatibility::{self, REVISED};
use super::plan::{Plan, check_depth};
use super::{GROW, NO_KEY, Query, WRITE, at_most, cost, refusal};
use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::cost::Estimator;
use larder_engine::exec::events::Event;
use larder_engine::{CommandError, CommandSpec, Context, Handler, Work};
use larder_json::{Change, FloatType, Kind, Location, Match, Parsed, Value};
use larder_keyspace::{Deadline, HashSeed};
use larder_protocol::{Args, Arity, KeySpec, ReplyBuffer};
use std::collections::BTreeSet;

pub static SET: CommandSpec = CommandSpec {
    name: "json.set",
    id: 512,
    arity: Arity::AtLeast(4),
    usage: "key path value [NX | XX] [FPHA <FP16 | BF16 | FP32 | FP64>] [FORMAT <STRING | JSON | BSON>]",
    summary: "Store a document, or set values in one.",
    differs: "FPHA rounds the numbers, but saves no memory beyond their digits.",
    handler: Handler::Write(set),
    ..GROW
};

pub static MSET: CommandSpec = CommandSpec {
    name: "json.mset",
    id: 513,
    arity: Arity::AtLeast(4),
    keys: KeySpec::from(1, 3),
    usage: "<key path value> ...",
    summary: "Set values in several documents at once.",
    differs: "Replies null if a value has no place. A key may be created and then changed by one command.",
    work: Work::Own(Estimator(cost::of_mset)),
    handler: Handler::Write(mset),
    ..GROW
};

pub static MERGE: CommandSpec = CommandSpec {
    name: "json.merge",
    id: 514,
    arity: Arity::AtLeast(4),
    arity_below: Some((REVISED, Arity::Exactly(4))),
    usage: "key path value [FORMAT <STRING | JSON | BSON>]",
    summary: "Merge a patch into values, as RFC 7396 describes.",
    work: Work::Own(Estimator(cost::of_lookup)),
    handler: Handler::Write(merge),
    ..GROW
};

pub static DEL: CommandSpec = CommandSpec {
    name: "json.del",
    id: 515,
    summary: "Delete values, and the key if its root is deleted or left empty.",
    ..DELETE
};

pub static FORGET: CommandSpec =
    CommandSpec { name: "json.forget", id: 516, summary: "Another name of JSON.DEL.", ..DELETE };

const DELETE: CommandSpec = CommandSpec {
    arity: Arity::AtLeast(2),
    usage: "key [path]",
    event: Event::By(|_, _| (0, &["json.del"])),
    handler: Handler::Write(delete),
    ..WRITE
};

pub static CLEAR: CommandSpec = CommandSpec {
    name: "json.clear",
    id: 517,
    arity: Arity::AtLeast(2),
    usage: "key [path]",
    summary: "Empty arrays and objects, and set numbers to 0.",
    handler: Handler::Write(clear),
    ..WRITE
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Set,
    IfAbsent,
    IfPresent,
    Merge,
}

/// What setting a value comes to.
enum Outcome<'a> {
    Store,
    Edit(Plan<'a>),
}

/// A value for a path of a key.
struct Assignment<'a> {
    key: &'a [u8],
    query: Query<'a>,
    value: Parsed,
    mode: Mode,
    level: FeatureLevel,
    /// What the path selected before the earlier assignments of a JSON.MSET changed the document.
    targets: Option<Vec<Location>>,
}

impl<'a> Assignment<'a> {
    /// `args` are the key, the path, the value and any options.
    fn new(level: FeatureLevel, args: Args<'a>, mut mode: Mode) -> Result<Self, CommandError> {
        let (mut floats, mut is_bson, mut words) = (None, false, args.from(3).iter());
        let name = if mode == Mode::Merge { MERGE.name } else { SET.name };
        while let Some(word) = words.next() {
            let is = |name: &[u8]| word.eq_ignore_ascii_case(name);
            let mut value = || words.next().ok_or(CommandError::Arity(name.into()));
            if is(b"NX") && mode == Mode::Set {
                mode = Mode::IfAbsent;
            } else if is(b"XX") && mode == Mode::Set {
                mode = Mode::IfPresent;
            } else if is(b"FPHA") && mode != Mode::Merge {
                floats = Some(FloatType::named(value()?).ok_or(CommandError::text("ERR invalid FPHA type"))?);
            } else if is(b"FORMAT") {
                compatibility::admit_format(level)?;
                is_bson = match &value()?.to_ascii_uppercase()[..] {
                    b"STRING" | b"JSON" => false,
                    b"BSON" => true,
                    _ => return Err(CommandError::text("ERR wrong format")),
                };
            } else {
                return Err(CommandError::Syntax);
            }
        }
        let query = Query::new(level, args.get(1))?;
        let converted = is_bson.then(|| larder_json::from_bson(&args[2])).transpose().map_err(refusal)?;
        let value = Parsed::with_floats(converted.as_deref().unwrap_or(&args[2]), floats).map_err(refusal)?;
        Ok(Self { key: args.get(0).unwrap_or_default(), query, value, mode, level, targets: None })
    }

    /// Selects the targets now, unless the path names just one. `memory` pays for them.
    fn fix_targets(&mut self, context: &mut Context<'_>, memory: &mut Plan<'_>) -> Result<(), CommandError> {
        if !self.query.path.is_definite()
            && let Some(root) = context.peek_json(self.key)?
        {
            let targets: Vec<_> = self.query.select(root)?.into_iter().map(|found| found.at).collect();
            memory.spend(targets.iter().map(|at| size_of::<Location>() + at.bytes()).sum())?;
            self.targets = Some(targets);
        }
        Ok(())
    }

    /// `None` if nothing is to be set.
    fn plan(&self, context: &mut Context<'_>, args: Args<'_>) -> Result<Option<Outcome<'_>>, CommandError> {
        let (mut plan, seed) = (Plan::new(context, args), context.keyspace.seed());
        let root = match (context.peek_json(self.key)?, self.mode, self.query.path.is_root()) {
            (None, Mode::IfPresent, _) | (Some(_), Mode::IfAbsent, true) => return Ok(None),
            (None, _, false) => return Err(CommandError::text("ERR new objects must be created at the root")),
            (None, _, true) | (Some(_), Mode::Set | Mode::IfPresent, true) => return Ok(Some(Outcome::Store)),
            (Some(root), ..) => root,
        };
        plan.begin(root.text_bytes());
        let mut matches = match &self.targets {
            Some(targets) => {
                targets.iter().filter_map(|at| Some(Match { value: root.at(at)?, at: at.clone() })).collect()
            }
            None => self.query.select(root)?,
        };
        match self.mode {
            Mode::IfPresent if matches.is_empty() => return Ok(None),
            Mode::IfAbsent if !matches.is_empty() => return Ok(None),
            _ if matches.is_empty() => return Ok(self.add(root, &mut plan)?.then_some(Outcome::Edit(plan))),
            Mode::Merge => self.merge(matches, seed, &mut plan)?,
            _ => {
                Match::keep_outermost(&mut matches);
                for found in matches {
                    check_depth(&found.at, self.value.depth)?;
                    plan.replace(&found, &self.value.text[..])?;
                }
            }
        }
        Ok(Some(Outcome::Edit(plan)))
    }

    fn merge<'p>(&'p self, matches: Vec<Match<'_>>, seed: HashSeed, plan: &mut Plan<'p>) -> Result<(), CommandError> {
        let (patch, mut changes) = (self.value.value(), Vec::new());
        for (outer, within) in Match::group(matches) {
            if within.len() > 1 && self.level >= REVISED {
                within.iter().try_for_each(|at| check_depth(at, self.value.depth))?;
                plan.spend(within.len() * patch.text_bytes())?;
                plan.replace(&outer, larder_json::merge_nested(&outer, &within, patch, seed.0).map_err(refusal)?)?;
                continue;
            }
            check_depth(&outer.at, self.value.depth)?;
            let planned = changes.len();
            match compatibility::removal_by_null(self.level, &outer, patch) {
                Some(removal) => changes.push(removal),
                None => larder_json::merge(outer.at, outer.value, patch, &mut changes).map_err(refusal)?,
            }
            plan.spend(patch.text_bytes() + changes[planned..].iter().map(Change::memory_bytes).sum::<usize>())?;
        }
        changes.into_iter().try_for_each(|change| plan.push(change))
    }

    /// Plans a new key. Returns whether there is an object for it.
    fn add(&self, root: Value<'_>, plan: &mut Plan<'_>) -> Result<bool, CommandError> {
        if !self.query.path.is_definite() {
            return Err(CommandError::text("ERR wrong static path"));
        }
        let (parent, key) =
            self.query.path.split_last_key().ok_or(CommandError::text("ERR array index out of range"))?;
        if let Some(object) = parent.select(root).map_err(refusal)?.pop().filter(|it| it.value.kind() == Kind::Object) {
            check_depth(&object.at, self.value.depth + 1)?;
            plan.push(Change::add(&object.at, key, &self.value.text))?;
        }
        Ok(!plan.is_empty())
    }

    /// Returns whether it was set.
    fn apply(&self, context: &mut Context<'_>, args: Args<'_>) -> Result<bool, CommandError> {
        context.changes.get_or_insert(0);
        match self.plan(context, args)? {
            None => return Ok(false),
            Some(Outcome::Edit(plan)) => drop(plan.apply(context, self.key)?),
            Some(Outcome::Store) => {
                context.drop_expired(self.key);
                let built = context.build_json(|document| document.fill(&self.value));
                context.keyspace.store_collection(self.key, built, Deadline::Keep, context.touch);
                *context.changes.get_or_insert(0) += 1;
            }
        }
        Ok(true)
    }
}

fn answer(is_set: bool, reply: &mut ReplyBuffer) {
    if is_set { reply.ok() } else { reply.null() }
}

fn set(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    answer(Assignment::new(context.level, args.from(1), Mode::Set)?.apply(context, args)?, reply);
    Ok(())
}

fn merge(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    answer(Assignment::new(context.level, args.from(1), Mode::Merge)?.apply(context, args)?, reply);
    Ok(())
}

fn mset(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args.len() % 3 != 1 {
        return Err(CommandError::Arity(MSET.name.into()));
    }
    let triples = (1..args.len()).step_by(3).map(|at| args.between(at, at + 3));
    let assignments = triples.clone().map(|triple| Assignment::new(context.level, triple, Mode::Set));
    let (mut assignments, mut replaced) = (assignments.collect::<Result<Vec<_>, _>>()?, BTreeSet::new());
    let (mut edited, mut memory) = (BTreeSet::new(), Plan::new(context, args));
    // Errors come before the first change. A path in a document that the command replaces cannot be tried yet.
    for (assignment, triple) in assignments.iter_mut().zip(triples.clone()) {
        if !replaced.contains(assignment.key) {
            if !edited.insert(assignment.key) && context.level >= REVISED {
                assignment.fix_targets(context, &mut memory)?;
            }
            match assignment.plan(context, triple)? {
                Some(Outcome::Edit(plan)) => plan.check(context)?,
                Some(Outcome::Store) => _ = replaced.insert(assignment.key),
                None => {}
            }
        }
    }
    let are_set = assignments.iter().zip(triples).map(|(it, triple)| it.apply(context, triple).unwrap_or(false));
    answer(are_set.fold(true, |all, one| all & one), reply);
    Ok(())
}

fn delete(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    at_most(args, 3, &DEL)?;
    let (key, query, mut plan) = (&args[1], Query::new(context.level, args.get(2))?, Plan::new(context, args));
    let mut matches = context.peek_json(key)?.map(|root| query.select(root)).transpose()?.unwrap_or_default();
    Match::keep_outermost(&mut matches);
    let count = matches.len();
    // The root is the only match if it is one, and the members of the root are at depth 1.
    let (is_root, members) =
        (matches.iter().any(|it| it.at.depth() == 0), matches.iter().filter(|it| it.at.depth() == 1).count());
    matches.into_iter().try_for_each(|found| plan.push(Change::remove(found.at, 1)))?;
    if is_root || members > 0 && context.peek_json(key)?.is_some_and(|root| root.count() == members) {
        context.remove(key);
    } else {
        plan.apply(context, key)?;
    }
    context.changes = Some(count as u64);
    reply.integer(count as i64);
    Ok(())
}

fn clear(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    at_most(args, 3, &CLEAR)?;
    let cleared = |value: Value<'_>| match value.kind() {
        Kind::Array if value.text_bytes() > 2 => Some(&b"[]"[..]),
        Kind::Object if value.text_bytes() > 2 => Some(&b"{}"[..]),
        _ => value.as_number().filter(|number| number.to_f64() != 0.0).map(|_| &b"0"[..]),
    };
    let (query, mut plan) = (Query::new(context.level, args.get(2))?, Plan::new(context, args));
    let root = context.peek_json(&args[1])?.ok_or(NO_KEY)?;
    plan.begin(root.text_bytes());
    let mut matches = query.select(root)?;
    Match::keep_outermost(&mut matches);
    for found in &matches {
        cleared(found.value).map(|text| plan.replace(found, text)).transpose()?;
    }
    reply.integer(plan.apply(context, &args[1])? as i64);
    Ok(())
}
