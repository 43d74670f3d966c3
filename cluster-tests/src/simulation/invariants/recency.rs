//! The leader knows the exact order in which items were used: of the items that may be evicted, the one that was read
//! longest ago is evicted first.

use super::{Evidence, Invariant, holder_of};
use crate::linearizability::{Outcome, StringOutput};
use crate::simulation::client::KeyKind;
use crate::simulation::run::leaders;
use larder_keyspace::{EvictionGroup, EvictionPolicy};

pub struct Recency;

impl Invariant for Recency {
    fn name(&self) -> &'static str {
        "the order of use at the leader"
    }

    fn finish(&mut self, evidence: &Evidence<'_>) -> Result<(), String> {
        let present = leaders(evidence.nodes);
        // A successor knows the order only roughly.
        for (id, (no, _)) in evidence.stable.iter().filter(|(id, leader)| present.get(id) == Some(leader)) {
            let Some(leader) = evidence.nodes.iter().find(|node| node.member.me.node == *no) else { continue };
            // The keys that the final reads found, in the order in which they were read.
            let expected: Vec<&str> = evidence
                .commands
                .iter()
                .filter(|command| command.connection == evidence.last_connection)
                .filter(|command| KeyKind::of(&command.key) == KeyKind::Bulky)
                .filter(|command| holder_of(&command.key, evidence.metadata) == *id)
                .filter(|command| matches!(command.outcome, Outcome::Ok(StringOutput::Value(Some(_)))))
                .map(|command| command.key.as_str())
                .collect();
            let mut found = Vec::new();
            leader.member.routes.partitions().by_id(*id).lock().keyspace.victims_of(
                EvictionGroup::Under(EvictionPolicy::VolatileLru),
                &mut |victim| {
                    found.extend(std::str::from_utf8(victim.key).ok().map(str::to_owned));
                    true
                },
            );
            // A write whose outcome is unknown may take effect after the final reads.
            let may_change = |key: &str| {
                evidence
                    .commands
                    .iter()
                    .any(|command| command.key == key && matches!(command.outcome, Outcome::Unknown))
            };
            found.retain(|key| key.starts_with(KeyKind::Bulky.prefix()) && !may_change(key));
            // Some may have been evicted since they were read.
            let expected: Vec<&str> =
                expected.into_iter().filter(|key| found.iter().any(|other| other == key)).collect();
            if found != expected {
                return Err(format!("partition {id}: read as {expected:?}, to be evicted as {found:?}"));
            }
        }
        Ok(())
    }
}
