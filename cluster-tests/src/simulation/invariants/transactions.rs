//! A transaction takes effect as a whole, at one instant, or not at all; under WATCH only if no watched key has
//! changed.

use super::{Evidence, Invariant, fits, is_covered};
use crate::linearizability::Pair;

pub struct Transactions;

impl Invariant for Transactions {
    fn name(&self) -> &'static str {
        "transactions are whole"
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        // The hash tag of a pair's keys is the pair's name.
        for (pair, operations) in evidence.pairs.keys().filter(|(pair, _)| is_covered(pair, evidence)) {
            fits(&Pair, operations, evidence).map_err(|reason| format!("{pair}: {reason}"))?;
        }
        Ok(())
    }
}
