//! KEYJOURNAL: the steps by which KEYS and DBSIZE use a partition's [key journal](larder_keyspace::key_journal).

use crate::scripts::Scripts;
use crate::{CommandError, CommandSpec, Context, Family, Fanout, Handler};
use larder_base::byte_reader::ByteReader;
use larder_base::feature_level::FeatureLevel;
use larder_keyspace::key_journal;
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

/// KEYJOURNAL id step. Like KEYS itself, it waits for the transactions that hold locks when it arrives.
pub static KEY_JOURNAL: CommandSpec = CommandSpec {
    name: "keyjournal",
    id: 0xFF32,
    level: FeatureLevel::KEY_JOURNALS,
    arity: Arity::Exactly(3),
    flags: Flags::READONLY,
    family: Family::Server,
    since: "internal",
    summary: "Open, mark or close a journal of the keys that come and go.",
    returns_value: true,
    handler: Handler::ReadAll(step, Fanout::AllOk),
    ..CommandSpec::BASE
};

pub const OPEN: &[u8] = b"open";
pub const MARK: &[u8] = b"mark";
/// Replies with the journal, or with null if this replica does not have it.
pub const CLOSE: &[u8] = b"close";

fn step(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let id = ByteReader::new(&args[1]).u64().ok_or(CommandError::Syntax)?;
    let now_ns = context.scripts.and_then(Scripts::host).map_or(0, |host| (host.env.boot_ns)());
    match &args[2] {
        OPEN => key_journal::open(&mut context.keyspace, id, now_ns),
        MARK => key_journal::mark(&mut context.keyspace, id),
        _ => {
            match key_journal::read(&context.keyspace, id, context.now) {
                Some(journal) => reply.bulk(&journal),
                None => reply.null(),
            }
            // A read with a long reply runs again on an offload thread.
            if !reply.is_over_bound() {
                key_journal::close(&mut context.keyspace, id);
            }
            return Ok(());
        }
    }
    reply.ok();
    Ok(())
}
