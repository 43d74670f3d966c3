//! Compares the replicas of a partition while clients work, and resyncs those that differ.
//!
//! ```text
//! this node --Scan----> the leader:     appends steps, by which every replica digests its next items
//!           --Digest--> each replica:   reports its digest once it has applied the last step
//!           --Distrust-> one that differs: is quarantined, and resyncs from another
//! ```

use crate::node::ClusterNode;
use crate::rpc::control::{CheckAnswer, CheckStep, ControlReply, ControlRequest};
use futures::future::{BoxFuture, join_all};
use larder_base::clock;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::random::mix;
use larder_engine::node::check::{PartitionCheck, ReplicaCheck, ReplicaState};
use larder_replication::partition::check::{self, ReplicaDigest, ScanProgress};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How long a node works on one request, and how long its answer may take.
const WORK_MAX: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// A scan fails if it makes no progress for this long.
const STALL_MAX: Duration = Duration::from_secs(10);
/// A resync has to transfer the whole partition.
const RESYNC_MAX: Duration = Duration::from_secs(600);
const PAUSE: Duration = Duration::from_millis(10);
/// A scan that the leader has lost, by a snapshot or to another check, begins again until it has had this many tries.
const SCANS_MAX: usize = 3;

/// The state of each replica, given its digest and whether it leads.
fn judge(digests: &[(Option<ReplicaDigest>, bool)]) -> Vec<ReplicaState> {
    let finished = || digests.iter().filter_map(|(scan, leads)| Some((scan.as_ref()?.digest, *leads)));
    let support = |digest: u64| finished().filter(move |(other, _)| *other == digest).count();
    let reference = finished().max_by_key(|(digest, leads)| (support(*digest), *leads)).map(|(digest, _)| digest);
    // The replicas that were not checked might outvote it.
    let unchecked = digests.len() - finished().count();
    let is_certain = |digest: &u64| {
        unchecked == 0 || finished().all(|(other, _)| other == *digest || support(other) + unchecked < support(*digest))
    };
    let reference = reference.filter(is_certain);
    let state = |(scan, _): &(Option<ReplicaDigest>, bool)| match scan {
        None => ReplicaState::Unchecked,
        Some(scan) if Some(scan.digest) == reference => ReplicaState::Equal,
        Some(_) => ReplicaState::Differs,
    };
    digests.iter().map(state).collect()
}

impl ClusterNode {
    /// Compares the replicas of a partition. With `repair`, those that differ are resynced and compared again.
    ///
    /// # Errors
    /// If there is no such partition, or it takes no writes.
    pub fn check(&self, partition: PartitionId, repair: bool) -> BoxFuture<'_, Result<PartitionCheck, String>> {
        Box::pin(async move {
            let check = Check { node: self, partition };
            let found = check.compare().await?;
            let differing = found.replicas.iter().filter(|replica| replica.state == ReplicaState::Differs);
            let differing: Vec<NodeNo> = differing.map(|replica| NodeNo(replica.node)).collect();
            if !repair || differing.is_empty() || found.count(ReplicaState::Equal) == 0 {
                return Ok(found);
            }
            check.resync(differing.clone()).await;
            let mut after = check.compare().await?;
            for replica in after.replicas.iter_mut().filter(|replica| replica.state == ReplicaState::Equal) {
                if differing.contains(&NodeNo(replica.node)) {
                    replica.state = ReplicaState::Repaired;
                }
            }
            Ok(after)
        })
    }

    /// Executes a step on this node's replica. `None` if there is no such partition.
    pub(crate) async fn serve_check(&self, id: PartitionId, step: CheckStep) -> Option<CheckAnswer> {
        let (partition, begun) = (self.routes().partitions().get(id.index())?, Instant::now());
        Some(match step {
            CheckStep::Scan { id, mut begins } => loop {
                let progress = timeout(WORK_MAX, check::scan_digests(partition, id, std::mem::take(&mut begins))).await;
                match progress.unwrap_or(ScanProgress::Failed) {
                    ScanProgress::More if begun.elapsed() < WORK_MAX => {}
                    progress => break CheckAnswer::Scanned(progress),
                }
            },
            CheckStep::Digest { id, index } => {
                while partition.last_applied().is_none_or(|last| last.index < index) && begun.elapsed() < WORK_MAX {
                    sleep(PAUSE).await;
                }
                CheckAnswer::Digest(check::digest_at(partition, id, index).await)
            }
            CheckStep::Distrust => {
                tracing::warn!(partition = id.0, "this replica differs from the others, and is resynced");
                check::distrust(partition, mix(clock::boot_ns())).await;
                CheckAnswer::Quarantined(true)
            }
            // A merge or split passes the quarantine on to other partitions.
            CheckStep::IsQuarantined => {
                CheckAnswer::Quarantined(self.routes().partitions().iter().any(|it| check::is_quarantined(it)))
            }
        })
    }
}

/// A check that this node coordinates.
struct Check<'a> {
    node: &'a ClusterNode,
    partition: PartitionId,
}

