//! A transaction takes effect as a whole, at one instant, or not at all; under WATCH only if no watched key has
//! changed.

use super::{Evidence, Invariant, fits, is_covered};
use crate::linearizability::Pair;
use crate::simulation::transactions::keys;

pub struct Transactions;

impl Invariant for Transactions {
    fn name(&self) -> &'static str {
        "transactions are whole"
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        let covers = |pair: &str| <[String; 2]>::from(keys(pair)).iter().all(|key| is_covered(key, evidence));
        for (pair, operations) in evidence.pairs.keys().filter(|(pair, _)| covers(pair)) {
            fits(&Pair, operations, evidence).map_err(|reason| format!("{pair}: {reason}"))?;
        }
        Ok(())
    }
}
