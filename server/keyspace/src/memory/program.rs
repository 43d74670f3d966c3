//! Takes the code that only started the node out of its resident memory.

use std::ops::Range;

/// Unmaps the pages of the program's code and constants. They stay in the page cache, and those that are used again
/// return with a minor fault.
#[expect(unsafe_code, reason = "`madvise` takes raw addresses")]
pub fn release_program_pages() {
    #[cfg(target_os = "linux")]
    {
        use rustix::mm::{Advice, madvise};
        let (Ok(maps), Ok(program)) = (std::fs::read_to_string("/proc/self/smaps"), std::env::current_exe()) else {
            return;
        };
        for range in clean_mappings(&maps, &program.to_string_lossy()) {
            let start = std::ptr::without_provenance_mut(range.start);
            // SAFETY: the range is a read-only mapping of the program's file without changed pages. It lasts as long as
            // the process, and reads the same afterwards. If the system refuses, the pages stay resident.
            let _ = unsafe { madvise(start, range.len(), Advice::LinuxDontNeed) };
        }
    }
}

/// The read-only mappings of `file` in which no page differs from it, as those with relocations do.
fn clean_mappings(smaps: &str, file: &str) -> Vec<Range<usize>> {
    let (mut clean, mut current) = (Vec::new(), None);
    for line in smaps.lines() {
        let mut words = line.split_whitespace();
        match (words.next(), words.next()) {
            (Some("Anonymous:" | "Swap:"), Some(kilobytes)) if kilobytes != "0" => current = None,
            (Some("VmFlags:"), _) => clean.extend(current.take()),
            (Some(range), Some("r--p" | "r-xp")) if line.ends_with(file) => {
                let address = |text| usize::from_str_radix(text, 16).ok();
                current = range.split_once('-').and_then(|(start, end)| Some(address(start)?..address(end)?));
            }
            _ => {}
        }
    }
    clean
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unchanged_mappings_of_the_program_are_released() {
        let mapping = |start: usize, mode: &str, file: &str, (anonymous, swap): (u32, u32)| {
            let head = format!("{start:x}-{:x} {mode} 00000000 fe:00 7     {file}", start + 4096);
            format!("{head}\nRss: 4 kB\nAnonymous: {anonymous} kB\nSwap: {swap} kB\nVmFlags: rd mr\n")
        };
        let smaps = [
            mapping(0x1000, "r--p", "/bin/larder", (0, 0)),
            mapping(0x2000, "r-xp", "/bin/larder", (0, 0)),
            mapping(0x3000, "r--p", "/bin/larder", (4, 0)),
            mapping(0x4000, "r--p", "/bin/larder", (0, 4)),
            mapping(0x5000, "rw-p", "/bin/larder", (0, 0)),
            mapping(0x6000, "r-xp", "/lib/libc.so.6", (0, 0)),
        ];
        assert_eq!(clean_mappings(&smaps.concat(), "/bin/larder"), [0x1000..0x2000, 0x2000..0x3000]);
        release_program_pages();
    }
}
