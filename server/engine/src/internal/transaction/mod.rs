//! The steps of a distributed transaction, as its partitions execute them (decision 0039).
//!
//! ```text
//! coordinator --PREPARE--> each participant:  locks keys, stores commands, replies from a dry run
//!             --COMMIT---> commit partition:  records the decision, unless the id is fenced     <- the commit point
//!             --APPLY----> each participant:  runs the commands, unlocks                        or ABORT: unlocks
//!             --FORGET---> commit partition:  drops the decision
//! any node    --RESOLVE--> commit partition:  returns the decision, or fences the id
//! ```
//! The first argument of each is the transaction's id. A sub-batch that meets another transaction's lock is not
//! executed at all ([`claims`]), so the handlers need not check for locks.

pub mod claims;
pub mod program;
pub mod read_set;
pub mod reads;
pub mod store;

use super::request_id::REQUEST_ID;
use crate::exec::cost::{self, Cost, Estimator, Work};
use crate::exec::encoded_batch::BatchReader;
use crate::exec::events::Event;
use crate::spec::key_positions::key_positions;
use crate::{CommandError, CommandSpec, Context, Family, Handler};
use claims::Claim;
use larder_base::byte_reader::ByteReader;
use larder_base::clock::UnixMs;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::PartitionId;
use larder_keyspace::transactions::{self, Conditions, LockMode, TransactionId, Verdict};
use larder_keyspace::{ExpiryOutcome, Keyspace, key_history};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer, scan};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

static HAS_APPLIED_WRITES: AtomicBool = AtomicBool::new(false);

/// Whether a replica in this process has applied its part of a distributed write. The node that has coordinated it may
/// be gone.
pub fn has_applied_writes() -> bool {
    HAS_APPLIED_WRITES.load(Relaxed)
}

pub(super) const MALFORMED: CommandError = CommandError::text("ERR malformed step of a transaction");
/// The reply to a step that needs a lock which has been released, because the transaction was aborted.
pub const UNLOCKED: &str = "ERR the transaction holds no lock";

const STEP: CommandSpec = CommandSpec {
    level: FeatureLevel::DISTRIBUTED_TRANSACTIONS,
    arity: Arity::Exactly(2),
    flags: Flags::WRITE,
    family: Family::Transactions,
    since: "internal",
    ..CommandSpec::BASE
};

/// PREPARE id [`Intent`] program [key ...]
pub static PREPARE: CommandSpec = CommandSpec {
    name: "prepare",
    id: 0xFF0A,
    arity: Arity::AtLeast(4),
    summary: "Lock keys, and those of a program.",
    work: Work::Own(Estimator(estimate_cost)),
    event: Event::Named("hexpired"),
    handler: Handler::Write(prepare),
    ..STEP
};

/// The same for a transaction that may need memory.
pub static PREPARE_GROWTH: CommandSpec = CommandSpec {
    name: "preparegrowth",
    id: 0xFF0B,
    flags: Flags::WRITE.union(Flags::DENYOOM),
    handler: Handler::Write(prepare),
    ..PREPARE
};

/// COMMIT id [`Intent`] decision deadline [read-set key ...]. If the id is fenced, the deadline has come or the
/// [read set](read_set) is outdated, this and the rest of the sub-batch get empty replies. With a read set, an APPLY
/// must follow in the sub-batch.
pub static COMMIT: CommandSpec = CommandSpec {
    name: "commit",
    id: 0xFF0C,
    arity: Arity::AtLeast(5),
    summary: "Record that a transaction commits.",
    handler: Handler::Write(commit),
    ..STEP
};

/// The position of the first key of a COMMIT.
const READ_KEYS_AT: usize = 6;

/// APPLY id program. It never waits for memory, or a full node could not unlock.
pub static APPLY: CommandSpec = CommandSpec {
    name: "apply",
    id: 0xFF0D,
    arity: Arity::Exactly(3),
    summary: "Run the prepared commands and a program, and unlock.",
    work: Work::Own(Estimator(estimate_cost)),
    handler: Handler::Write(apply),
    ..STEP
};

/// The reply to an APPLY that finds no lock.
pub const RELEASED: &[u8] = b"+released\r\n";

/// ABORT id
pub static ABORT: CommandSpec =
    CommandSpec { name: "abort", id: 0xFF0E, summary: "Unlock.", handler: Handler::Write(abort), ..STEP };

/// RESOLVE id. The reply is the decision, [`ABORTED`] or [`FORGOTTEN`].
pub static RESOLVE: CommandSpec = CommandSpec {
    name: "resolve",
    id: 0xFF0F,
    summary: "Return the decision of a transaction, or fence it.",
    handler: Handler::Write(resolve),
    ..STEP
};
pub const ABORTED: &[u8] = b"+aborted\r\n";
pub const FORGOTTEN: &[u8] = b"+forgotten\r\n";

