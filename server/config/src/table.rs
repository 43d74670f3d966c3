//! The table of settings, by subject.

mod addresses;
mod clients;
mod cluster;
mod collections;
mod memory;
mod reporting;
mod security;
mod sentinel;
mod storage;

use super::redis;
use super::setting::Setting;

/// Eviction policies: Redis's, three that weigh size against use, and the default.
pub const POLICIES: &[&str] = &[
    "volatile-lru",
    "volatile-lfu",
    "volatile-gdsf",
    "volatile-random",
    "volatile-ttl",
    "volatile-lrm",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-gdsf",
    "allkeys-random",
    "allkeys-lrm",
    "allkeys-auto",
    CACHE_LRU,
    NO_EVICTION,
];

/// The policy that spares what looks like the only copy of something.
pub const CACHE_LRU: &str = "cache-lru";

/// The policy that evicts nothing.
pub const NO_EVICTION: &str = "noeviction";

/// In the order of `--help`: Larder's own, then those of Redis that it does not need.
const SUBJECTS: [&[Setting]; 10] = [
    addresses::SETTINGS,
    storage::SETTINGS,
    cluster::SETTINGS,
    memory::SETTINGS,
    clients::SETTINGS,
    security::SETTINGS,
    sentinel::SETTINGS,
    reporting::SETTINGS,
    collections::SETTINGS,
    redis::SETTINGS,
];

const COUNT: usize = {
    let (mut count, mut subject) = (0, 0);
    while subject < SUBJECTS.len() {
        count += SUBJECTS[subject].len();
        subject += 1;
    }
    count
};

/// Every setting.
pub const SETTINGS: &[Setting] = &{
    let mut all = [SUBJECTS[0][0]; COUNT];
    let (mut subject, mut row, mut at) = (0, 0, 0);
    while at < COUNT {
        if row == SUBJECTS[subject].len() {
            (subject, row) = (subject + 1, 0);
        }
        all[at] = SUBJECTS[subject][row];
        (row, at) = (row + 1, at + 1);
    }
    all
};

/// A setting that exists: `setting!("port")` with another name does not compile.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SettingName(usize);

impl SettingName {
    /// The setting of this name.
    ///
    /// # Panics
    /// If there is none. [`setting!`](crate::setting) calls it when the program is compiled.
    pub const fn of(name: &str) -> Self {
        let mut at = 0;
        while at < SETTINGS.len() {
            if equals(SETTINGS[at].name.as_bytes(), name.as_bytes()) {
                return Self(at);
            }
            at += 1;
        }
        panic!("no such setting")
    }

    /// Its index in the table.
    pub fn index(self) -> usize {
        self.0
    }

    pub fn row(self) -> &'static Setting {
        &SETTINGS[self.0]
    }
}

impl std::fmt::Display for SettingName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(SETTINGS[self.0].name)
    }
}

const fn equals(one: &[u8], other: &[u8]) -> bool {
    let mut at = 0;
    while at < one.len() && at < other.len() && one[at] == other[at] {
        at += 1;
    }
    at == one.len() && at == other.len()
}

/// The name of a setting, checked when the program is compiled.
#[macro_export]
macro_rules! setting {
    ($name:literal) => {
        const { $crate::SettingName::of($name) }
    };
}

/// The setting called `name`, in any case.
pub fn find(name: &str) -> Option<(usize, &'static Setting)> {
    SETTINGS.iter().enumerate().find(|(_, setting)| setting.names().any(|other| other.eq_ignore_ascii_case(name)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::value;

    #[test]
    fn names_are_unique_and_defaults_are_canonical() {
        for (index, setting) in SETTINGS.iter().enumerate() {
            setting.names().for_each(|name| assert_eq!(find(name).unwrap().0, index));
            if setting.default.is_empty() {
                continue;
            }
            assert_eq!(value::parse(setting, setting.default).as_deref(), Ok(setting.default), "{}", setting.name);
        }
    }
}
