//! A follower with a usable read lease knows of every entry that any replica has applied. It is also a voter: a
//! leader that restarts has forgotten its grants, and waits only for the voters.

use super::{Invariant, Scene};
use crate::simulation::runtime::{MachineClock, current};

pub struct ReadLeases;

impl Invariant for ReadLeases {
    fn name(&self) -> &'static str {
        "holders of read leases miss no entry"
    }

    fn inspect(&mut self, scene: &Scene<'_>) -> Result<(), String> {
        for node in scene.nodes.iter() {
            let boot_ns = current().clock_of(node.pid, MachineClock::boot_ns);
            for holder in node.member.replicas.groups() {
                let Some(known) = holder.partition().lock().leased_index(boot_ns) else { continue };
                let id = holder.partition().id();
                for other in scene.nodes.iter().filter_map(|other| other.member.replicas.group(id)) {
                    let applied = other.partition().last_applied().map_or(0, |id| id.index);
                    let is_current = other.leads() && other.term() >= holder.term();
                    let is_removed = is_current && !other.voters().0.contains(&holder.replica());
                    if other.generation() == holder.generation() && (applied > known || is_removed) {
                        let (holder, other) = (holder.replica(), other.replica());
                        return Err(match is_removed {
                            true => format!("partition {id}: {other:?} has removed {holder:?}, which has a read lease"),
                            false => {
                                format!("partition {id}: {holder:?} knows of {known}, {other:?} has applied {applied}")
                            }
                        });
                    }
                }
            }
        }
        Ok(())
    }
}