impl Check<'_> {
    async fn ask(&self, no: NodeNo, step: CheckStep) -> Option<CheckAnswer> {
        if no == self.node.no() {
            return self.node.serve_check(self.partition, step).await;
        }
        match self.node.ask(no, &ControlRequest::Check(self.partition, step), ANSWER_TIMEOUT).await? {
            ControlReply::Checked(answer) => Some(answer),
            _ => None,
        }
    }

    fn leader(&self) -> Option<NodeNo> {
        self.node.routes().leader(self.partition)
    }

    /// The nodes of the voters.
    fn holders(&self) -> Result<Vec<NodeNo>, String> {
        let state = self.node.state();
        let record = state.partitions.get(self.partition.index()).ok_or("ERR there is no such partition")?;
        Ok(record.voters.iter().map(|replica| replica.node).collect())
    }

    async fn compare(&self) -> Result<PartitionCheck, String> {
        let topology = self.node.routes().topology();
        self.node.routes().partitions().get(self.partition.index()).ok_or("ERR there is no such partition")?;
        let replica = |no: NodeNo, state, scan: Option<ReplicaDigest>| ReplicaCheck {
            node: no.0,
            client: topology.node(no).map(|node| node.client.to_string()).unwrap_or_default(),
            state,
            digest: scan.map(|scan| format!("{:016x}", scan.digest)),
            keys: scan.map(|scan| scan.keys),
        };
        if let [only] = self.holders()?[..] {
            let replicas = vec![replica(only, ReplicaState::Equal, None)];
            return Ok(PartitionCheck { partition: self.partition.0, index: 0, replicas });
        }
        let (id, index) = self.scan().await?;
        let (holders, leader) = (self.holders()?, self.leader());
        let digest_of = async |no: &NodeNo| match self.ask(*no, CheckStep::Digest { id, index }).await {
            Some(CheckAnswer::Digest(digest)) => (digest, leader == Some(*no)),
            _ => (None, false),
        };
        let digests = join_all(holders.iter().map(digest_of)).await;
        let replicas = holders.iter().zip(judge(&digests)).zip(&digests);
        let replicas = replicas.map(|((no, state), (scan, _))| replica(*no, state, *scan)).collect();
        Ok(PartitionCheck { partition: self.partition.0, index, replicas })
    }

    /// Runs a digest scan to its end, under any number of leaders. Returns its id and its last log index.
    async fn scan(&self) -> Result<(u64, u64), String> {
        for _ in 0..SCANS_MAX {
            let id = mix(clock::boot_ns() ^ u64::from(self.node.no().0) << 48);
            let (mut begins, mut progressed) = (true, Instant::now());
            loop {
                let answer = match self.leader() {
                    Some(leader) => self.ask(leader, CheckStep::Scan { id, begins }).await,
                    None => None,
                };
                match answer {
                    Some(CheckAnswer::Scanned(ScanProgress::Done(index))) => return Ok((id, index)),
                    Some(CheckAnswer::Scanned(ScanProgress::More)) => (begins, progressed) = (false, Instant::now()),
                    Some(CheckAnswer::Scanned(ScanProgress::Lost)) => break,
                    _ if progressed.elapsed() < STALL_MAX => sleep(PAUSE).await,
                    _ => return Err(format!("ERR partition {} takes no writes: see larder status", self.partition)),
                }
            }
        }
        Err(format!("ERR the check of partition {} was interrupted, perhaps by another one", self.partition))
    }

    /// Has these replicas resync, and waits for that.
    async fn resync(&self, mut nodes: Vec<NodeNo>) {
        // A leader resyncs at once, and must not take a replica that differs for its source.
        nodes.sort_by_key(|no| self.leader() == Some(*no));
        for no in &nodes {
            self.ask(*no, CheckStep::Distrust).await;
        }
        let begun = Instant::now();
        for no in nodes {
            loop {
                sleep(10 * PAUSE).await;
                let is_quarantined =
                    self.ask(no, CheckStep::IsQuarantined).await == Some(CheckAnswer::Quarantined(true));
                if !is_quarantined || begun.elapsed() > RESYNC_MAX {
                    break;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ReplicaState::{Differs, Equal, Unchecked};
    use super::*;

    #[test]
    fn the_most_common_digest_is_the_reference_and_the_leader_breaks_a_tie_of_all() {
        let of = |digest| Some(ReplicaDigest { digest, keys: 1 });
        for (digests, states) in [
            ([(of(1), true), (of(1), false), (of(1), false)], [Equal, Equal, Equal]),
            ([(of(2), true), (of(1), false), (of(1), false)], [Differs, Equal, Equal]),
            ([(of(2), true), (of(1), false), (None, false)], [Differs, Differs, Unchecked]),
            ([(of(1), true), (of(1), false), (None, false)], [Equal, Equal, Unchecked]),
            ([(of(1), false), (of(2), true), (of(3), false)], [Differs, Equal, Differs]),
            ([(None, true), (None, false), (None, false)], [Unchecked, Unchecked, Unchecked]),
        ] {
            assert_eq!(judge(&digests), states, "{digests:?}");
        }
    }
}
