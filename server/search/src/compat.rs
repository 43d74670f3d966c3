//! What is kept for nodes of version 0.4.
//!
//! The client's node and each partition parse a command by themselves, and must arrive at the same plan. So until the
//! upgrade is finished, all parse it as version 0.4 does:
//!
//! - single quotes make a phrase in dialect 1, and a hyphen joins two words;
//! - LIMIT and SORTBY run in the order in which they are written;
//! - VECTOR_RANGE does not order the results;
//! - division by zero is infinite, and arithmetic on text is null;
//! - a cursor holds the content of all its rows;
//! - what 0.4 does not know is refused.

use crate::{Error, Result};
use larder_base::feature_level::FeatureLevel;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Grammar {
    Previous,
    #[default]
    Current,
}

impl Grammar {
    pub fn of(level: FeatureLevel) -> Self {
        if level >= FeatureLevel::SEARCH_FIELDS { Self::Current } else { Self::Previous }
    }

    pub fn is_current(self) -> bool {
        self == Self::Current
    }

    /// Refuses something that version 0.4 does not know.
    pub fn require_current(self, what: &str) -> Result<()> {
        match self {
            Self::Current => Ok(()),
            Self::Previous => Err(Error(format!("ERR {what} is not supported until all nodes run version 0.5"))),
        }
    }
}
