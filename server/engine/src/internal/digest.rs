//! CHECKDIGEST: a step of the comparison of a partition's replicas. As it is in the log, every replica takes the step
//! at the same log position.

use crate::{CommandError, CommandSpec, Context, Family, Handler};
use larder_base::byte_reader::ByteReader;
use larder_base::feature_level::FeatureLevel;
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

/// CHECKDIGEST id [begin]. The reply is [`MORE`], [`DONE`], or an error if this replica does not have the scan.
pub static CHECK_DIGEST: CommandSpec = CommandSpec {
    name: "checkdigest",
    id: 0xFF25,
    level: FeatureLevel::REPLICA_CHECK,
    arity: Arity::AtLeast(2),
    flags: Flags::WRITE,
    family: Family::Generic,
    since: "internal",
    summary: "Add the next items to the digest of a replica.",
    handler: Handler::Write(apply),
    ..CommandSpec::BASE
};

pub const MORE: &[u8] = b":1\r\n";
pub const DONE: &[u8] = b":0\r\n";

/// About a thousand small items, and less than a millisecond. All replicas must use the same value.
const STEP_BYTES: usize = 256 * 1024;

fn apply(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let id = ByteReader::new(&args[1]).u64().ok_or(CommandError::Syntax)?;
    context.changes = Some(0);
    if args.len() > 2 {
        context.keyspace.begin_digest_scan(id);
    }
    context.keyspace.advance_digest_scan(id, STEP_BYTES);
    let scan = context.keyspace.digest_scan(id).ok_or(CommandError::text("ERR the check was interrupted"))?;
    reply.raw(if scan.has_ended() { DONE } else { MORE });
    Ok(())
}
