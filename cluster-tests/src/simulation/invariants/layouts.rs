//! In a settled cluster, every replica's keys are either in its own partition or merged with the others. A replica
//! stuck in between would hold unused items and would never be checkpointed. For the same reason, it has no key that
//! its partition does not own.

use super::{Evidence, Invariant};

pub struct Layouts;

impl Invariant for Layouts {
    fn name(&self) -> &'static str {
        "partitions are fully merged or split"
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        for id in evidence.stable.keys() {
            for node in evidence.nodes {
                let extent = node.member.routes.partitions().by_id(*id).extent();
                let (state, mut strays) = (node.member.routes.partitions().by_id(*id).lock(), Vec::new());
                state.keyspace.each_key(0, &mut |key| {
                    strays.extend((!state.keyspace.owns(key)).then(|| key.escape_ascii().to_string()))
                });
                if !strays.is_empty() {
                    return Err(format!("partition {id} has keys of others: {strays:?}"));
                }
                if extent.is_in_transit() {
                    return Err(format!("partition {id} at node {} is {extent:?}", node.member.me.node));
                }
            }
        }
        Ok(())
    }
}
