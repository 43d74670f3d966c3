//! What only Linux offers for threads. On other systems, the node does without.

/// The kernel's id of this thread, as in `/proc/self/task`. Other systems have no such directory: there it is 0.
pub fn thread_id() -> i32 {
    cfg_select! {
        target_os = "linux" => rustix::thread::gettid().as_raw_nonzero().get(),
        _ => 0,
    }
}

/// Lowers the priority of this thread for good, if it can. On other systems, the call would affect the whole process.
pub fn lower_thread_priority(niceness: i32) {
    if cfg!(target_os = "linux") {
        let _ = rustix::process::setpriority_process(None, niceness);
    }
}