/// FORGET coordinator-knows [id ...]
pub static FORGET: CommandSpec = CommandSpec {
    name: "forget",
    id: 0xFF10,
    arity: Arity::AtLeast(2),
    summary: "Drop decisions that all participants have applied.",
    handler: Handler::Write(forget),
    ..STEP
};

/// The options of a PREPARE or a COMMIT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Intent {
    pub commit_partition: PartitionId,
    /// Whether its sub-batch may wait for locks. Otherwise it is refused at once, which prevents deadlocks.
    pub waits: bool,
    pub mode: LockMode,
    /// Whether the transaction may change data.
    pub writes: bool,
}

impl Intent {
    pub fn to_bytes(self) -> [u8; 3] {
        let [low, high] = self.commit_partition.0.to_le_bytes();
        [low, high, u8::from(self.waits) | u8::from(self.writes) << 1 | (self.mode as u8) << 2]
    }

    /// The intent of a command, if it is a PREPARE or a COMMIT.
    #[inline]
    pub fn of(spec: &CommandSpec, args: Args<'_>) -> Option<Self> {
        if is_prepare(spec) || spec.id == COMMIT.id { Self::read(args) } else { None }
    }

    fn read(args: Args<'_>) -> Option<Self> {
        let [low, high, flags] = args.get(2)?.try_into().ok()?;
        let commit_partition = PartitionId(u16::from_le_bytes([low, high]));
        Some(Self {
            commit_partition,
            waits: flags & 1 != 0,
            writes: flags & 2 != 0,
            mode: LockMode::from_byte(flags >> 2)?,
        })
    }
}

#[inline]
pub fn is_prepare(spec: &CommandSpec) -> bool {
    spec.id == PREPARE.id || spec.id == PREPARE_GROWTH.id
}

/// Whether a sub-batch belongs to a distributed transaction.
pub fn is_step(batch: &[u8]) -> bool {
    let mut reader = BatchReader::new(batch);
    let mut specs = std::iter::from_fn(|| Some(reader.next_command().ok()??.spec));
    let is_step = |id| (PREPARE.id..=FORGET.id).contains(&id) || [reads::FETCH.id, reads::DRY_RUN.id].contains(&id);
    specs.find(|spec| spec.id != REQUEST_ID.id).is_some_and(|spec| is_step(spec.id))
}

/// Whether a sub-batch only finishes transactions that are under way, and so leads to the release of locks.
pub fn only_releases(batch: &[u8]) -> bool {
    let mut reader = BatchReader::new(batch);
    let mut specs = std::iter::from_fn(|| Some(reader.next_command().ok()??.spec));
    specs.all(|spec| [REQUEST_ID.id, APPLY.id, ABORT.id, RESOLVE.id, FORGET.id].contains(&spec.id))
}

/// Whether a sub-batch consists of APPLY steps.
pub fn only_applies(batch: &[u8]) -> bool {
    let mut reader = BatchReader::new(batch);
    std::iter::from_fn(|| Some(reader.next_command().ok()??.spec)).all(|spec| spec.id == APPLY.id)
}

pub(crate) fn id_of(args: Args<'_>) -> Result<TransactionId, CommandError> {
    TransactionId::from_bytes(&args[1]).ok_or(MALFORMED)
}

/// Replies with the [nearest deadline](nearest_deadline), and the replies that the program asks for.
fn prepare(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (id, intent, program) = (id_of(args)?, Intent::read(args).ok_or(MALFORMED)?, &args[3]);
    let conditions = Conditions { now: context.now, limits: *context.keyspace.limits() };
    context.changes = Some(0);
    let locks = context.keyspace.transactions_mut();
    let conditions = locks.begin(id, intent.commit_partition, conditions);
    locks.lock_all(id, intent.mode);
    claims::any(&PREPARE, args, &mut |claim| {
        if let Claim::Key(key) = claim {
            locks.lock_key(id, key);
        }
        false
    });
    if !program.is_empty() {
        locks.set_program(id, program);
    }
    // The lock may be older than this step, and its time must not revive a key that clients have seen expire.
    for key in args.from(4).iter() {
        while let ExpiryOutcome::Fields(1..) = context.keyspace.remove_expired(key, context.now) {}
    }
    if context.is_answered() {
        reply.array_header(2);
        reply.bulk(&nearest_deadline(&mut context.keyspace, args, context.now).to_le_bytes());
        program::dry_run(context, conditions, program, reply);
    }
    Ok(())
}

