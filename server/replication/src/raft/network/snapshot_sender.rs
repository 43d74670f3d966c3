//! Sends a snapshot to another replica in parts, at a pace that spares clients and keeps up with the writes.

use super::{Kind, PART_TIMEOUT, ReplicaClient, unreachable};
use crate::partition::entry::SnapshotMeta;
use crate::partition::{SnapshotReader, SpeculativeEntry};
use crate::persistence_hooks::checkpoint_reader::ReaderPurpose;
use crate::raft::codec::{Reader, WriteMessage};
use crate::raft::group::discard;
use crate::raft::part_size::{PartSizer, Urgency};
use crate::raft::throttle::OutgoingSnapshot;
use crate::raft::types::{GroupTypes, Vote};
use bytes::{BufMut, BytesMut};
use larder_keyspace::KeyspaceShape;
use openraft::AsyncRuntime;
use openraft::errors::Unreachable;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Once a quarter of the log retention budget is used, the snapshot is sent at full speed and writers are throttled.
const LOG_THROTTLE_DIVISOR: usize = 4;
/// Items that change while a snapshot is sent are saved as they were (pre-images). If more bytes than this wait to be
/// sent, the transfer starts again.
const BACKLOG_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Interval at which a pause between parts checks whether a checkpoint is waiting for the snapshot reader.
const PAUSE_STEP: Duration = Duration::from_millis(100);

impl<RT: AsyncRuntime> ReplicaClient<RT> {
    /// Sends a snapshot as the transfer with this number, and returns the answer to the message that ends it.
    pub(super) async fn send_snapshot(
        &self,
        transfer: u64,
        end: Kind,
        vote: Vote,
        meta: SnapshotMeta,
        mut items: SnapshotReader,
    ) -> Result<Reader, Unreachable<GroupTypes<RT>>> {
        self.call(Kind::SnapshotBegin, PART_TIMEOUT, |out| put_snapshot_begin(out, transfer, &vote, &meta, &items))
            .await?;
        let (to, index) = (self.address.to, meta.last_log_id.map_or(0, |id| id.index));
        let is_for_voter = self.group()?.voters().0.contains(&to);
        if is_for_voter {
            discard::until_dispensable(&*self.group()?, to, index).await;
        }
        let (mut number, mut sent_bytes, mut sizer) = (0u32, 0, PartSizer::new());
        let boot_ns = self.host.env.boot_ns;
        let (start_ns, sending) = (boot_ns(), self.host.throttle.begin(self.partition.id()));
        // Parts have the plain values.
        let saved_bytes = self.partition.locked().await.keyspace.saved_bytes();
        loop {
            let begun_ns = boot_ns();
            let mut part = BytesMut::with_capacity(sizer.bytes() + 4096);
            let more = items.read(sizer.bytes(), BACKLOG_BYTES_MAX, &mut part).await;
            let read_ns = boot_ns() - begun_ns;
            let Some(more) = more else {
                return Err(unreachable("too much changed while the snapshot was sent; it starts again"));
            };
            let (sent, may_discard) = (part.len(), discard::is_dispensable(&*self.group()?, to, index));
            self.call_long(Kind::SnapshotPart, PART_TIMEOUT, part.len() + 256, |out| {
                out.put_u64_le(transfer);
                out.put_u32_le(number);
                out.put_bytes_value(&part);
                out.put_u8(may_discard.into());
            })
            .await?;
            number += 1;
            if !more {
                break;
            }
            sent_bytes += sent;
            let left_bytes = (self.partition.memory_bytes() + saved_bytes).saturating_sub(sent_bytes);
            let ratio_left = (left_bytes as f64 / sent_bytes.max(1) as f64).min(1e6);
            let log_grows =
                self.throttle_writers(&sending, Duration::from_nanos(boot_ns() - start_ns).mul_f64(ratio_left));
            // Resyncs are rare and urgent. And a transfer that does not keep up with the writes would have to restart.
            let is_hurried = end == Kind::ItemsEnd
                || items.backlog_bytes() > BACKLOG_BYTES_MAX / 4
                || log_grows
                || self.partition.is_reader_requested(ReaderPurpose::Saving);
            let now_ns = boot_ns();
            let receiving = usize::from(self.host.snapshot_permits.available_permits() == 0);
            let sharers = sizer.are_held_up().then(|| self.host.throttle.sending() + receiving);
            let is_repair = is_for_voter || self.host.throttle.lacks_replicas(self.partition.id());
            let (urgency, pause) = match is_hurried {
                true => (Urgency::Urgent, Duration::ZERO),
                false => self.host.throttle.pause(is_repair, sent, begun_ns, now_ns, sharers),
            };
            sizer.sent(urgency, read_ns, now_ns - begun_ns);
            self.pause_transfer(pause).await;
        }
        let answer = self.call(end, PART_TIMEOUT, |out| {
            out.put_u64_le(transfer);
            out.put_u32_le(number);
        });
        let answer = answer.await;
        // Until now the log is kept for the receiver.
        drop(items);
        answer
    }

    /// Throttles writers if the log and the pre-images would outgrow their allowance in the time that is `left`.
    /// Returns whether they have grown enough for that to matter.
    fn throttle_writers(&self, sending: &OutgoingSnapshot<'_>, left: Duration) -> bool {
        let (footprint, bytes_max) = (&self.partition.footprint, self.host.budget.catch_up_bytes_max(&self.partition));
        let bytes = footprint.catch_up_bytes.load(Ordering::Relaxed) + footprint.pre_image_bytes().min(bytes_max / 2);
        let has_grown = bytes > bytes_max / LOG_THROTTLE_DIVISOR;
        match has_grown && !self.host.avoided.is_slow(self.address.to.node) {
            // Leave headroom for the writes that arrive while the replica catches up.
            true => sending.limit((bytes_max / 8 * 7).saturating_sub(bytes), left),
            false => sending.release(),
        }
        has_grown
    }

    /// Pauses between two parts of a snapshot, but not while a checkpoint waits for the snapshot reader.
    async fn pause_transfer(&self, pause: Duration) {
        let boot_ns = self.host.env.boot_ns;
        let until_ns = boot_ns() + pause.as_nanos() as u64;
        while boot_ns() < until_ns && !self.partition.is_reader_requested(ReaderPurpose::Saving) {
            let left = Duration::from_nanos(until_ns.saturating_sub(boot_ns()));
            RT::sleep(left.min(PAUSE_STEP)).await;
        }
    }
}

/// Encodes the message that begins a snapshot transfer.
fn put_snapshot_begin(out: &mut BytesMut, transfer: u64, vote: &Vote, meta: &SnapshotMeta, items: &SnapshotReader) {
    out.put_u64_le(transfer);
    out.put_vote(vote);
    out.put_snapshot_meta(meta);
    out.put_u64_le(items.clock());
    // Without further bytes, the snapshot has the partition's own keys.
    if items.shape() != KeyspaceShape::FIRST || items.speculative().is_some() {
        out.put_shape(items.shape());
    }
    if let Some(SpeculativeEntry { leader_id, seed }) = items.speculative() {
        out.put_u64_le(leader_id.term);
        out.put_u64_le(leader_id.node_id);
        out.put_u64_le(seed);
    }
}
