//! Counts instructions with callgrind: those of the common commands on one node, and those of a [`cluster`]. Unlike CPU
//! time, the counts hardly depend on the machine's load, so they show the cost of a small change.

mod callgrind;
mod cluster;
mod counted;

use super::workloads::{Size, Suite, Workload};
use crate::generator;
use crate::memory::fill;
use crate::target::Target;
use clap::ValueEnum;
use cluster::Case;
use cluster_harness::process::NodeSite;
use std::fmt::Write;
use std::io;
use std::path::{Path, PathBuf};

const SIZE: Size = Size { keys: 10_000, value_bytes: 64, connections: 50, gets: 64_000 };

#[derive(clap::Args)]
pub struct Options {
    /// Only these commands on one node
    #[arg(long, value_delimiter = ',')]
    commands: Vec<String>,
    /// Only these counts of a cluster
    #[arg(long, value_delimiter = ',', value_enum)]
    cluster: Vec<Case>,
    /// Keep the profiles in this directory, for callgrind_annotate: one node's numbered like the rows, a cluster's
    /// named by row and node
    #[arg(long, value_name = "DIR")]
    profiles: Option<PathBuf>,
}

/// Returns tables of user-space instructions per operation.
///
/// # Errors
/// If valgrind is not installed, or a cluster does not keep its leaders.
pub fn count(options: &Options) -> io::Result<String> {
    let workloads = Suite::Common.workloads(&options.commands)?;
    callgrind::require()?;
    let temporary = tempfile::tempdir()?;
    let directory = std::path::absolute(options.profiles.as_deref().unwrap_or(temporary.path()))?;
    std::fs::create_dir_all(&directory)?;
    let wants_all = options.commands.is_empty() && options.cluster.is_empty();
    let mut tables = Vec::new();
    if wants_all || !options.commands.is_empty() {
        let mut table = format!("{:<10}{:>9}{:>14}", "command", "pipeline", "instructions");
        for Row { name, pipeline, each } in one_node(workloads, &directory, None, &[])? {
            let _ = write!(table, "\n{name:<10}{pipeline:>9}{each:>14}");
        }
        tables.push(table);
    }
    let cases = if wants_all { Case::value_variants() } else { &options.cluster };
    if !cases.is_empty() {
        tables.push(cluster::table(cases, &directory)?);
    }
    Ok(tables.join("\n\n"))
}

/// The count of one workload on one node.
pub(crate) struct Row {
    pub name: &'static str,
    pub pipeline: usize,
    /// Instructions per operation.
    pub each: u64,
}

/// Counts `commands` on a node with `flags`. The default `program` is the current build.
pub(crate) fn of_commands(commands: &[&str], program: Option<PathBuf>, flags: &[&str]) -> io::Result<Vec<Row>> {
    callgrind::require()?;
    let commands: Vec<String> = commands.iter().copied().map(String::from).collect();
    one_node(Suite::Common.workloads(&commands)?, tempfile::tempdir()?.path(), program, flags)
}

fn one_node(
    workloads: Vec<Workload>,
    directory: &Path,
    program: Option<PathBuf>,
    flags: &[&str],
) -> io::Result<Vec<Row>> {
    // Background tasks would make the counts depend on time.
    let connections = "--toggle-collect=*Connection::serve::{{closure}}";
    let site = callgrind::site(&directory.join("callgrind.out"), &[connections]);
    let node = Target::spawn_larder_at(
        NodeSite { program, ..site },
        &[&["--save", "", "--split-after", "0"], flags].concat(),
    )?;
    let pid = node.pids[0];
    fill(&node, SIZE.keys, SIZE.value_bytes)?;
    let mut rows = Vec::new();
    for workload in workloads {
        callgrind::command(pid, "zero")?;
        let operations = workload.run(&node, SIZE, |plan| generator::run(plan).map(|_| plan.operations))?;
        let each = callgrind::instructions(pid)? / operations;
        if each == 0 {
            return Err(io::Error::other("callgrind has not found the function of connections: use a release build"));
        }
        callgrind::command(pid, "dump")?;
        rows.push(Row { name: workload.name, pipeline: workload.pipeline, each });
    }
    Ok(rows)
}
