//! Counts instructions with callgrind: those of the common commands on one node, and those of a [`cluster`]. Unlike CPU
//! time, the counts do not depend on the machine's speed, so they show the cost of a small change.

mod callgrind;
mod clock;
mod cluster;
mod counted;

use super::workloads::{Size, Suite, Workload};
use clap::ValueEnum;
use cluster::Case;
use counted::{CountedNodes, Layout, VALUE_BYTES};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs, io};

const SIZE: Size = Size { keys: 10_000, value_bytes: VALUE_BYTES, connections: 50, gets: 64_000 };
/// With this limit, the nodes maintain the LRU order and evict nothing.
const MAXMEMORY: &[&str] = &["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"];
/// The time that passes on one node for each batch, and for each of its commands.
const BATCH_TIME: Duration = Duration::from_micros(10);
const COMMAND_TIME: Duration = Duration::from_micros(1);
/// By how much a count may exceed the recorded one.
const RISE_PERCENT_MAX: u64 = 3;

#[derive(clap::Args)]
pub struct Options {
    /// Only these commands on one node
    #[arg(long, value_delimiter = ',')]
    commands: Vec<String>,
    /// Only these counts of a cluster
    #[arg(long, value_delimiter = ',', value_enum)]
    cluster: Vec<Case>,
    /// Keep the profiles in this directory, for callgrind_annotate; they are named by row and node
    #[arg(long, value_name = "DIR")]
    profiles: Option<PathBuf>,
    /// Fail if a count is more than 3 % above that in FILE, which has an earlier output
    #[arg(long, value_name = "FILE")]
    check: Option<PathBuf>,
}

/// The user-space instructions of one operation.
#[derive(serde::Serialize)]
pub struct Row {
    pub name: String,
    pub each: u64,
}

#[derive(serde::Serialize)]
pub struct Report {
    rows: Vec<Row>,
    /// What `--check` has found.
    pub regressions: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<44}{:>12}", "operation", "instructions")?;
        self.rows.iter().try_for_each(|Row { name, each }| write!(f, "\n{name:<44}{each:>12}"))
    }
}

/// # Errors
/// If valgrind or a C compiler is not installed, or a node fails.
pub fn count(options: &Options) -> io::Result<Report> {
    let workloads = Suite::Common.workloads(&options.commands)?;
    let read = |path: &PathBuf| {
        fs::read_to_string(path).map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
    };
    let recorded = options.check.as_ref().map(read).transpose()?;
    callgrind::require()?;
    let temporary = tempfile::tempdir()?;
    let directory = std::path::absolute(options.profiles.as_deref().unwrap_or(temporary.path()))?;
    fs::create_dir_all(&directory)?;
    let wants_all = options.commands.is_empty() && options.cluster.is_empty();
    let mut rows = Vec::new();
    if wants_all || !options.commands.is_empty() {
        rows = one_node(workloads, &directory, None, MAXMEMORY)?;
    }
    for case in if wants_all { Case::value_variants() } else { &options.cluster } {
        rows.extend(case.count(&directory)?);
    }
    Ok(Report { regressions: recorded.map_or_else(Vec::new, |recorded| regressions(&rows, &recorded)), rows })
}

/// Describes the rows that have risen too much, or that `recorded` lacks.
fn regressions(rows: &[Row], recorded: &str) -> Vec<String> {
    let before = |row: &Row| {
        let (_, count) =
            recorded.lines().filter_map(|line| line.rsplit_once(' ')).find(|it| it.0.trim() == row.name)?;
        count.parse::<u64>().ok()
    };
    let describe = |row: &Row| match before(row) {
        None => Some(format!("{}: no count is recorded", row.name)),
        Some(before) if row.each * 100 > before * (100 + RISE_PERCENT_MAX) => {
            Some(format!("{}: {} instructions, up from {before}", row.name, row.each))
        }
        Some(_) => None,
    };
    rows.iter().filter_map(describe).collect()
}

/// Counts `commands` on a node with `flags`. The default `program` is the current build.
pub(crate) fn of_commands(commands: &[&str], program: Option<PathBuf>, flags: &[&str]) -> io::Result<Vec<Row>> {
    callgrind::require()?;
    let commands: Vec<String> = commands.iter().copied().map(String::from).collect();
    one_node(Suite::Common.workloads(&commands)?, tempfile::tempdir()?.path(), program.as_deref(), flags)
}

fn one_node(
    workloads: Vec<Workload>,
    directory: &Path,
    program: Option<&Path>,
    flags: &[&str],
) -> io::Result<Vec<Row>> {
    let node = CountedNodes::start(Layout { nodes: 1, keys: SIZE.keys, flags, program }, directory)?;
    let row = |workload: Workload| {
        let name = format!("{}, pipeline {}", workload.name, workload.pipeline);
        let time = COMMAND_TIME + BATCH_TIME / workload.pipeline as u32;
        let each = workload.run(&node.target, SIZE, |plan| node.count(&name, plan, time, Duration::ZERO))?;
        Ok(Row { name, each: each as u64 })
    };
    workloads.into_iter().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rise_of_more_than_three_percent_and_an_unrecorded_row_are_regressions() {
        let row = |name: &str, each| Row { name: name.into(), each };
        let rows = vec![row("GET, pipeline 16", 1000), row("GET, pipeline 1", 5000)];
        let recorded = Report { rows, regressions: Vec::new() }.to_string();
        assert!(regressions(&[row("GET, pipeline 16", 1030), row("GET, pipeline 1", 10)], &recorded).is_empty());
        assert_eq!(
            regressions(&[row("GET, pipeline 16", 1031), row("GET", 1)], &recorded),
            ["GET, pipeline 16: 1031 instructions, up from 1000", "GET: no count is recorded"]
        );
    }
}
