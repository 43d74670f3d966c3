//! HELP of every container (a command with subcommands), generated from the rows of its subcommands.

use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::spec::lookup::Lookup;
use larder_engine::spec::{InScripts, table};
use larder_engine::{CommandError, CommandSpec, Family, Handler};
use larder_protocol::{Args, Arity, Flags, ReplyBuffer};

/// Answers `CONTAINER HELP`: for each subcommand a line with its arguments, and one with its summary.
fn show(_: &mut ConnectionContext<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<Flow, CommandError> {
    let container = Lookup::for_clients().command(&args[0]).map(|entry| entry.spec);
    let Some(container) = container else { return Err(CommandError::Syntax) };
    let name = container.name.to_ascii_uppercase();
    let mut lines = vec![format!("{name} <subcommand> [argument ...] has these forms:")];
    // The row without a name is the container called alone (COMMAND).
    for sub in table::subcommands(container).filter(|sub| !sub.name.is_empty()) {
        let words = [name.as_str(), &sub.name.to_ascii_uppercase(), sub.usage];
        lines.push(words.into_iter().filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" "));
        lines.push(format!("    {}", sub.summary));
    }
    reply.array_header(lines.len());
    lines.iter().for_each(|line| reply.simple(line));
    Ok(Flow::Done)
}

/// The HELP of a container.
pub const fn row(family: Family, since: &'static str) -> CommandSpec {
    CommandSpec {
        name: "help",
        arity: Arity::Exactly(2),
        flags: Flags::LOADING.union(Flags::STALE),
        family,
        since,
        summary: "List these subcommands.",
        in_scripts: InScripts::AsOnConnection,
        handler: Handler::Connection(&OnConnection(show)),
        ..CommandSpec::BASE
    }
}
