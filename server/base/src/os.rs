//! What only Linux offers for threads and memory. On other systems, the node does without.

/// The kernel's id of this thread, as in `/proc/self/task`. Other systems have no such directory: there it is 0.
pub fn thread_id() -> i32 {
    cfg_select! {
        target_os = "linux" => rustix::thread::gettid().as_raw_nonzero().get(),
        _ => 0,
    }
}

/// The CPU time that this thread has used, in nanoseconds.
pub fn thread_cpu_ns() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Lowers the priority of this thread for good, if it can. On other systems, the call would affect the whole process.
pub fn lower_thread_priority(niceness: i32) {
    if cfg!(target_os = "linux") {
        let _ = rustix::process::setpriority_process(None, niceness);
    }
}

/// The bytes that this process may still map within its resource limits. `None` if it has none, or they are unknown.
pub fn unmapped_bytes_allowed() -> Option<u64> {
    use rustix::process::{Resource, getrlimit};
    // Each limit, with the field of `statm` that it applies to.
    let left = |(resource, field): (Resource, usize)| {
        let limit = getrlimit(resource).current?;
        let pages: u64 = std::fs::read_to_string("/proc/self/statm").ok()?.split(' ').nth(field)?.parse().ok()?;
        Some(limit.saturating_sub(pages * rustix::param::page_size() as u64))
    };
    [(Resource::As, 0), (Resource::Data, 5)].into_iter().filter_map(left).min()
}
