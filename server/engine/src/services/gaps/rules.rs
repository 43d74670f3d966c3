//! Which subscribers a node closes when peers fall silent or crash.
//!
//! | Lasts for the grace period | What may be lost | Closed |
//! |-|-|-|
//! | this node lacks a quorum | anything: it would hear from no witness | all, repeatedly |
//! | a partition's leader is unreachable | its keyspace notifications | their subscribers, repeatedly |
//! | a peer that may have led is silent, or has crashed | what it committed last | see [`Verdict::has_lost_commits`] |
//! | so is most of a partition | the same, and no follower knows the channels | all, once |

use crate::services::witnesses::is_quorum;
use larder_base::ids::NodeNo;
use larder_base::topology::{Owners, Topology};
use std::collections::BTreeMap;

/// Rounds for which a peer may be silent without consequences.
pub const GRACE_ROUNDS: u32 = 8;
/// Rounds after an election by which followers have applied the entries of the former leader.
const APPLY_ROUNDS: u32 = 2;

/// The state of a peer in one round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    Heard,
    Silent,
    /// It has said goodbye. It may run again, out of this node's reach.
    Stopped,
    /// It has come back since the last round as a new process, without a goodbye.
    Crashed,
}

impl Contact {
    fn is_away(self) -> bool {
        matches!(self, Self::Silent | Self::Stopped)
    }
}

/// What a node sees in one round.
pub struct Observation<'a> {
    pub topology: &'a Topology,
    pub contacts: &'a [(NodeNo, Contact)],
    /// See [`Bus::leader_fingerprint`](crate::node::Bus::leader_fingerprint).
    pub leaders: Option<u64>,
    /// Whether a leader has reported that it may not have sent what it committed.
    pub has_unsent_commits: bool,
}

impl Observation<'_> {
    /// `Heard` for this node, and `Silent` for an unknown one.
    fn contact(&self, node: NodeNo) -> Contact {
        let found = self.contacts.iter().find(|(no, _)| *no == node).map(|(_, contact)| *contact);
        found.unwrap_or(if node == self.topology.me { Contact::Heard } else { Contact::Silent })
    }

    fn is_silent(&self, node: NodeNo) -> bool {
        self.contact(node) == Contact::Silent
    }

    /// The partitions that have keys.
    fn partitions(&self) -> impl Iterator<Item = &Owners> {
        self.topology.owners.iter().take(if self.topology.is_single_log { 1 } else { usize::MAX })
    }

    fn is_led(&self, owners: &Owners) -> bool {
        owners.leader.is_some_and(|leader| !self.contact(leader).is_away())
    }

    /// Whether a node and the silent ones are most of a partition's replicas.
    fn completes_majority(&self, node: NodeNo) -> bool {
        self.partitions().filter(|owners| owners.replicas.contains(&node)).any(|owners| {
            2 * owners.replicas.iter().filter(|no| **no == node || self.is_silent(**no)).count() > owners.replicas.len()
        })
    }
}

/// What to do after a round.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Verdict {
    /// This node refuses new messages.
    pub is_cut_off: bool,
    pub closes_all: bool,
    pub closes_key_events: bool,
    /// The messages of recent commits may be lost. This node closes its subscribers of keyspace notifications, and
    /// has all nodes close those of the channels that it has seen in log entries.
    pub has_lost_commits: bool,
    /// The channels of older log entries may be forgotten.
    pub begins_period: bool,
}

/// What is remembered of a peer.
#[derive(Debug, Default)]
struct Peer {
    silent_rounds: u32,
    /// Rounds for which it has been silent or stopped.
    away_rounds: u32,
    /// Rounds since its crash was noticed, for two grace periods.
    crashed_rounds: Option<u32>,
    /// Whether it may have led when it was last heard, or since. Cleared once that is acted on.
    may_have_led: bool,
    /// The same for [`Observation::completes_majority`].
    was_in_majority: bool,
}

impl Peer {
    /// Rounds for which what it had queued has counted as lost.
    fn lost_rounds(&self) -> Option<u32> {
        self.crashed_rounds.max(self.silent_rounds.checked_sub(GRACE_ROUNDS))
    }
}

/// The state between rounds.
#[derive(Debug, Default)]
pub struct Rules {
    peers: BTreeMap<NodeNo, Peer>,
    leaders: Option<u64>,
    /// Rounds since a leader has changed.
    stable_rounds: u32,
    /// Rounds for which each partition with a replica here has had a leader that is heard.
    led_rounds: u32,
    /// Rounds for which some partition may have had a leader that is not heard.
    unled_rounds: u32,
    cut_off_rounds: u32,
    period_rounds: u32,
    /// Rounds since a leader has reported unsent commits, until that is acted on.
    unsent_rounds: Option<u32>,
    /// Whether another report has come meanwhile.
    has_later_report: bool,
}

