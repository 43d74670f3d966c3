//! Who may do what: the users that ACL SETUSER makes, and what they are refused.
//!
//! ```text
//! ACL SETUSER --> the directory (`crate::users`) --> every node's `Access` --> the gates of its connections
//!                                                                          --> the scripts that it runs
//! ```
//! A command is decided on where the client is, before it travels. Scripts are decided on where they run: they carry the number of
//! their user, since only there it is known what they call.

mod command_rules;
pub mod denials;
mod registry;
mod selector;
#[cfg(test)]
mod tests;
pub mod user;

pub use registry::{
    Access, all, any, authenticate, certified, client_of, compare_password, first, hear, named, needs_password, note,
    own_password, read, wants_login,
};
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
