//! ACL GENPASS.

use super::NON_ADMIN;
use larder_base::random::secure_hex;
use larder_engine::exec::number;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::{CommandError, CommandSpec, Handler};
use larder_protocol::{Args, Arity, ReplyBuffer};

pub(super) static GENPASS: CommandSpec = CommandSpec {
    name: "genpass",
    arity: Arity::AtLeast(2),
    usage: "[bits]",
    summary: "Make a random password.",
    handler: Handler::Connection(&OnConnection(genpass)),
    ..NON_ADMIN
};

const BITS: i64 = 256;
const BITS_MAX: i64 = 4096;

fn genpass(_: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    if args.len() > 3 {
        return Err(CommandError::Arity("acl|genpass".into()));
    }
    let bits = args.get(2).map_or(Ok(BITS), number::integer)?;
    if !(1..=BITS_MAX).contains(&bits) {
        return Err(CommandError::text(
            "ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096",
        ));
    }
    let digits = bits.unsigned_abs().div_ceil(4) as usize;
    let password = random(digits).map_err(|error| CommandError::Other(format!("ERR {error}").into()))?;
    reply.bulk(password.as_bytes());
    Ok(Flow::Done)
}

/// A string of `digits` random hexadecimal digits.
///
/// # Errors
/// If the system has no random numbers.
pub fn random(digits: usize) -> Result<String, String> {
    secure_hex(digits).map_err(|error| format!("no random numbers: {error}"))
}
