//! A cluster that tolerates the loss of keys may miss, but never returns a value that was replaced or deleted before
//! the read began.

use super::{Evidence, Invariant};
use crate::linearizability::{Outcome, StringInput, StringOutput};

pub struct StaleValues;

impl Invariant for StaleValues {
    fn name(&self) -> &'static str {
        "a lost key is a miss, never a stale value"
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        for read in evidence.commands.iter().filter(|_| evidence.metadata.tolerates_loss()) {
            let Outcome::Ok(StringOutput::Value(Some(value))) = &read.outcome else { continue };
            let mut writes = evidence.commands.iter().filter(|write| {
                write.key == read.key
                    && matches!(write.outcome, Outcome::Ok(StringOutput::Done | StringOutput::Integer(_)))
            });
            // A write whose outcome is unknown may have taken effect at any time.
            let Some(source) = writes.clone().find(|write| write.input == StringInput::Set(value.clone())) else {
                continue;
            };
            if let Some(later) =
                writes.find(|write| source.returned_ns < write.invoked_ns && write.returned_ns < read.invoked_ns)
            {
                return Err(format!("{read:?} comes after {later:?}"));
            }
        }
        Ok(())
    }
}
