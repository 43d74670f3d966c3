//! Leader announcements: each node tells its peers which partitions it leads, and which of them have lost their
//! majority. This is soft state, which the metadata group does not record.

use super::manager::{Broadcast, MAINTENANCE_PERIOD, ReplicaCell, ReplicaManager};
use bytes::{BufMut, Bytes, BytesMut};
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_base::planted::{Bug, planted};
use larder_replication::partition::{Partition, Role};
use larder_replication::raft::codec::Reader;
use openraft::{AsyncRuntime, Instant};
use std::sync::{Arc, atomic};
use std::time::Duration;

/// Pseudo partition number in leader announcements, for the entry that carries the partition map epoch. No partition
/// has this number.
const ALL_KEYS: u16 = u16::MAX;
/// Another one, for the last entries: each has, in place of a term, a partition whose leader has no majority.
const NO_MAJORITY: u16 = u16::MAX - 1;
/// A partition is down after this time without a sign of its majority, plus the interval of the announcements.
const SILENT_MAX: Duration = Duration::from_millis(3750);
/// A longer time between two turns counts as this much, since this node did not run meanwhile.
const TURN_MAX: Duration = Duration::from_millis(150);
/// A peer can miss an announcement only around a change of the topology. This long after one, repeats slow down.
const SETTLING_TIME: Duration = Duration::from_secs(5);

impl<RT: AsyncRuntime> ReplicaManager<RT> {
    /// Announces the partitions that this node leads to all peers, and updates the local routes. Until a peer learns of
    /// a new leader, its forwarded requests carry a stale term and are refused. Changes are therefore announced
    /// immediately, and repeated periodically for peers that missed a message.
    pub(crate) async fn announce_leaders(self: Arc<Self>, hint: Broadcast) {
        let mut last = Bytes::new();
        let mut announced_at = RT::Instant::now();
        let (mut topology, mut changed_at) = (self.routes.topology(), announced_at);
        loop {
            let until_tick = (self.host.env.until_relaxed_tick)(MAINTENANCE_PERIOD / 4);
            let asleep_at = RT::Instant::now();
            let _ = RT::timeout(until_tick, self.host.roles_changed.notified()).await;
            let slept = asleep_at.elapsed().min(if planted(Bug::OwnPauseIsOutage) { Duration::MAX } else { TURN_MAX });
            let present = self.routes.topology();
            for (index, partition) in self.routes.partitions().iter().enumerate() {
                let is_served = present.owners.get(index).is_none_or(|owners| present.is_served(owners));
                let interval = MAINTENANCE_PERIOD * 5 * if is_served { present.broadcast_slowdown() } else { 1 };
                partition.availability.pass(slept.as_nanos() as u64, (SILENT_MAX + interval).as_nanos() as u64);
            }
            let leader_announcement = self.leader_announcement();
            if leader_announcement != last || !Arc::ptr_eq(&topology, &self.routes.topology()) {
                (topology, changed_at) = (self.routes.topology(), RT::Instant::now());
            }
            let slowdown = if changed_at.elapsed() < SETTLING_TIME { 1 } else { topology.broadcast_slowdown() };
            if leader_announcement != last || announced_at.elapsed() > MAINTENANCE_PERIOD * 5 * slowdown {
                if !leader_announcement.is_empty() {
                    hint(&leader_announcement);
                }
                last = leader_announcement;
                announced_at = RT::Instant::now();
            }
        }
    }

    /// Encodes the partitions that this node leads as `generation: u32, partition: u16, term: u32` each. If keys have
    /// ever been merged, an entry for [`ALL_KEYS`] follows, and then those for [`NO_MAJORITY`]. Also updates the local
    /// routes.
    fn leader_announcement(&self) -> Bytes {
        let (mut out, mut without_majority, now_ns) = (BytesMut::new(), Vec::new(), (self.host.env.boot_ns)());
        for (index, slot) in self.cells().iter().enumerate() {
            let id = PartitionId(index as u16);
            if self.partition(id).is_absent() {
                continue;
            }
            let role = self.partition(id).role();
            let group = slot.group.read().clone();
            let term = group.as_ref().map_or(0, |group| group.term() as u32);
            let generation = slot.generation.load(atomic::Ordering::Acquire) as u32;
            // A replica of the previous generation lives until the next one starts. Its term would outrank the new
            // leader's.
            if group.as_ref().is_some_and(|group| group.generation() < generation) {
                continue;
            }
            match role {
                Role::Solo | Role::Leader => {
                    self.routes.observe_leader(id, term, Some(self.me.node));
                    out.put_u32_le(generation);
                    out.put_u16_le(id.0);
                    out.put_u32_le(term);
                    match self.partition(id).has_node_lease(now_ns) && group.is_none_or(|it| it.has_majority()) {
                        true => self.routes.note_majority(id),
                        false => without_majority.push(id),
                    }
                }
                // An empty replica that waits to be added must not erase the route to the partition's solo leader.
                Role::Follower(None) if term == 0 => {}
                Role::Follower(leader) => {
                    self.routes.observe_leader(id, term, leader);
                }
                Role::Absent => {}
            }
        }
        // Only the leader announces the partition map epoch. Followers may have moved keys slightly earlier, and
        // clients must not be routed there too soon.
        let leads = |first: &&Arc<Partition>| matches!(first.role(), Role::Solo | Role::Leader);
        let map_epoch = self
            .routes
            .partitions()
            .first()
            .filter(leads)
            .map_or(PartitionMapEpoch::default(), |first| first.map_epoch());
        if !map_epoch.is_first() {
            self.routes.observe_map_epoch(map_epoch, (self.host.env.boot_ns)());
            out.put_u32_le(0);
            out.put_u16_le(ALL_KEYS);
            out.put_u32_le(map_epoch.0);
        }
        for id in without_majority {
            out.put_u32_le(0);
            out.put_u16_le(NO_MAJORITY);
            out.put_u32_le(id.0.into());
        }
        out.freeze()
    }

    /// Applies another node's leader announcement to the local routes.
    pub fn on_message(&self, from: NodeNo, body: Bytes) {
        let (mut reader, mut with_majority) = (Reader(body), Vec::new());
        while let (Ok(generation), Ok(partition), Ok(term)) = (reader.u32(), reader.u16(), reader.u32()) {
            let is_current =
                |slot: &ReplicaCell<RT>| u64::from(generation) >= slot.generation.load(atomic::Ordering::Acquire);
            match partition {
                ALL_KEYS => self.routes.observe_map_epoch(PartitionMapEpoch(term), (self.host.env.boot_ns)()),
                NO_MAJORITY => with_majority.retain(|id: &PartitionId| u32::from(id.0) != term),
                _ if self.slots.get(usize::from(partition)).is_some_and(is_current) => {
                    self.routes.observe_leader(PartitionId(partition), term, Some(from));
                    with_majority.push(PartitionId(partition));
                }
                _ => {}
            }
        }
        with_majority.into_iter().for_each(|id| self.routes.note_majority(id));
    }
}
