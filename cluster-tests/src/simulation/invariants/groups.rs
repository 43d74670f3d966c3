//! A command on several keys takes effect as a whole, at one instant, or not at all. So an element that moves between
//! queues is delivered once.

use super::{Evidence, Invariant, fits, is_covered};
use crate::simulation::extras::TAGS;
use crate::simulation::groups::Group;

pub struct Groups;

impl Invariant for Groups {
    fn name(&self) -> &'static str {
        "commands on several keys are atomic"
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        if TAGS.iter().all(|tag| is_covered(tag, evidence)) {
            for (group, operations) in evidence.groups.keys() {
                fits(&Group, operations, evidence).map_err(|reason| format!("{group}: {reason}"))?;
            }
        }
        Ok(())
    }
}