/// Counts a round if a condition holds, and starts over if not. Returns the count.
fn count(rounds: &mut u32, holds: bool) -> u32 {
    *rounds = if holds { rounds.saturating_add(1) } else { 0 };
    *rounds
}

impl Rules {
    pub fn judge(&mut self, seen: &Observation<'_>) -> Verdict {
        let is_stable = std::mem::replace(&mut self.leaders, seen.leaders) == seen.leaders;
        count(&mut self.stable_rounds, is_stable);
        self.observe_peers(seen);
        self.has_later_report |= seen.has_unsent_commits;
        self.unsent_rounds = match self.unsent_rounds {
            Some(rounds) => Some(rounds + 1),
            None => std::mem::take(&mut self.has_later_report).then_some(0),
        };

        let mut closes_all = self.judge_quorum(seen);

        let lacks_replica = |owners: &Owners| owners.replicas.iter().any(|no| seen.contact(*no).is_away());
        let is_unled = seen.partitions().any(|owners| !seen.is_led(owners) && lacks_replica(owners));
        let closes_key_events = count(&mut self.unled_rounds, is_unled).is_multiple_of(GRACE_ROUNDS) && is_unled;

        let mut own = seen.partitions().filter(|owners| owners.replicas.contains(&seen.topology.me));
        let is_applied = count(&mut self.led_rounds, own.all(|owners| seen.is_led(owners))) > APPLY_ROUNDS
            && self.stable_rounds >= APPLY_ROUNDS;
        let mut has_lost_commits = self.unsent_rounds.take_if(|rounds| is_applied && *rounds >= GRACE_ROUNDS).is_some();
        for peer in self.peers.values_mut() {
            let Some(rounds) = peer.lost_rounds() else { continue };
            // A peer that has crashed may have restarted before its successor was elected.
            let is_due = is_applied && (peer.crashed_rounds.is_none() || rounds >= GRACE_ROUNDS);
            has_lost_commits |= is_due && std::mem::take(&mut peer.may_have_led);
            // By then the peer refuses messages, unless it has witnesses.
            closes_all |= rounds >= GRACE_ROUNDS && std::mem::take(&mut peer.was_in_majority);
        }

        let is_suspect = |peer: &Peer| peer.may_have_led && (peer.silent_rounds > 0 || peer.crashed_rounds.is_some());
        let is_calm = self.unsent_rounds.is_none() && !self.has_later_report && !self.peers.values().any(is_suspect);
        let begins_period = count(&mut self.period_rounds, is_calm).is_multiple_of(GRACE_ROUNDS) && is_calm;
        Verdict { is_cut_off: self.cut_off_rounds > 0, closes_all, closes_key_events, has_lost_commits, begins_period }
    }

    /// Whether all subscribers must be closed, since the nodes that were lost may have been a publisher's quorum.
    fn judge_quorum(&mut self, seen: &Observation<'_>) -> bool {
        let lacks_quorum = |is_lost: &dyn Fn(&Peer) -> bool| {
            let is_lost = |node: NodeNo| self.peers.get(&node).is_some_and(is_lost);
            seen.contacts.iter().any(|(node, _)| is_lost(*node))
                && !is_quorum(seen.topology, |node| !is_lost(node) && seen.contact(node) != Contact::Stopped)
        };
        let is_cut_off = lacks_quorum(&|peer| peer.away_rounds >= GRACE_ROUNDS);
        let has_new_loss = self.peers.values().any(|peer| peer.lost_rounds() == Some(0));
        let has_lost_quorum = has_new_loss && lacks_quorum(&|peer| peer.lost_rounds().is_some());
        count(&mut self.cut_off_rounds, is_cut_off) % GRACE_ROUNDS == 1 || has_lost_quorum
    }

