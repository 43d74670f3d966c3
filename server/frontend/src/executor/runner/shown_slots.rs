//! Commands without keys at the cluster port. They cover the slots that are shown there, wherever their keys are, so
//! that a client that asks every master meets each key once, also during a split or merge.

use super::Runner;
use super::redirects::ClusterView;
use bytes::BytesMut;
use larder_base::ids::PartitionId;
use larder_base::slot_set::SlotSet;
use larder_commands::generic::flush::FLUSH_SLOTS;
use larder_dispatch::batch::{Delivery, Failure};
use larder_dispatch::rejection::Rejection;
use larder_engine::exec::encoded_batch;
use larder_engine::internal::transaction::reads::string_of;
use larder_engine::spec::lookup::CommandEntry;
use larder_keyspace::key_map::KeyMap;
use larder_protocol::{Args, ReplyBuffer, Slot, scan};
use std::ops::Range;

/// The slots of a port, and the partitions that may have their keys.
pub(super) struct ShownSlots {
    pub slots: SlotSet,
    /// In order.
    pub partitions: Vec<PartitionId>,
    /// Those of them that may have keys of other slots, too.
    pub shared: Vec<PartitionId>,
}

impl ShownSlots {
    /// `ranges` are all shown ranges, each with whether it belongs to the port.
    fn new(ranges: &[(Range<Slot>, bool)], map: &KeyMap) -> Self {
        let may_have = |id: PartitionId, is_own: bool| {
            let mut wanted = ranges.iter().filter(|(_, own)| *own == is_own).map(|(range, _)| range);
            let has_any_slot = map.is_single
                || map.layouts().any(|layout| layout.has_rule_for(id))
                || map.pins.values().any(|other| *other == id);
            wanted.any(|wanted| {
                let mut held = map.layouts().filter_map(|layout| layout.slots.range_of(id));
                has_any_slot || held.any(|held| held.start < wanted.end && wanted.start < held.end)
            })
        };
        let holders = map.partitions().into_iter().filter(|id| map.holder(*id) == *id);
        let partitions: Vec<PartitionId> = holders.filter(|id| may_have(*id, true)).collect();
        let shared = partitions.iter().copied().filter(|id| may_have(*id, false)).collect();
        let slots = ranges.iter().filter(|(_, is_own)| *is_own).map(|(range, _)| range.clone()).collect();
        Self { slots, partitions, shared }
    }

    /// Includes all partitions, since this node's map may be outdated by the time that they answer.
    pub fn widen(&mut self, map: &KeyMap) {
        self.partitions = (0..map.partition_count()).map(PartitionId).collect();
        self.shared.clone_from(&self.partitions);
    }

    /// Removes the keys of other slots from the list in `out` from `mark` on. An error stays.
    pub fn filter_list(&self, mark: usize, out: &mut ReplyBuffer) {
        let Ok(elements) = scan::elements(&out.as_slice()[mark..]) else { return };
        let (mut keys, mut count) = (out.nested(), 0);
        for element in elements.flatten().filter(|element| self.has_encoded(element)) {
            keys.raw(element);
            count += 1;
        }
        out.truncate(mark);
        out.array_header(count);
        out.append(keys);
    }

    /// Whether a key, as a reply has it, is in these slots.
    pub fn has_encoded(&self, key: &[u8]) -> bool {
        string_of(key).is_some_and(|key| self.slots.has_key(key))
    }

    /// The slots that a cluster client sees at its port, or has seen there less than `age_ns` ago. `None` if those are
    /// the slots of whole partitions by definition.
    pub fn of(runner: &Runner, age_ns: u64) -> Option<Self> {
        let ClusterView { topology, here, .. } = runner.cluster.as_deref()?;
        let is_own =
            |slot| topology.has_slot(*here, slot) || topology.had_slot(*here, slot, age_ns, runner.cached.now.boot_ns);
        let ranges = topology.shards.ranges.as_ref()?.ranges().into_iter();
        let ranges: Vec<_> = ranges.map(|(range, _)| (range.clone(), is_own(range.start))).collect();
        Some(Self::new(&ranges, &runner.cached.map))
    }

    /// Runs FLUSHALL or FLUSHDB on the port's slots in its shared partitions. Returns false after writing an error.
    pub async fn flush_shared(
        &self,
        runner: &mut Runner,
        entry: &CommandEntry,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<bool, Rejection> {
        let (mut bytes, options) = (BytesMut::new(), runner.options_for(entry));
        let words: Vec<&[u8]> =
            [self.slots.as_bytes(), entry.spec.name.as_bytes()].into_iter().chain(args.iter().skip(1)).collect();
        encoded_batch::encode_words(&mut bytes, &FLUSH_SLOTS, options, words.iter().copied());
        let router = &runner.dispatcher.router;
        let steps: Vec<_> = self.shared.iter().map(|id| router.step(*id, bytes.clone(), runner.client_id)).collect();
        self.shared.iter().for_each(|id| runner.written.mark(*id));
        runner.recorder.stop();
        let deliveries = router.deliver_all(&steps, runner.dispatcher.now()).await;
        runner.read_clocks();
        let has_effect =
            deliveries.iter().any(|it| matches!(it, Delivery::Applied(all) if all.bytes.starts_with(b"+")));
        for (delivery, id) in deliveries.into_iter().zip(&self.shared) {
            let failure = match delivery {
                Delivery::Applied(replies) if replies.bytes.starts_with(b"+") => continue,
                Delivery::Applied(replies) => {
                    out.raw(&replies.bytes);
                    return Ok(false);
                }
                Delivery::Failed(failure) if !has_effect => failure,
                Delivery::Failed(_) | Delivery::Dirty => Failure::Uncertain,
            };
            return Err(runner.dispatcher.router.rejection(failure, runner.cached.map.first_slot(*id)));
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::layout::{Layout, Pattern};
    use larder_keyspace::key_map::Migration;

    /// The partitions of the port with the upper half of the slots, and those that it shares.
    fn upper_half(map: &KeyMap) -> [Vec<u16>; 2] {
        let shown = ShownSlots::new(&[(0..8192, false), (8192..16384, true)], map);
        [shown.partitions, shown.shared].map(|ids| ids.into_iter().map(|id| id.0).collect())
    }

    #[test]
    fn a_port_asks_every_partition_that_may_have_its_keys() {
        let (mut map, mut split) = (KeyMap::initial(1, Default::default()), Layout::initial(1));
        assert_eq!(upper_half(&map), [vec![0], vec![0]]);
        [(4096, 1), (8192, 2)].into_iter().for_each(|(first, id)| split.slots.split_at(first, PartitionId(id)));
        map.migrations.push(Migration { layout: split.clone(), cursor: (PartitionId(0), 0) });
        assert_eq!(upper_half(&map), [vec![0, 2], vec![0]]);
        (map.layout, map.migrations) = (split, Vec::new());
        assert_eq!(upper_half(&map), [vec![2], vec![]]);
        map.layout.rules.push((Pattern::prefix(b"queue:"), PartitionId(3)));
        map.pins.insert(b"large".into(), PartitionId(0));
        assert_eq!(upper_half(&map), [vec![0, 2, 3], vec![0, 3]]);
        let switched = KeyMap { is_single: true, ..KeyMap::initial(12, Default::default()) };
        assert_eq!(upper_half(&switched), [vec![0], vec![0]]);
    }
}
