//! Rebalancing terminates: left alone, a cluster settles with every partition on the replicas that it should have, and
//! every key can be read.

use super::{Evidence, Invariant};

pub struct Moves;

impl Invariant for Moves {
    fn name(&self) -> &'static str {
        "rebalancing terminates"
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        evidence.unsettled.map_or(Ok(()), |reason| Err(reason.to_owned()))
    }
}
