//! CPU time and memory of processes, from /proc.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, io};

/// User and system time of a process with all of its threads, including those that have ended.
///
/// # Errors
/// If there is no such process.
pub fn cpu_time(pid: u32) -> io::Result<Duration> {
    time_in(&fs::read_to_string(format!("/proc/{pid}/stat"))?)
}

/// User and system time of a process's running threads, summed by their names.
///
/// # Errors
/// If there is no such process.
pub fn thread_times(pid: u32) -> io::Result<BTreeMap<String, Duration>> {
    let mut times = BTreeMap::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        // The thread may have ended since it was listed.
        let Ok(stat) = fs::read_to_string(thread?.path().join("stat")) else { continue };
        let name = stat.split_once('(').and_then(|(_, rest)| rest.rsplit_once(')')).map_or("", |(name, _)| name);
        *times.entry(name.to_owned()).or_default() += time_in(&stat)?;
    }
    Ok(times)
}

fn time_in(stat: &str) -> io::Result<Duration> {
    // Fields are counted after the name, which is in parentheses and may hold anything (proc_pid_stat(5): utime is the
    // 14th).
    let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields);
    let ticks = |index: usize| fields.split_whitespace().nth(index).and_then(|field| field.parse::<u64>().ok());
    match (ticks(11), ticks(12)) {
        (Some(user), Some(system)) => {
            Ok(Duration::from_secs_f64((user + system) as f64 / rustix::param::clock_ticks_per_second() as f64))
        }
        _ => Err(io::Error::new(io::ErrorKind::InvalidData, format!("no CPU time in {stat}"))),
    }
}

/// Resident memory of a process.
///
/// # Errors
/// If there is no such process.
pub fn resident_bytes(pid: u32) -> io::Result<u64> {
    status_bytes(pid, "VmRSS:")
}

/// Like [`resident_bytes`], without the pages of the program and of other files.
///
/// # Errors
/// If there is no such process.
pub fn anonymous_bytes(pid: u32) -> io::Result<u64> {
    status_bytes(pid, "RssAnon:")
}

fn status_bytes(pid: u32, field: &str) -> io::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = status.lines().find_map(|line| line.strip_prefix(field)?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.map(|kib| kib * 1024).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("no {field}")))
}

/// Like [`resident_bytes`], for a server that has just started: waits until it has returned what it needed for that.
///
/// # Errors
/// If there is no such process.
pub fn idle_resident_bytes(pid: u32) -> io::Result<u64> {
    std::thread::sleep(Duration::from_millis(2500));
    resident_bytes(pid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_uses_something() {
        let pid = std::process::id();
        let before = cpu_time(pid).unwrap();
        let mut sum = 0u64;
        while cpu_time(pid).unwrap() == before {
            sum = (0..100_000).fold(sum, |sum, number| sum.wrapping_mul(31).wrapping_add(number));
        }
        assert!(resident_bytes(pid).unwrap() > 100_000, "{sum}");
    }
}
