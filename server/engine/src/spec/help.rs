//! HELP of every container (a command with subcommands), generated from the rows of its subcommands.

use crate::CommandError;
use crate::node::{ConnectionContext, Flow};
use crate::spec::lookup::Lookup;
use crate::spec::table;
use larder_protocol::{Args, ReplyBuffer};

/// Answers `CONTAINER HELP`: for each subcommand a line with its arguments, and one with its summary.
pub(super) fn show(
    _: &mut ConnectionContext<'_>,
    args: Args<'_>,
    reply: &mut ReplyBuffer,
) -> Result<Flow, CommandError> {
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
