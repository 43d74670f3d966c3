//! The results of a comparison, as tables and as a picture.

use super::contention::Contention;
use super::setup::Setup;
use super::threads::{self, Threads};
use super::workloads::Workload;
use crate::figures::{Figures, Run, median};
use crate::machine::Machine;
use crate::plot::{self, Chart};
use std::path::Path;
use std::{fmt, io};

#[derive(serde::Serialize)]
pub struct Report {
    pub(super) machine: Machine,
    pub(super) tables: Vec<Table>,
    /// Megabytes per second of one TCP connection, if the network has a delay.
    pub(super) stream: Option<f64>,
    #[serde(skip)]
    pub(super) has_details: bool,
}

#[derive(serde::Serialize)]
pub(super) struct Table {
    pub setup: Setup,
    /// Larder, the baseline if there is one, then the peers.
    pub versions: Vec<String>,
    pub has_baseline: bool,
    /// The cores that each server keeps busy without load.
    pub idle_cores: Vec<f64>,
    pub rows: Vec<Row>,
}

#[derive(serde::Serialize)]
pub(super) struct Row {
    pub workload: Workload,
    pub connections: usize,
    /// One for each server.
    pub figures: Vec<Figures>,
    /// Larder's, in the last round.
    pub contention: Option<Contention>,
    /// Of each of Larder's nodes, over all rounds; empty unless asked for.
    pub threads: Vec<Threads>,
}

fn cpu(run: &Run) -> f64 {
    run.server_cpu_us.unwrap_or(f64::NAN)
}

impl Row {
    pub fn new(workload: Workload, connections: usize) -> Self {
        Self { workload, connections, figures: Vec::new(), contention: None, threads: Vec::new() }
    }

    /// Larder's figure relative to that of the best of `peers`: for each the median ratio of the rounds, and of those
    /// the highest.
    fn ratio(&self, peers: &[Figures], of: fn(&Run) -> f64) -> f64 {
        let own = &self.figures[0].runs;
        let against = |peer: &Figures| median(own.iter().zip(&peer.runs).map(|(a, b)| of(a) / of(b)).collect());
        peers.iter().map(against).fold(f64::NAN, f64::max)
    }

    fn label(&self) -> String {
        format!("{:<20}{:>9}{:>12}", self.workload.name, self.workload.pipeline, self.connections)
    }
}

/// The heads of the columns of [`Row::label`].
const LABEL_HEADS: &str = "                     pipeline connections";

impl Table {
    fn write_cpu(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first_peer = 1 + usize::from(self.has_baseline);
        let has_peers = self.versions.len() > first_peer;
        let width = self.versions.iter().map(|version| version.len() + 2).fold(16, usize::max);
        write!(f, "\n{}\n{LABEL_HEADS}", self.setup)?;
        self.versions.iter().try_for_each(|version| write!(f, "{version:>width$}"))?;
        write!(f, "{}", if self.has_baseline { " baseline" } else { "" })?;
        writeln!(f, "{}", if has_peers { "     CPU   p99.9" } else { "" })?;
        for row in &self.rows {
            write!(f, "{}", row.label())?;
            for one in &row.figures {
                write!(f, "{:>1$.2}", cpu(&one.median), width - 6)?;
                write!(f, " {:>4.0}%", 100.0 * one.cpu_spread.unwrap_or(f64::NAN))?;
            }
            if self.has_baseline {
                write!(f, "{:>7.2} x", row.ratio(&row.figures[1..2], cpu))?;
            }
            if has_peers {
                let peers = &row.figures[first_peer..];
                write!(f, "{:>6.2} x{:>6.2} x", row.ratio(peers, cpu), row.ratio(peers, |run| run.p999_us))?;
            }
            writeln!(f)?;
        }
        write!(f, "{:<1$}", "idle, % of a core", LABEL_HEADS.len() - 6)?;
        self.idle_cores.iter().try_for_each(|cores| write!(f, "{:>width$.1}", 100.0 * cores))?;
        writeln!(f)
    }

    fn write_details(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{LABEL_HEADS}{:>44}   p50 us   p99 us p99.9 us client CPU us", "operations/s")?;
        for row in &self.rows {
            for (version, Figures { median, throughput_spread, .. }) in self.versions.iter().zip(&row.figures) {
                let Run { operations_per_second, p50_us, p99_us, p999_us, client_cpu_us, .. } = median;
                write!(f, "{}  {version:<26}{operations_per_second:>10.0}", row.label())?;
                write!(f, " {:>4.0}%", 100.0 * throughput_spread)?;
                writeln!(f, "{p50_us:>9.0}{p99_us:>9.0}{p999_us:>9.0}{client_cpu_us:>14.2}")?;
            }
        }
        Ok(())
    }

    fn write_contention(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{LABEL_HEADS}  locks/op    waited    for us   held us sleeps/op crossings/op")?;
        for (label, contention) in self.rows.iter().filter_map(|row| Some((row.label(), row.contention?))) {
            let Contention { locks, waiting_share, wait_us, hold_us, sleeps, crossings } = contention;
            write!(f, "{label}{locks:>10.3}{:>8.2} %", 100.0 * waiting_share)?;
            writeln!(f, "{wait_us:>10.2}{hold_us:>10.2}{sleeps:>10.4}{crossings:>13.4}")?;
        }
        Ok(())
    }

    fn write_threads(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "\n{LABEL_HEADS} node{}", threads::HEADS)?;
        for row in &self.rows {
            row.threads
                .iter()
                .zip(1..)
                .try_for_each(|(threads, node)| writeln!(f, "{}{node:>5}{threads}", row.label()))?;
        }
        Ok(())
    }

    fn chart(&self, title: &str, of: fn(&Run) -> f64) -> Chart {
        let group = |Row { workload, connections, figures, .. }: &Row| {
            let label = format!("{} P{} C{connections}", workload.name, workload.pipeline);
            (label, figures.iter().map(|figures| of(&figures.median)).collect())
        };
        Chart { title: format!("{title} ({})", self.setup), groups: self.rows.iter().map(group).collect() }
    }
}

impl Report {
    /// Draws the server's CPU time and the 99th percentile of latency into an SVG file.
    pub(super) fn draw(&self, path: &Path) -> io::Result<()> {
        let charts = self.tables.iter().flat_map(|table| {
            let cpu = table.chart("server CPU, us an operation", |run| run.server_cpu_us.unwrap_or(0.0));
            [cpu, table.chart("p99 latency, us", |run| run.p99_us)]
        });
        plot::draw(path, &self.tables[0].versions, &charts.collect::<Vec<_>>())
            .map_err(|error| io::Error::other(format!("{}: {error}", path.display())))
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{}\nserver CPU in us per operation less idle use, its spread, and ratios to the best peer",
            self.machine
        )?;
        for table in &self.tables {
            table.write_cpu(f)?;
            if self.has_details || table.setup.cores.is_some() {
                table.write_details(f)?;
            }
            if table.setup.cores.is_some() {
                table.write_contention(f)?;
            }
            if table.rows.iter().any(|row| !row.threads.is_empty()) {
                table.write_threads(f)?;
            }
        }
        self.stream.map_or(Ok(()), |rate| writeln!(f, "\nOne TCP connection with this delay carries {rate:.0} MB/s."))
    }
}
