//! Programs: the commands of a distributed transaction for one partition.
//!
//! A program is a sequence of steps: whether the reply is wanted (1 byte), a seed and a time or 0 (u64, little
//! endian), and a command as in an encoded batch. With the [`Conditions`] of the lock, a step has the same result
//! wherever and whenever it runs.

use crate::exec::budget::ReplyBudget;
use crate::exec::cost::{self, Cost};
use crate::exec::encoded_batch::{self, BatchCommand, BatchReader, CommandOptions};
use crate::exec::run::run_one;
use crate::spec::key_positions::key_positions;
use crate::{CommandSpec, Context};
use bytes::{BufMut, BytesMut};
use larder_base::byte_reader::ByteReader;
use larder_base::clock::UnixMs;
use larder_base::limits::REPLY_BYTES_MAX;
use larder_keyspace::transactions::Conditions;
use larder_keyspace::{Keyspace, changes};
use larder_protocol::{Args, ReplyBuffer};

/// A command of a program, without its arguments.
#[derive(Clone, Copy)]
pub struct Step {
    pub spec: &'static CommandSpec,
    pub options: CommandOptions,
    pub seed: u64,
    /// Replaces the time of the lock.
    pub now: Option<UnixMs>,
    /// Whether a dry run returns its reply.
    pub wants_reply: bool,
}

impl Step {
    pub fn encode(self, program: &mut BytesMut, args: Args<'_>) {
        self.encode_head(program);
        encoded_batch::encode(program, self.spec, self.options, args);
    }

    /// `words` are the arguments behind the name.
    pub fn encode_words<'a>(self, program: &mut BytesMut, words: impl IntoIterator<Item = &'a [u8], IntoIter: Clone>) {
        self.encode_head(program);
        encoded_batch::encode_words(program, self.spec, self.options, words);
    }

    fn encode_head(self, program: &mut BytesMut) {
        program.put_u8(u8::from(self.wants_reply));
        program.put_u64_le(self.seed);
        program.put_u64_le(self.now.unwrap_or(0));
    }
}

/// Visits the steps of a program until `visit` returns true, and returns whether it did. A malformed step ends the
/// program.
pub fn any_step(mut program: &[u8], mut visit: impl FnMut(Step, Args<'_>) -> bool) -> bool {
    loop {
        let mut head = ByteReader::new(program);
        let (Some(wants_reply), Some(seed), Some(now)) = (head.byte(), head.u64(), head.u64()) else { return false };
        let mut reader = BatchReader::new(head.rest());
        let Ok(Some(BatchCommand { spec, options, args, bytes, .. })) = reader.next_command() else { return false };
        // Steps neither nest nor run scripts.
        if spec.runs_scripts || spec.family == crate::Family::Transactions {
            return false;
        }
        if visit(Step { spec, options, seed, now: (now != 0).then_some(now), wants_reply: wants_reply != 0 }, args) {
            return true;
        }
        program = &head.rest()[bytes..];
    }
}

/// The encoded command of a program that has only one.
pub fn only_command(program: &[u8]) -> &[u8] {
    program.get(1 + 2 * size_of::<u64>()..).unwrap_or_default()
}

pub(super) fn estimate_cost(program: &[u8], keyspace: &Keyspace) -> Cost {
    let mut sum = program.len() as Cost;
    any_step(program, |step, args| {
        sum = sum.saturating_add(cost::of(step.spec, args, keyspace));
        sum > cost::OFFLOAD_COST
    });
    sum
}

/// Runs the writes of a program.
pub(super) fn apply(context: &mut Context<'_>, conditions: Conditions, program: &[u8]) {
    let (limits, selected) = (context.keyspace.set_limits(conditions.limits), context.keyspace.database());
    let mut unused = ReplyBuffer::default();
    any_step(program, |step, args| {
        if let Some(handler @ (_, true)) = step.spec.handler.data() {
            let inner = context_for(context, step, conditions, &mut unused);
            let ran = run_one(step.spec, handler, inner, args, &mut unused, REPLY_BYTES_MAX);
            *context.changes.get_or_insert(0) += ran.changes;
            if let Some(aftermath) = ran.aftermath {
                context.keyspace.add_panic_mark(aftermath.mark(step.seed));
            }
        }
        false
    });
    context.keyspace.select(selected);
    context.keyspace.set_limits(limits);
}

/// If programs have stored a value from another partition, applies the open invalidations to all that they have
/// written. That follows their last step, so the transaction stays whole.
pub(super) fn invalidate_arrivals(context: &mut Context<'_>, programs: [&[u8]; 2]) {
    if !context.keyspace.has_open_invalidations()
        || !programs.iter().any(|program| any_step(program, |step, _| step.spec.id == super::store::STORE.id))
    {
        return;
    }
    for program in programs {
        any_step(program, |step, args| {
            let keys = key_positions(step.spec.keys, args).filter_map(|at| args.get(at));
            context.in_database(step.options.database, |there| {
                keys.for_each(|key| there.keyspace.invalidate_arrival(key, there.now));
            });
            false
        });
    }
}

/// Runs a program and rolls it back. Replies with an array of the wanted replies, each as a string.
pub(super) fn dry_run(context: &mut Context<'_>, conditions: Conditions, program: &[u8], reply: &mut ReplyBuffer) {
    let mut wanted = 0;
    any_step(program, |step, _| {
        wanted += usize::from(step.wants_reply);
        false
    });
    reply.array_header(wanted);
    if wanted == 0 {
        return;
    }
    let (limits, selected) = (context.keyspace.set_limits(conditions.limits), context.keyspace.database());
    let mut budget = ReplyBudget::new(context.scripts.map_or(REPLY_BYTES_MAX, |scripts| scripts.request_bytes_max()));
    let mut one = ReplyBuffer::default();
    // Dropping this discards the changes, so that they cause no notifications.
    let _changes = context.events.is_some().then(changes::record);
    context.keyspace.begin_dry_run();
    any_step(program, |step, args| {
        let Some(handler) = step.spec.handler.data() else { return true };
        let mut inner = context_for(context, step, conditions, &mut one);
        inner.events = None;
        if handler.1 {
            (inner.hot_keys, inner.sample) = (None, None);
        }
        let ran = run_one(step.spec, handler, inner, args, &mut one, budget.bytes_for(step.spec, handler.1, true));
        if step.wants_reply {
            (context.hits, context.misses, wanted) = (context.hits + ran.hits, context.misses + ran.misses, wanted - 1);
            budget.spend(one.len());
            reply.bulk(one.as_slice());
        }
        wanted == 0
    });
    context.keyspace.end_dry_run();
    context.keyspace.select(selected);
    context.keyspace.set_limits(limits);
}

/// The context of a step. Also prepares `out` for its reply.
fn context_for<'a>(
    context: &'a mut Context<'_>,
    step: Step,
    conditions: Conditions,
    out: &mut ReplyBuffer,
) -> Context<'a> {
    out.truncate(0);
    out.set_version(step.options.version);
    context.keyspace.select(step.options.database);
    let inner = context.for_script_call(step.seed);
    let touch = inner.touch.filter(|_| !step.options.no_touch);
    Context { now: step.now.unwrap_or(conditions.now), databases: step.options.databases, touch, ..inner }
}
