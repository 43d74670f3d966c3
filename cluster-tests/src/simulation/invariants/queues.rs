//! An element that was pushed to a queue is popped once and in order, whichever client waits for it at whichever node;
//! and waiting clients are served in order of arrival.

use super::{Evidence, Invariant, fits, is_covered};
use crate::linearizability::Queue;

pub struct Queues;

impl Invariant for Queues {
    fn name(&self) -> &'static str {
        "elements are popped once"
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        for (key, operations) in evidence.queues.keys().filter(|(key, _)| is_covered(key, evidence)) {
            fits(&Queue, operations, evidence).map_err(|reason| format!("{key}: {reason}"))?;
        }
        evidence.line.map_or(Ok(()), |reason| Err(reason.to_owned()))
    }
}
