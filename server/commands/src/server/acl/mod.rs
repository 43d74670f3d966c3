//! ACL: <https://redis.io/docs/latest/commands/acl/>

pub mod administrators;
mod cat;
pub mod change;
mod denials;
mod dryrun;
mod file;
pub mod genpass;
pub mod password;
pub mod propagation;
mod show;
pub mod user_lines;

use super::SERVER;
use crate::help;
use larder_engine::{CommandSpec, Family, Handler};
use larder_protocol::{Arity, Flags};

const KNOWN: Flags = Flags::NOSCRIPT.union(Flags::LOADING).union(Flags::STALE);

/// Defaults for the administrative subcommands.
const ADMIN: CommandSpec = CommandSpec { flags: KNOWN.union(Flags::ADMIN), since: "6.0.0", ..SERVER };
/// Defaults for the other subcommands.
const NON_ADMIN: CommandSpec = CommandSpec { flags: KNOWN, ..ADMIN };

pub static ACL: CommandSpec = CommandSpec {
    name: "acl",
    arity: Arity::AtLeast(2),
    since: "6.0.0",
    summary: "Manage users and their permissions, for the whole cluster.",
    complexity: "Depends on the subcommand",
    handler: Handler::Container(&[
        &cat::CAT,
        &change::DELUSER,
        &dryrun::DRYRUN,
        &genpass::GENPASS,
        &show::GETUSER,
        &help::row(Family::Server, "6.0.0"),
        &show::LIST,
        &file::LOAD,
        &denials::LOG,
        &file::SAVE,
        &change::SETUSER,
        &show::USERS,
        &show::WHOAMI,
    ]),
    ..SERVER
};
