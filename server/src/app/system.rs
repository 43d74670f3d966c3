//! Operating system interfaces: systemd notifications, memory stats and random bytes.

use super::cgroup::ControlGroups;
use socket2::{Domain, SockAddr, Socket, Type};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::sync::OnceLock;

/// Notifies systemd (`Type=notify`) that the node is ready, with a status text.
pub(super) fn notify_ready(status: &str) {
    notify(&format!("READY=1\nSTATUS={status}\n"));
}

/// Sends a status text to systemd, without changing the state of the service.
pub(super) fn notify_status(status: &str) {
    notify(&format!("STATUS={status}\n"));
}

/// Notifies systemd that the node stops. This cannot be taken back: systemd kills the process if it does not end.
pub(super) fn notify_stopping() {
    notify("STOPPING=1\nSTATUS=closing connections and saving\n");
}

/// Sends a message of sd_notify(3). The crate `sd-notify` does not know abstract sockets, whose names begin with `@`.
fn notify(message: &str) {
    let Some(mut name) = std::env::var_os("NOTIFY_SOCKET").map(OsString::into_vec) else { return };
    if name.first() == Some(&b'@') {
        name[0] = 0;
    }
    let address = SockAddr::unix(OsString::from_vec(name));
    // Errors are ignored: a service manager that gets no notification stops the node after a while, and logs why.
    let _ = address.and_then(|to| Socket::new(Domain::UNIX, Type::DGRAM, None)?.send_to(message.as_bytes(), &to));
}

/// Resident memory of the process in bytes.
pub(super) fn resident_bytes() -> Option<u64> {
    kilobytes("/proc/self/status", "VmRSS:")
}

/// Private resident memory of the process: without the executable and other mapped files.
pub(super) fn own_resident_bytes() -> Option<usize> {
    let pages = std::fs::read_to_string("/proc/self/statm").ok()?;
    let mut pages = pages.split_whitespace().skip(1).map(|count| count.parse::<usize>());
    let (resident, of_files) = (pages.next()?.ok()?, pages.next()?.ok()?);
    Some(resident.saturating_sub(of_files) * rustix::param::page_size())
}

/// Memory of the machine in bytes, or the limit of the process's control group if that is lower.
pub(super) fn machine_bytes() -> Option<u64> {
    let machine = kilobytes("/proc/meminfo", "MemTotal:")?;
    Some(control_groups().memory_bytes().map_or(machine, |limit| limit.min(machine)))
}

/// The control groups of this process.
pub(super) fn control_groups() -> &'static ControlGroups {
    static GROUPS: OnceLock<ControlGroups> = OnceLock::new();
    GROUPS.get_or_init(|| ControlGroups::of(Path::new("/proc/self")))
}

fn kilobytes(path: &str, field: &str) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    let line = text.lines().find(|line| line.starts_with(field))?;
    Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stats_are_there_on_linux() {
        assert!(resident_bytes().unwrap() > 100_000);
        assert!(machine_bytes().unwrap() >= resident_bytes().unwrap());
        assert!((10_000..resident_bytes().unwrap()).contains(&(own_resident_bytes().unwrap() as u64)));
    }
}
