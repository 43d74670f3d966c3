//! Runs nodes under callgrind, and controls it through vgdb.

use super::clock::Clock;
use cluster_harness::process::NodeSite;
use std::io;
use std::path::Path;
use std::process::Command;

/// Fails if valgrind is not installed.
pub fn require() -> io::Result<()> {
    vgdb(&["--help"]).map(drop)
}

/// A node under callgrind, which does not count yet. Its profiles are `file`, followed by a dot and their number.
pub fn site(file: &Path, clock: &Clock) -> NodeSite {
    let file = format!("--callgrind-out-file={}", file.display());
    let valgrind = ["valgrind", "--tool=callgrind", &file, "--instr-atstart=no", "--fair-sched=yes", "--vgdb-poll=500"];
    // Leaders scan their keys for statistics every few seconds, which a short load would either miss or overrate.
    let uncounted = ["--toggle-collect=held_wait*", "--toggle-collect=*Keyspace*::survey", "--collect-atstart=yes"];
    let words = valgrind.into_iter().chain(uncounted).map(String::from);
    NodeSite { launcher: clock.launcher().into_iter().chain(words).collect(), ..NodeSite::default() }
}

/// Sends a monitor command, such as `zero` or `dump`, and returns its output.
pub fn command(pid: u32, command: &str) -> io::Result<String> {
    // A node looks at its clock often enough to notice the command, so vgdb need not interrupt it with ptrace.
    vgdb(&["--max-invoke-ms=0", &format!("--pid={pid}"), command])
}

/// The instructions of all threads since the last `zero` or `dump`. Unlike a dump, this hardly delays the process.
pub fn instructions(pid: u32) -> io::Result<u64> {
    let status = command(pid, "status internal")?;
    sum_of_threads(&status).ok_or_else(|| io::Error::other(format!("callgrind reports no counts: {status}")))
}

fn sum_of_threads(status: &str) -> Option<u64> {
    // `events-THREAD` is a thread's count, and `events-THREAD-FRAME` that of a stack frame.
    let count = |line: &str| {
        let (thread, count) = line.strip_prefix("events-")?.split_once(':')?;
        thread.parse::<u32>().ok().and(count.trim().parse::<u64>().ok())
    };
    status.lines().filter_map(count).reduce(|sum, count| sum + count)
}

fn vgdb(arguments: &[&str]) -> io::Result<String> {
    let failed = |error: &dyn std::fmt::Display| io::Error::other(format!("vgdb, a part of valgrind: {error}"));
    let output = Command::new("vgdb").args(arguments).output().map_err(|error| failed(&error))?;
    if !output.status.success() {
        return Err(failed(&String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counts_of_all_threads_are_summed() {
        let status = "events: Ir\nthreads: 1 2\nevents-1: 30\nframes-1: 9\nevents-1-0: 7\nevents-2: 12\n";
        assert_eq!(sum_of_threads(status), Some(42));
        assert_eq!(sum_of_threads("instrumentation: off\n"), None);
    }
}
