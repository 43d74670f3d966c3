//! Counts the instructions of the common commands on one node with callgrind. Unlike CPU time, the counts hardly
//! depend on the machine's load, so they show the cost of a small change.

use super::workloads::{Size, Suite};
use crate::generator;
use crate::memory::fill;
use crate::target::Target;
use cluster_harness::process::NodeSite;
use std::fmt::Write;
use std::io;
use std::path::PathBuf;
use std::process::Command;

const SIZE: Size = Size { keys: 10_000, value_bytes: 64, connections: 50, gets: 64_000 };

#[derive(clap::Args)]
pub struct Options {
    /// Only these commands
    #[arg(long, value_delimiter = ',')]
    commands: Vec<String>,
    /// Keep the profiles in this directory, numbered like the rows, for callgrind_annotate
    #[arg(long, value_name = "DIR")]
    profiles: Option<PathBuf>,
}

/// Returns a table of user-space instructions per operation.
///
/// # Errors
/// If valgrind is not installed.
pub fn count(options: &Options) -> io::Result<String> {
    let workloads = Suite::Common.workloads(&options.commands)?;
    control(&["--version"])?;
    let temporary = tempfile::tempdir()?;
    let directory = std::path::absolute(options.profiles.as_deref().unwrap_or(temporary.path()))?;
    std::fs::create_dir_all(&directory)?;
    let file = directory.join("callgrind.out").display().to_string();
    // Background tasks would make the counts depend on time.
    let connections = "--toggle-collect=*Connection::serve::{{closure}}".into();
    let launcher =
        vec!["valgrind".into(), "--tool=callgrind".into(), connections, format!("--callgrind-out-file={file}")];
    let node =
        Target::spawn_larder_at(NodeSite { launcher, ..NodeSite::default() }, &["--save", "", "--split-after", "0"])?;
    let pid = node.pids.first().map(u32::to_string).unwrap_or_default();
    fill(&node, SIZE.keys, SIZE.value_bytes)?;
    let mut table = format!("{:<10}{:>9}{:>14}", "command", "pipeline", "instructions");
    for (workload, number) in workloads.into_iter().zip(1..) {
        control(&["--zero", &pid])?;
        let operations = workload.run(&node, SIZE, |plan| generator::run(plan).map(|_| plan.operations))?;
        control(&["--dump", &pid])?;
        let profile = std::fs::read_to_string(format!("{file}.{number}"))?;
        let total = profile.lines().find_map(|line| line.strip_prefix("totals: ")?.parse::<u64>().ok());
        let each = total.ok_or_else(|| io::Error::other("the profile has no total"))? / operations;
        let _ = write!(table, "\n{:<10}{:>9}{each:>14}", workload.name, workload.pipeline);
    }
    Ok(table)
}

fn control(arguments: &[&str]) -> io::Result<()> {
    let output = Command::new("callgrind_control").args(arguments).output();
    output.map(drop).map_err(|error| io::Error::other(format!("callgrind_control, a part of valgrind: {error}")))
}
