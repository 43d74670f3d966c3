//! Decides whether the node uses huge pages. On a small node, 2 MiB pages that are hardly touched would make up most of
//! its memory. On a large one they save time, since a random access often waits for the page table, too. A memory limit
//! applies to what is resident, and a node can keep to a small one only without huge pages.
//!
//! The allocator asks the kernel for huge pages wherever it can. A node forbids them to itself when it starts
//! (redis-server does so for its whole life), and allows them once it has enough data.

/// Dataset size from which huge pages gain more than partly used pages waste.
const WORTH_BYTES: u64 = 64 * 1024 * 1024;
/// A memory limit must be at least this high: two or three huge pages of each partition may hardly be touched.
const WORTH_LIMIT_BYTES: u64 = 1024 * 1024 * 1024;

/// Forbids huge pages. Must be called before much memory is used.
pub(super) fn forbid() {
    set_forbidden(true);
}

/// Allows huge pages, for memory that is used from now on, once there is enough data and the limit (0: none) is not too
/// low. Forbids them again if the limit has become too low. `allowed` is the state so far; returns the new one.
pub(super) fn update(allowed: bool, data_bytes: u64, limit_bytes: u64) -> bool {
    let worth = are_worthwhile(allowed, data_bytes, limit_bytes);
    if worth != allowed {
        set_forbidden(!worth);
    }
    worth
}

fn are_worthwhile(allowed: bool, data_bytes: u64, limit_bytes: u64) -> bool {
    (allowed || data_bytes >= WORTH_BYTES) && (limit_bytes == 0 || limit_bytes >= WORTH_LIMIT_BYTES)
}

/// Only Linux has transparent huge pages.
#[cfg(not(target_os = "linux"))]
fn set_forbidden(_: bool) {}

#[cfg(target_os = "linux")]
fn set_forbidden(forbidden: bool) {
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(forbidden) {
        larder_base::debug!(%error, forbidden, "cannot change the transparent huge page setting");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_pages_need_enough_data_and_a_high_limit() {
        for (allowed, data, limit, expected) in [
            (false, 0, 0, false),
            (false, WORTH_BYTES, 0, true),
            (true, 0, 0, true),
            (false, WORTH_BYTES, WORTH_LIMIT_BYTES - 1, false),
            (true, WORTH_BYTES, WORTH_LIMIT_BYTES - 1, false),
            (false, WORTH_BYTES, WORTH_LIMIT_BYTES, true),
        ] {
            assert_eq!(are_worthwhile(allowed, data, limit), expected, "{allowed} {data} {limit}");
        }
    }
}
