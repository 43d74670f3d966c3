//! The JSON commands (decision 0047).
//!
//! With a JSONPath, a command replies with one result for each match, and null for a value of another type. With a
//! legacy path it replies with a single result, or an error.

mod arrays;
mod compatibility;
mod cost;
mod get;
mod inspect;
mod plan;
mod reply_format;
mod scalars;
mod set;
#[cfg(test)]
mod tests;

use larder_base::feature_level::FeatureLevel;
use larder_engine::exec::cost::Estimator;
use larder_engine::{CommandError, CommandSpec, Family, KeyAccess, Work};
use larder_json::{Match, Parsed, Path, Value};
use larder_protocol::{Args, Flags, KeySpec};

/// The family's commands. Ids 512 to 575 are reserved for them.
pub static COMMANDS: &[&CommandSpec] = &[
    &arrays::ARRAPPEND,
    &inspect::ARRINDEX,
    &arrays::ARRINSERT,
    &inspect::ARRLEN,
    &arrays::ARRPOP,
    &arrays::ARRTRIM,
    &set::CLEAR,
    &inspect::DEBUG,
    &set::DEL,
    &set::FORGET,
    &get::GET,
    &set::MERGE,
    &get::MGET,
    &set::MSET,
    &scalars::NUMINCRBY,
    &scalars::NUMMULTBY,
    &scalars::NUMPOWBY,
    &inspect::OBJKEYS,
    &inspect::OBJLEN,
    &get::RESP,
    &set::SET,
    &scalars::STRAPPEND,
    &inspect::STRLEN,
    &scalars::TOGGLE,
    &inspect::TYPE,
];

const READ: CommandSpec = CommandSpec {
    level: FeatureLevel::JSON_AND_BLOOM,
    flags: Flags::READONLY,
    keys: KeySpec::at(1),
    family: Family::Json,
    since: "8.0.0",
    complexity: "O(N), N bytes of the values that the path visits",
    work: Work::Own(Estimator(cost::of_value)),
    ..CommandSpec::BASE
};

const WRITE: CommandSpec = CommandSpec { flags: Flags::WRITE, access: &[KeyAccess::CHANGE], ..READ };
const GROW: CommandSpec = CommandSpec { flags: Flags::WRITE.union(Flags::DENYOOM), ..WRITE };

const NO_KEY: CommandError = CommandError::text("ERR could not perform this operation on a key that doesn't exist");

fn refusal(error: larder_json::Error) -> CommandError {
    CommandError::Other(format!("ERR {error}").into())
}

fn parse(text: &[u8]) -> Result<Parsed, CommandError> {
    Parsed::new(text).map_err(refusal)
}

fn wrong_kind(expected: &str, found: Value<'_>) -> CommandError {
    let found = found.kind().name();
    CommandError::Other(format!("WRONGTYPE wrong type of path value - expected {expected} but found {found}").into())
}

fn at_most(args: Args<'_>, count: usize, spec: &CommandSpec) -> Result<(), CommandError> {
    if args.len() > count { Err(CommandError::Arity(spec.name.into())) } else { Ok(()) }
}

/// A path, and its text for errors.
struct Query<'a> {
    text: &'a [u8],
    path: Path,
}

impl<'a> Query<'a> {
    /// Without a text, it is the root in the legacy syntax.
    fn new(level: FeatureLevel, text: Option<&'a [u8]>) -> Result<Self, CommandError> {
        let text = text.unwrap_or(b".");
        Ok(Self { text, path: Path::parse(text).map_err(refusal)?.in_dialect(compatibility::dialect(level)) })
    }

    fn select<'v>(&self, root: Value<'v>) -> Result<Vec<Match<'v>>, CommandError> {
        self.path.select(root).map_err(refusal)
    }

    /// `or` continues the message.
    fn missing(&self, or: &str) -> CommandError {
        CommandError::repeating(&[b"ERR Path '", self.text, b"' does not exist", or.as_bytes()])
    }
}
