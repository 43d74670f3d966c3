//! Replaces copies that have ended by new ones with other ids.
//!
//! Raft's guarantees hold only while a replica has its log and vote. If a node should hold a partition that it gave up before, if a
//! fault has ended its replica, or if that cannot resume after a restart, a new one begins under an id that was never used.
//! For that the node takes the next number of its sequence, which is on disk before a peer learns of it, and the directory records which
//! copies use this number.

use super::directory::{DirectoryCommand, DirectoryError};
use super::member::Member;
use crate::ids::{CopyId, Incarnation, PartitionId};
use crate::level::Level;
use openraft::AsyncRuntime;
use std::sync::Arc;
use std::time::Duration;

/// First and longest pause between two attempts. It protects the disk if a copy fails again and again, or if the others cannot do
/// without the old one yet.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

/// Runs for the life of the node. `take_number` takes the next number of the node's sequence.
pub(super) async fn run<RT: AsyncRuntime>(
    member: Arc<Member<RT>>,
    take_number: impl Fn() -> Result<Incarnation, String> + Send + Sync + 'static,
) {
    let Member { copies, directory, world, .. } = &*member;
    loop {
        copies.until_ended().await;
        let mut pause = PAUSE.0;
        // Repeat until the directory's next state has reached all of these copies.
        while !copies.over().is_empty() && !copies.is_stopped() {
            let state = directory.state();
            if state.level < Level::RENEWED_COPIES {
                world.timeout(PAUSE.1, directory.changed(&state)).await;
                continue;
            }
            renew(&member, &take_number).await;
            (world.sleep)(pause).await;
            pause = (pause * 2).min(PAUSE.1);
        }
    }
}

async fn renew<RT: AsyncRuntime>(member: &Member<RT>, take_number: &(impl Fn() -> Result<Incarnation, String> + Sync)) {
    let number = match take_number() {
        Ok(number) => number,
        Err(error) => return tracing::warn!(error, "copies cannot be begun again: the data directory takes no number"),
    };
    *member.copies.last_number.lock() = number;
    let over: Vec<_> = member.copies.over().into_iter().map(|(id, copy)| (id.0, copy)).collect();
    let partitions = over.len();
    let is_lost = |(id, copy): &&(u16, CopyId)| *copy < member.me && member.copies.group(PartitionId(*id)).is_none();
    let lost = over.iter().filter(is_lost).map(|(id, _)| *id).collect();
    match member.directory.propose(DirectoryCommand::RenewCopies { number, over, lost }).await {
        Ok(_) => tracing::info!(partitions, number = number.0, "copies begin again under another id"),
        Err(DirectoryError::Refused(reason)) => tracing::warn!(%reason, "copies cannot be begun again yet"),
        Err(error) => tracing::debug!(%error, "copies cannot be begun again yet"),
    }
}
