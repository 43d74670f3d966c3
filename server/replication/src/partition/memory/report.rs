//! Memory reports: what a node tells the nodes of its other replicas about its limit and its data. They travel behind
//! AppendEntries requests and their replies.

use crate::raft::codec::{Decoded, Reader};
use bytes::{BufMut, BytesMut};
use larder_base::clock::Tick;
use larder_base::ids::PartitionId;

/// The first byte of a report.
const NONE: u8 = 0;
const PLAIN: u8 = 1;
/// From [`MEMORY_CEILING`](larder_base::feature_level::FeatureLevel::MEMORY_CEILING) on, below which no node has a
/// `container_room`.
const WITH_CONTAINER: u8 = 2;

const REPLICA_BYTES: usize = 2 + 3 * 8;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct MemoryReport {
    /// The most data that the node can hold; `None` without a limit.
    pub data_limit: Option<usize>,
    /// By how much the data may grow in the node's container. No key is evicted for it.
    pub container_room: Option<isize>,
    /// As in [`Room`](super::account::Room).
    pub reserve: usize,
    pub demand: usize,
    pub surplus: usize,
    /// Whether compression is about to free memory there.
    pub is_compressing: bool,
    /// Whether the node is full, and has nothing to evict.
    pub is_exhausted: bool,
    /// In the order of their partitions. If the node knows of no limit anywhere, only those that wait for a sibling.
    pub replicas: Vec<ReportedReplica>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReportedReplica {
    pub partition: PartitionId,
    /// The last entry that its items contain; 0 if it has no usable items, and `bytes` says nothing.
    pub index: u64,
    pub bytes: usize,
    /// The last access of its next LRU victim; 0 if the receiver does not need it.
    pub oldest: Tick,
}

impl MemoryReport {
    /// Its encoded length.
    pub fn bytes(&self) -> usize {
        3 + self.container_room.map_or(0, |_| 8) + 4 * 8 + 4 + REPLICA_BYTES * self.replicas.len()
    }

    pub fn write(report: Option<&Self>, out: &mut BytesMut) {
        let Some(report) = report else { return out.put_u8(NONE) };
        out.reserve(report.bytes());
        let form = if report.container_room.is_some() { WITH_CONTAINER } else { PLAIN };
        out.put_slice(&[form, report.is_compressing.into(), report.is_exhausted.into()]);
        report.container_room.into_iter().for_each(|room| out.put_i64_le(room as i64));
        for bytes in [report.data_limit.unwrap_or(usize::MAX), report.reserve, report.demand, report.surplus] {
            out.put_u64_le(bytes as u64);
        }
        out.put_u32_le(report.replicas.len() as u32);
        for replica in &report.replicas {
            out.put_u16_le(replica.partition.0);
            [replica.index, replica.bytes as u64, replica.oldest].into_iter().for_each(|it| out.put_u64_le(it));
        }
    }

    pub fn read(from: &mut Reader) -> Decoded<Option<Self>> {
        let form = from.u8()?;
        if form == NONE {
            return Ok(None);
        }
        let (is_compressing, is_exhausted) = (from.u8()? != 0, from.u8()? != 0);
        let container_room = if form == WITH_CONTAINER { Some(from.u64()? as isize) } else { None };
        let data_limit = Some(from.u64()? as usize).filter(|bytes| *bytes != usize::MAX);
        let (reserve, demand, surplus) = (from.u64()? as usize, from.u64()? as usize, from.u64()? as usize);
        let mut replicas = Vec::new();
        for _ in 0..from.count(REPLICA_BYTES)? {
            let (partition, index) = (PartitionId(from.u16()?), from.u64()?);
            replicas.push(ReportedReplica { partition, index, bytes: from.u64()? as usize, oldest: from.u64()? });
        }
        Ok(Some(Self { data_limit, container_room, reserve, demand, surplus, is_compressing, is_exhausted, replicas }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_reads_back_unless_it_is_cut() {
        let replicas = vec![ReportedReplica { partition: PartitionId(5), index: 6, bytes: 7, oldest: 8 }];
        let (data_limit, is_compressing, is_exhausted) = (Some(1), true, false);
        let full = MemoryReport {
            data_limit,
            container_room: Some(-9),
            reserve: 2,
            demand: 3,
            surplus: 4,
            is_compressing,
            is_exhausted,
            replicas,
        };
        for report in [None, Some(MemoryReport::default()), Some(full)] {
            let mut out = BytesMut::new();
            MemoryReport::write(report.as_ref(), &mut out);
            let bytes = out.freeze();
            assert!((0..bytes.len()).all(|end| MemoryReport::read(&mut Reader(bytes.slice(..end))).is_err()));
            assert_eq!(MemoryReport::read(&mut Reader(bytes)), Ok(report));
        }
    }
}