    fn observe_peers(&mut self, seen: &Observation<'_>) {
        // A peer that was removed while it was silent stays until that is acted on.
        self.peers.retain(|node, peer| {
            let is_open = peer.silent_rounds > 0 && (peer.may_have_led || peer.was_in_majority);
            is_open || seen.contacts.iter().any(|(no, _)| no == node)
        });
        seen.contacts.iter().for_each(|(node, _)| _ = self.peers.entry(*node).or_default());
        for (node, peer) in &mut self.peers {
            let (contact, was_lost) = (seen.contact(*node), peer.lost_rounds().is_some());
            let was_silent = peer.silent_rounds >= GRACE_ROUNDS;
            count(&mut peer.silent_rounds, contact == Contact::Silent);
            count(&mut peer.away_rounds, contact.is_away());
            let is_open = peer.may_have_led || peer.was_in_majority;
            let later = peer.crashed_rounds.map(|rounds| rounds + 1).filter(|it| *it < 2 * GRACE_ROUNDS || is_open);
            peer.crashed_rounds = if contact == Contact::Crashed { Some(0) } else { later };
            // A loss is acted on once. A further crash is a new one, unless the peer was silent until then.
            if was_lost && peer.lost_rounds().is_some() && (contact != Contact::Crashed || was_silent) {
                continue;
            }
            if matches!(contact, Contact::Heard | Contact::Stopped) {
                (peer.may_have_led, peer.was_in_majority) = (false, false);
            }
            if contact != Contact::Stopped {
                // This node may not have learned of a short leadership.
                let leads = seen.partitions().any(|owners| owners.leader == Some(*node));
                peer.may_have_led |= leads || self.stable_rounds < GRACE_ROUNDS;
                peer.was_in_majority |= seen.completes_majority(*node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::witnesses::tests::members;
    use Contact::{Crashed, Heard, Silent, Stopped};

    /// Runs node 0 of three through phases: so many rounds with this leader of the only partition, and these states of
    /// the nodes 1 and 2. Returns whose connections the node closes: `a` for all subscribers, `k` for those of keyspace
    /// notifications, and `c` for those of lost commits.
    fn closed(replicas: &[u32], phases: &[(u32, u32, [Contact; 2])]) -> String {
        let (mut rules, mut closed) = (Rules::default(), String::new());
        let settled = (2 * GRACE_ROUNDS, phases[0].1, [Heard; 2]);
        for (rounds, leader, contacts) in [settled].iter().chain(phases) {
            let replicas = replicas.iter().copied().map(NodeNo).collect();
            let owners = vec![Owners { leader: Some(NodeNo(*leader)), replicas }];
            let seen = Observation {
                topology: &Topology { me: NodeNo(0), nodes: members(3), owners, ..Topology::default() },
                contacts: &[(NodeNo(1), contacts[0]), (NodeNo(2), contacts[1])],
                leaders: Some(u64::from(*leader)),
                has_unsent_commits: false,
            };
            for verdict in (0..*rounds).map(|_| rules.judge(&seen)) {
                let letters =
                    [(verdict.closes_all, 'a'), (verdict.closes_key_events, 'k'), (verdict.has_lost_commits, 'c')];
                closed.extend(letters.into_iter().filter(|(holds, _)| *holds).map(|(_, letter)| letter));
            }
        }
        closed
    }

    const ALL: &[u32] = &[0, 1, 2];

    #[test]
    fn short_silences_clean_stops_and_lost_followers_close_nobody() {
        assert_eq!(closed(ALL, &[(GRACE_ROUNDS - 1, 1, [Silent; 2]), (50, 2, [Heard; 2])]), "");
        assert_eq!(closed(ALL, &[(1, 1, [Heard; 2]), (50, 2, [Stopped, Heard]), (50, 1, [Heard; 2])]), "");
        assert_eq!(closed(&[1], &[(GRACE_ROUNDS - 1, 1, [Stopped, Heard]), (50, 1, [Heard; 2])]), "");
        assert_eq!(closed(ALL, &[(50, 2, [Silent, Heard]), (1, 2, [Crashed, Heard]), (50, 1, [Heard; 2])]), "");
    }

    #[test]
    fn a_lost_leader_is_acted_on_once() {
        let back = [(1, 2, [Crashed, Heard]), (50, 2, [Heard; 2])];
        assert_eq!(closed(ALL, &[(2, 1, [Silent, Heard]), (50, 2, [Silent, Heard]), back[0], back[1]]), "c");
        assert_eq!(closed(ALL, &[(1, 1, [Heard; 2]), back[0], back[1]]), "c", "it has restarted at once");
        assert_eq!(closed(&[1], &[(1, 1, [Crashed, Heard]), (50, 1, [Heard; 2])]), "ac", "it had no follower");
    }

    #[test]
    fn subscribers_are_closed_again_while_messages_may_go_missing() {
        assert_eq!(closed(ALL, &[(3 * GRACE_ROUNDS, 1, [Silent, Heard])]), "kkk");
        assert_eq!(closed(&[0], &[(3 * GRACE_ROUNDS, 0, [Silent; 2])]), "aaa");
        assert_eq!(closed(&[0], &[(3 * GRACE_ROUNDS, 0, [Stopped; 2])]), "aaa", "they may run again");
    }

    #[test]
    fn a_publisher_and_its_witness_may_crash_together() {
        assert_eq!(closed(&[0], &[(1, 0, [Crashed, Heard]), (1, 0, [Heard, Crashed]), (50, 0, [Heard; 2])]), "a");
    }
}