/// When the first of the keys expires whose values a PREPARE lets its transaction see.
fn nearest_deadline(keyspace: &mut Keyspace, args: Args<'_>, now: UnixMs) -> UnixMs {
    let (selected, keys) = (keyspace.database(), args.from(4));
    let mut nearest = keys.iter().filter_map(|key| keyspace.peek(key, now)?.deadline).fold(UnixMs::MAX, UnixMs::min);
    program::any_step(&args[3], |step, args| {
        if step.wants_reply {
            keyspace.select(step.options.database);
            let keys = key_positions(step.spec.keys, args).filter_map(|at| args.get(at));
            nearest = keys.filter_map(|key| keyspace.peek(key, now)?.deadline).fold(nearest, UnixMs::min);
        }
        false
    });
    keyspace.select(selected);
    nearest
}

/// Decodes the reply to PREPARE.
pub fn read_prepared(reply: &[u8]) -> Option<(UnixMs, &[u8])> {
    let mut elements = scan::elements(reply).ok()?;
    let deadline = ByteReader::new(reads::string_of(elements.next()?.ok()?)?).u64()?;
    Some((deadline, elements.next()?.ok()?))
}

fn commit(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let decision = transactions::read_decision(&mut ByteReader::new(&args[3]));
    let (Ok(id), Some(decision)) = (id_of(args), decision) else { return Err(CommandError::RolledBack) };
    let is_late = ByteReader::new(&args[4]).u64().is_none_or(|deadline| context.now >= deadline);
    let keys = || args.iter().skip(READ_KEYS_AT);
    let read = args.get(5).map(|read| read_set::validate(&context.keyspace, read, keys()).zip(Intent::read(args)));
    if is_late || read == Some(None) || !context.keyspace.transactions_mut().commit(id, decision) {
        return Err(CommandError::RolledBack);
    }
    key_history::begin_group(&mut context.keyspace, Some(id));
    if let Some((conditions, intent)) = read.flatten() {
        // The APPLY has to run under the size thresholds that the coordinator has used.
        context.keyspace.transactions_mut().begin(id, intent.commit_partition, conditions);
        if context.is_answered() {
            keys().for_each(|key| _ = context.keyspace.get(key, context.now, context.touch));
        }
    }
    done(context, reply)
}

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let id = id_of(args)?;
    let Some(lock) = context.keyspace.transactions_mut().unlock(id) else {
        context.changes = Some(0);
        reply.raw(RELEASED);
        return Ok(());
    };
    if !(lock.program.is_empty() && args[2].is_empty() || has_applied_writes()) {
        HAS_APPLIED_WRITES.store(true, Relaxed);
    }
    key_history::begin_group(&mut context.keyspace, Some(id));
    context.keyspace.transactions_mut().set_arrived(lock.staged);
    program::apply(context, lock.conditions, &lock.program);
    context.keyspace.transactions_mut().set_arrived(Vec::new());
    program::apply(context, lock.conditions, &args[2]);
    program::invalidate_arrivals(context, [&lock.program, &args[2]]);
    key_history::begin_group(&mut context.keyspace, None);
    done(context, reply)
}

fn abort(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    context.keyspace.transactions_mut().unlock(id_of(args)?);
    done(context, reply)
}

fn resolve(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    context.changes = Some(0);
    match context.keyspace.transactions_mut().resolve(id_of(args)?) {
        Verdict::Committed(decision) => {
            let mut bytes = Vec::new();
            transactions::encode_decision(decision, &mut bytes);
            reply.bulk(&bytes);
        }
        Verdict::Aborted => reply.raw(ABORTED),
        Verdict::Forgotten => reply.raw(FORGOTTEN),
    }
    Ok(())
}

fn forget(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    for id in args.from(2).iter().filter_map(TransactionId::from_bytes) {
        context.keyspace.transactions_mut().forget(id, &args[1] == b"1");
    }
    done(context, reply)
}

/// Replies OK. The step itself is no change that counts towards a save point.
fn done(context: &mut Context<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    context.changes.get_or_insert(0);
    reply.ok();
    Ok(())
}

/// Estimates the cost of one of these steps.
fn estimate_cost(spec: &CommandSpec, args: Args<'_>, keyspace: &Keyspace) -> Cost {
    let of = |program: &[u8]| program::estimate_cost(program, keyspace);
    if is_prepare(spec) {
        of(&args[3]).saturating_add(args.len() as Cost * cost::COMMAND)
    } else if spec.id == APPLY.id {
        let lock = id_of(args).ok().and_then(|id| keyspace.transactions().lock_of(id));
        let staged = |lock: &transactions::Lock| lock.prepared_bytes() - lock.program.len();
        lock.map_or(0, |lock| of(&lock.program).saturating_add(of(&args[2])).saturating_add(staged(lock) as Cost))
    } else if spec.id == reads::FETCH.id {
        reads::fetched_bytes(args, keyspace) as Cost
    } else {
        // DRYRUN and AWAIT have their program last.
        of(&args[args.len() - 1])
    }
}
