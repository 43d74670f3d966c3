//! The slow commands of all nodes for display to operators: with their keys, but without values.

use crate::cluster::larder::top::text;
use larder_engine::client::logged_commands::CommandLogEntry;
use larder_engine::node::NodePort;
use larder_engine::services::command_logs::of_all_nodes;
use larder_engine::spec::key_positions::{can_find_keys, key_positions};
use larder_engine::spec::lookup::Lookup;
use larder_protocol::Args;
use serde::Serialize;
use std::time::{SystemTime, UNIX_EPOCH};

/// Maximum number of keys shown per command.
const KEYS_SHOWN: usize = 3;

/// A slow log entry, summarized.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct SlowCommand {
    command: String,
    microseconds: u64,
    age_seconds: u64,
}

/// The latest slow commands, newest first.
pub async fn latest(node: &dyn NodePort, count: usize) -> Vec<SlowCommand> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let commands = of_all_nodes(node).await;
    let shown = |command: &CommandLogEntry| SlowCommand {
        command: named(&command.args),
        microseconds: command.amount,
        age_seconds: now.saturating_sub(command.unix_seconds),
    };
    commands.iter().rev().take(count).map(shown).collect()
}

/// A command with its keys.
fn named(args: &[Vec<u8>]) -> String {
    let mut end = 0;
    let range = |arg: &Vec<u8>| {
        end += arg.len() as u32;
        (end - arg.len() as u32, end)
    };
    let (ranges, buffer): (Vec<_>, _) = (args.iter().map(range).collect(), args.concat());
    let args = Args::new(&buffer, &ranges);
    // The log has a forwarded command under its original name.
    let Ok(entry) = Lookup::for_clients().find(args).or_else(|_| Lookup::global().find(args)) else {
        return text(args.get(0).unwrap_or_default());
    };
    let has_keys = can_find_keys(entry.spec.keys, args);
    let positions = key_positions(entry.spec.keys, args).filter(|_| has_keys);
    let keys: Vec<&[u8]> = positions.filter_map(|at| args.get(at)).collect();
    let more = keys.len().saturating_sub(KEYS_SHOWN);
    let mut words = vec![entry.name.to_ascii_uppercase().replace('|', " ")];
    words.extend(keys.iter().take(KEYS_SHOWN).map(|key| text(key)));
    words.extend((more > 0).then(|| format!("and {more} more keys")));
    words.join(" ")
}

#[cfg(test)]
mod tests {
    use super::named;

    #[test]
    fn commands_are_named_by_their_keys() {
        let shown = |line: &str| named(&line.split(' ').map(|word| word.into()).collect::<Vec<Vec<u8>>>());
        assert_eq!(shown("sort list:1 BY secret"), "SORT list:1");
        assert_eq!(shown("mset a 1 b 2 c 3 d 4 e 5"), "MSET a b c and 2 more keys");
        assert_eq!(shown("eval return 2 k\u{1b}1 k2 value"), "EVAL k\\x1b1 k2");
        assert_eq!(shown("eval return 0"), "EVAL");
        assert_eq!(shown("config get *"), "CONFIG GET");
        assert_eq!(shown("nothing here"), "nothing");
    }
}
