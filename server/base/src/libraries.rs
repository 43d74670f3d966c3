//! The function libraries of a cluster, as the metadata group keeps them.

use crate::shared_map::{Changes, Footprint, SharedMap};
use crate::text::Text;
use serde::{Deserialize, Serialize};

/// The maximum total size of all libraries, since every node stores them.
pub const BYTES_MAX: usize = 4 * 1024 * 1024;

/// The code of the libraries, by name.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Libraries {
    /// Grows by one with every change.
    pub version: u64,
    pub texts: SharedMap<Text>,
}

impl Footprint for Text {
    /// The name of a library is part of its code.
    fn bytes(&self, _name: &[u8]) -> usize {
        self.0.len()
    }
}

/// The difference between one version of the libraries and the next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LibrariesChange {
    /// The version that results.
    pub version: u64,
    /// The libraries that were loaded; `None` for those that were deleted.
    pub texts: Changes<Text>,
}

impl Libraries {
    /// Whether there never were any.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    pub fn change_from(&self, before: &Self) -> LibrariesChange {
        LibrariesChange { version: self.version, texts: self.texts.changes_from(&before.texts) }
    }

    /// Applies a change, unless that was done just before. Returns false, and changes nothing, if it was made for
    /// another version.
    pub fn apply(&mut self, change: LibrariesChange) -> bool {
        if change.version != self.version + 1 {
            return change.version == self.version && self.texts.has(&change.texts);
        }
        self.version = change.version;
        self.texts.apply(change.texts);
        true
    }
}
