//! Strict serializability: transactions on any keys take effect one after the other, each between its request and its
//! reply.

use super::{Evidence, Invariant, is_covered};
use crate::serializability::check;

pub struct Serializable;

impl Invariant for Serializable {
    fn name(&self) -> &'static str {
        "transactions have an order"
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        let mut keys = evidence.transactions.iter().flat_map(|transaction| &transaction.steps).map(|step| step.key());
        if keys.all(|key| is_covered(key, evidence)) { check(evidence.transactions) } else { Ok(()) }
    }
}
