//! Each key is linearizable: the replies fit some order of the commands that respects real time. A command of unknown
//! outcome took effect once, at any time after it was sent, or never.

use super::{Evidence, Invariant, fits, history, kept};
use crate::linearizability::StringKey;

pub struct Linearizable;

impl Invariant for Linearizable {
    fn name(&self) -> &'static str {
        "linearizable"
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        for (key, commands) in kept(evidence) {
            fits(&StringKey, &history(&commands), evidence).map_err(|reason| format!("{key}: {reason}"))?;
        }
        Ok(())
    }
}
