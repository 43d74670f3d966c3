//! How the CPU time of a node is divided among its threads.

use crate::cpu::thread_times;
use std::collections::BTreeMap;
use std::time::Duration;
use std::{fmt, io};

/// The name of a core's thread, before its number.
const CORE: &str = "core-";

/// CPU seconds of one node.
#[derive(Clone, Debug, Default, serde::Serialize)]
pub struct Threads {
    /// By the number of the core.
    cores: BTreeMap<usize, f64>,
    /// Of all other threads.
    others: f64,
}

/// Calls `run`, and adds to `nodes` what the threads of each of `pids` used meanwhile.
pub fn observe<T>(pids: &[u32], nodes: &mut Vec<Threads>, run: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let before = pids.iter().map(|pid| thread_times(*pid)).collect::<io::Result<Vec<_>>>()?;
    let result = run()?;
    nodes.resize_with(pids.len().max(nodes.len()), Threads::default);
    for ((node, pid), before) in nodes.iter_mut().zip(pids).zip(before) {
        for (name, time) in thread_times(*pid)? {
            node.add(&name, time.saturating_sub(before.get(&name).copied().unwrap_or_default()));
        }
    }
    Ok(result)
}

impl Threads {
    fn add(&mut self, name: &str, time: Duration) {
        match name.strip_prefix(CORE).and_then(|number| number.parse().ok()) {
            Some(core) => *self.cores.entry(core).or_default() += time.as_secs_f64(),
            None => self.others += time.as_secs_f64(),
        }
    }
}

/// The heads of the columns that [`Threads`] displays.
pub const HEADS: &str = "   CPU s  busiest/mean  others %  each core %";

impl fmt::Display for Threads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cores: f64 = self.cores.values().sum();
        let total = cores + self.others;
        write!(f, "{total:>8.2}")?;
        if cores == 0.0 {
            return Ok(());
        }
        let busiest = self.cores.values().copied().fold(0.0, f64::max);
        write!(f, "{:>14.2}{:>10.0} ", busiest * self.cores.len() as f64 / cores, 100.0 * self.others / total)?;
        self.cores.values().try_for_each(|core| write!(f, "{:>4.0}", 100.0 * core / total))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_core_is_compared_with_the_mean_of_the_cores() {
        let mut node = Threads::default();
        for (name, seconds) in [("core-10", 2), ("core-2", 5), ("core-2", 1), ("larder", 2)] {
            node.add(name, Duration::from_secs(seconds));
        }
        assert_eq!(node.to_string().split_whitespace().collect::<Vec<_>>(), ["10.00", "1.50", "20", "60", "20"]);
    }
}
