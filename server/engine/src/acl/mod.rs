//! Access control lists (ACL): users, their permissions, and denials.
//!
//! ```text
//! ACL SETUSER --> metadata group --> every node's `Access` --> admission checks of its connections
//!                                                          --> the scripts that it runs
//! ```
//! A command's permissions are checked on the client's node, before it is forwarded. A script carries its user's number
//! and is checked where it runs, because only that node sees its calls.

mod command_rules;
pub mod denials;
mod registry;
mod selector;
pub mod user;

pub use registry::{Access, read};
pub use selector::{Call, Refused, Selector};
pub use user::User;

/// Why a rule of ACL SETUSER is wrong. Each text begins as in Redis.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    #[error("Syntax error")]
    Syntax,
    #[error("Unknown command or category name in ACL")]
    Unknown,
    #[error("Allowing first-arg of a subcommand is not supported")]
    FirstArgOfSubcommand,
    #[error("Adding a pattern after the * pattern (or the 'allkeys' flag) is not valid: put 'resetkeys' before it")]
    AllKeys,
    #[error(
        "Adding a pattern after the * pattern (or the 'allchannels' flag) is not valid: put 'resetchannels' before it"
    )]
    AllChannels,
    #[error("The password you are trying to remove from the user does not exist")]
    NoSuchPassword,
    #[error("The password hash must be exactly 64 characters and contain only lowercase hexadecimal characters")]
    BadHash,
}
