//! `larder cordon` and `larder uncordon`.

use super::{PERIOD, Remote, done, find, short};
use crate::{Outcome, failed};
use std::time::{Duration, Instant};

/// How long a cordoned node may take to hand over. It tries again each second.
const HANDOVER_WAIT: Duration = Duration::from_secs(10);

/// Cordons a node, and waits until other nodes lead all of its partitions.
pub(super) async fn begin(remote: &mut Remote, name: &str) -> Outcome {
    let node = find(remote, name).await?;
    if remote.status().await?.partitions.iter().any(|partition| partition.replicas == [node.no]) {
        return Err(failed(format!(
            "{} has the only replica of some keys, so no other node can lead them",
            short(&node)
        )));
    }
    remote.call(&["LARDER", "CORDON", &node.id]).await?;
    let begun = Instant::now();
    loop {
        tokio::time::sleep(PERIOD).await;
        let partitions = remote.status().await?.partitions;
        let held = partitions.iter().filter(|partition| partition.replicas.contains(&node.no));
        match held.filter(|partition| partition.leader.is_none_or(|leader| leader == node.no)).count() {
            0 if !node.connected => {
                return done(remote.json, "cordoned", &node, "is unreachable, and will lead nothing when it returns");
            }
            0 => return done(remote.json, "cordoned", &node, "is cordoned: it leads nothing, and keeps its data"),
            count if begun.elapsed() > HANDOVER_WAIT => {
                return Err(failed(format!(
                    "{} is cordoned, but no other node has taken {count} of its partitions: their other replicas are \
                     missing, behind, slow or cordoned. The cordon stays until `larder uncordon {}`",
                    short(&node),
                    node.no
                )));
            }
            _ => {}
        }
    }
}

pub(super) async fn end(remote: &mut Remote, name: &str) -> Outcome {
    let node = find(remote, name).await?;
    remote.call(&["LARDER", "UNCORDON", &node.id]).await?;
    let text = if node.cordoned { "is no longer cordoned, and may lead again" } else { "was not cordoned" };
    done(remote.json, "uncordoned", &node, text)
}
