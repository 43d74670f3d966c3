//! In a settled cluster, every replica's keys are either in its own partition or merged with the others. A replica
//! stuck in between would hold unused items and would never be checkpointed.

use super::{Evidence, Invariant};

pub struct Layouts;

impl Invariant for Layouts {
    fn name(&self) -> &'static str {
        "partitions are fully merged or split"
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        for id in evidence.stable {
            for node in evidence.nodes {
                let extent = node.member.routes.partitions()[id.index()].extent();
                if extent.is_in_transit() {
                    return Err(format!("partition {id} at node {} is {extent:?}", node.member.me.node));
                }
            }
        }
        Ok(())
    }
}
