//! The description of a setting, and constructors for rows of the settings table.

use super::live::Live;

/// The type of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A number of bytes with Redis's units (`100mb`, `1gb`, `2k`), within these bounds.
    Bytes(u64, u64),
    /// A number of bytes, or a percentage of `maxmemory`: `5%`.
    BytesOrPercent,
    /// A number of bytes, or a percentage of the node's memory: `75%`.
    BytesOrShare,
    /// File permissions in octal: `770`.
    Mode,
    /// An integer within these bounds.
    Integer(i64, i64),
    /// An integer within the first two bounds, which is then clamped to the other two (Redis's `hz`).
    Capped(i64, i64, i64, i64),
    /// `yes` or `no`.
    YesNo,
    /// One of these words.
    OneOf(&'static [&'static str]),
    /// Options of SHUTDOWN, or `default`.
    StopOptions,
    /// Any text.
    Text,
    /// Words: separated by spaces in CONFIG, an array in the file, a flag that may be repeated.
    Words,
    /// A TCP port; 0 picks a free one, unset follows from `port`.
    Port,
    /// HOST:PORT, or nothing.
    HostPort,
    /// Redis's `class hard soft seconds` groups.
    OutputLimits,
    /// Groups of a database, a number of bytes and a policy.
    DatabaseLimits,
    /// Keys, prefixes and presets.
    KeyPatterns,
    /// Pairs of seconds and changes.
    SavePoints,
    /// Addresses and networks.
    Networks,
    /// Redis's letters for classes of keyspace notifications.
    KeyEvents,
    /// A number of bytes, or -1 for no limit.
    BytesOrNever,
}

/// When a setting may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// By CONFIG SET.
    Runtime,
    /// By CONFIG SET, or at a start with an edited file or flag. The metadata group keeps one value for all nodes.
    Shared,
    /// Cluster-wide like `Shared`, but not changeable by CONFIG SET.
    SharedAtStart,
    /// At start only.
    Start,
    /// At start only; CONFIG SET accepts the value that is in force.
    Restart,
    /// Never: it reports a fixed property of Larder, and `doc` gives the reason.
    Fact,
}

impl Change {
    pub fn is_cluster_wide(self) -> bool {
        matches!(self, Self::Shared | Self::SharedAtStart)
    }
}

/// The description of a setting whose value is stored but unused.
pub(super) const NO_EFFECT: &str = "Accepted for compatibility with Redis; has no effect";

/// Checks a value; the error is the reason why it is refused.
type Check = fn(&Live, &str) -> Result<(), String>;

/// One setting.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// Its name in CONFIG, in the file, and, after `--`, on the command line.
    pub name: &'static str,
    pub kind: Kind,
    /// The value if it is not set, in the form that CONFIG GET shows; empty where it follows from other settings.
    pub default: &'static str,
    pub change: Change,
    /// Placeholder for the value in `--help`; settings without one have no flag.
    pub placeholder: Option<&'static str>,
    /// The text for `--help`.
    pub doc: &'static str,
    /// Another name that CONFIG and the file accept for it, from earlier versions of Redis.
    pub alias: Option<&'static str>,
    /// Whether its value is a secret, which MONITOR and SLOWLOG do not show.
    pub is_secret: bool,
    /// Whether it is a text of several words, which Redis takes without quotes around them.
    pub is_line: bool,
    /// Additional validation for CONFIG SET.
    pub check: Option<Check>,
    /// Merges a partial value into the current one, for settings that accept partial values.
    pub merge: Option<fn(&str, &str) -> String>,
}

impl Setting {
    /// The full new value, for settings that accept partial values. `before` is the current value; `None` stands for
    /// the default.
    pub fn completed(&self, before: Option<&str>, given: String) -> String {
        match self.merge {
            Some(merge) => merge(before.unwrap_or(self.default), &given),
            None => given,
        }
    }

    /// Its name and its alias, if any.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        std::iter::once(self.name).chain(self.alias)
    }

    /// Whether Redis takes several values for it, without quotes around them.
    pub fn takes_several(&self) -> bool {
        self.is_list() || self.is_line
    }

    /// Whether it is a Redis setting whose value is stored but unused.
    pub fn has_no_effect(&self) -> bool {
        self.doc == NO_EFFECT
    }

    /// Whether its value is a list of words.
    pub fn is_list(&self) -> bool {
        matches!(
            self.kind,
            Kind::Words
                | Kind::KeyPatterns
                | Kind::SavePoints
                | Kind::Networks
                | Kind::OutputLimits
                | Kind::DatabaseLimits
        )
    }
}

/// A setting without a flag.
pub(super) const fn row(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    change: Change,
    doc: &'static str,
) -> Setting {
    Setting {
        name,
        kind,
        default,
        change,
        placeholder: None,
        doc,
        alias: None,
        is_secret: false,
        is_line: false,
        check: None,
        merge: None,
    }
}

/// One of Larder's own settings.
pub(super) const fn setting(
    name: &'static str,
    kind: Kind,
    default: &'static str,
    change: Change,
    placeholder: &'static str,
    doc: &'static str,
) -> Setting {
    Setting { placeholder: Some(placeholder), ..row(name, kind, default, change, doc) }
}

/// A cluster-wide limit in elements, such as the size of a small collection.
pub(super) const fn count(name: &'static str, default: &'static str, doc: &'static str) -> Setting {
    setting(name, Kind::Integer(0, i64::MAX), default, Change::Shared, "N", doc)
}

/// A cluster-wide limit in bytes, such as the length of an element.
pub(super) const fn length(name: &'static str, default: &'static str, doc: &'static str) -> Setting {
    setting(name, Kind::Bytes(0, i64::MAX as u64), default, Change::Shared, "BYTES", doc)
}

/// Adds an alias to a setting.
pub(super) const fn also(alias: &'static str, setting: Setting) -> Setting {
    Setting { alias: Some(alias), ..setting }
}

/// A setting whose value is a secret.
pub(super) const fn secret(setting: Setting) -> Setting {
    Setting { is_secret: true, ..setting }
}

/// A setting with values that need a feature level.
pub(super) const fn with_later_words(setting: Setting) -> Setting {
    Setting { check: Some(super::later_words::check), ..setting }
}

/// A text of several words.
pub(super) const fn line(setting: Setting) -> Setting {
    Setting { is_line: true, ..setting }
}
