//! `larder check`.

use super::{Remote, Status};
use crate::{ExitError, Failure, Outcome, failed, say};
use larder_engine::node::check::{PartitionCheck, ReplicaState};
use serde_json::json;

fn lacks_majority(status: &Status, partition: usize) -> bool {
    let is_reached = |no: &&u32| status.nodes.iter().any(|node| node.no == **no && node.connected);
    let replicas = status.partitions.get(partition).map(|partition| &partition.replicas);
    replicas.is_some_and(|replicas| 2 * replicas.iter().filter(is_reached).count() <= replicas.len())
}

/// Compares the replicas of each partition in turn. A partition that cannot be compared does not stop the check.
pub(super) async fn run(remote: &mut Remote, repair: bool) -> Outcome {
    let status = remote.status().await?;
    if status.partitions.is_empty() {
        return Err(failed(format!("{} has not joined a cluster yet", remote.address)));
    }
    // The reply takes as long as the partition's scan.
    (remote.options.reply_timeout, remote.connection) = (None, None);
    let (mut checks, mut errors) = (Vec::new(), Vec::new());
    for partition in 0..status.partitions.len() {
        let words = ["LARDER", "CHECK", &partition.to_string(), "JSON", "REPAIR"];
        // A node waits ten seconds for a leader, so after the first error, skip partitions without a majority.
        let reply = match !errors.is_empty() && lacks_majority(&remote.status().await?, partition) {
            true => Err(failed(format!("partition {partition} has no majority: see larder status"))),
            false => remote.call(&words[..4 + usize::from(repair)]).await,
        };
        let line = match reply {
            Ok(text) => {
                let check: PartitionCheck = serde_json::from_str(&text).map_err(failed)?;
                let line = check.to_string();
                checks.push(check);
                line
            }
            Err(ExitError { failure: Failure::Failed, reason }) if reason.contains("partition") => {
                errors.push(json!({ "partition": partition, "error": reason }));
                reason
            }
            Err(error) => return Err(error),
        };
        if !remote.json {
            say(line);
        }
    }
    let has_passed = errors.is_empty() && checks.iter().all(PartitionCheck::has_passed);
    let count = |state| checks.iter().map(|check| check.count(state)).sum::<usize>();
    let is_undecided =
        |check: &PartitionCheck| check.count(ReplicaState::Differs) > 0 && check.count(ReplicaState::Equal) == 0;
    match (count(ReplicaState::Differs), count(ReplicaState::Repaired)) {
        _ if remote.json => say(json!({ "passed": has_passed, "partitions": checks, "errors": errors })),
        (0, 0) if has_passed => say("all replicas are equal"),
        (0, repaired) if has_passed => say(format_args!("all replicas are equal; resynced: {repaired}")),
        (0, 0) if checks.is_empty() => say("no partition could be checked"),
        (0, 0) => say("no difference was found, but not all replicas could be checked"),
        (0, repaired) => say(format_args!("not all replicas could be checked; resynced: {repaired}")),
        (differing, _) if checks.iter().any(is_undecided) => {
            say(format_args!("replicas that differ: {differing}; a repair needs the replicas that were not checked"));
        }
        (differing, _) if repair => say(format_args!("replicas that still differ: {differing}")),
        (differing, _) => say(format_args!("replicas that differ: {differing}; larder check --repair resyncs them")),
    }
    if has_passed { Ok(()) } else { Err(Failure::Unhealthy.because("")) }
}
