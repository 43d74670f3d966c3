//! The CPU time of this process.

/// User and system CPU time of this process and of its children, in hundredths of a second, the unit of /proc on every
/// Linux (USER_HZ).
pub fn cpu_times() -> Option<[u64; 4]> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    // The second field, the program's name in brackets, may hold anything.
    let (_, rest) = stat.rsplit_once(')')?;
    let times: Vec<u64> = rest.split_whitespace().skip(11).take(4).filter_map(|time| time.parse().ok()).collect();
    times.try_into().ok()
}

/// User and system CPU time of this process in milliseconds.
pub fn cpu_ms() -> [u64; 2] {
    cpu_times().map_or([0; 2], |[user, system, ..]| [user * 10, system * 10])
}
