//! KEYHISTORY: the steps by which KEYS and DBSIZE use a partition's [key history](larder_keyspace::key_history).

use crate::scripts::Scripts;
use crate::{CommandError, CommandSpec, Context, Family, Fanout, Handler};
use larder_base::byte_reader::ByteReader;
use larder_base::feature_level::FeatureLevel;
use larder_keyspace::key_history;
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

/// KEYHISTORY id step. Like KEYS itself, it waits for the transactions that hold locks when it arrives.
pub static KEY_HISTORY: CommandSpec = CommandSpec {
    name: "keyhistory",
    id: 0xFF32,
    level: FeatureLevel::KEY_HISTORIES,
    arity: Arity::Exactly(3),
    flags: Flags::READONLY,
    family: Family::Server,
    since: "internal",
    summary: "Open, mark or close a history of the keys that come and go.",
    returns_value: true,
    handler: Handler::ReadAll(step, Fanout::AllOk),
    ..CommandSpec::BASE
};

pub const OPEN: &[u8] = b"open";
pub const MARK: &[u8] = b"mark";
/// Replies with the history, or with null if this replica does not have it.
pub const CLOSE: &[u8] = b"close";

fn step(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    let id = ByteReader::new(&args[1]).u64().ok_or(CommandError::Syntax)?;
    let now_ns = context.scripts.and_then(Scripts::host).map_or(0, |host| (host.env.boot_ns)());
    match &args[2] {
        OPEN => key_history::open(&mut context.keyspace, id, now_ns),
        MARK => key_history::mark(&mut context.keyspace, id),
        _ => {
            match key_history::read(&context.keyspace, id, context.now) {
                Some(history) => reply.bulk(&history),
                None => reply.null(),
            }
            // A read with a long reply runs again on an offload thread.
            if !reply.is_over_bound() {
                key_history::close(&mut context.keyspace, id);
            }
            return Ok(());
        }
    }
    reply.ok();
    Ok(())
}
