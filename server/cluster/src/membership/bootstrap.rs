//! Cluster bootstrap: how new nodes with the same `join` list form one cluster.
//!
//! Identically configured nodes have the same `join` list, which includes themselves. If all of them are new, none can
//! admit another. So the first node of the list founds the cluster, once a majority of the list (itself included) has
//! reported that it has no cluster, and no node has reported that it has one. Until then each node answers that it has
//! none. With `bootstrap-quorum all`, every node of the list must report that.

use super::join::ask;
use crate::rpc::control::{ControlReply, ControlRequest};
use crate::rpc::service;
use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use larder_base::topology::HostPort;
use larder_peer::{NO_CLUSTER_YET, PeerIdentity, PeerService, Peers};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The peer service of a node that has no cluster yet.
#[derive(Default)]
pub(crate) struct ClusterlessService {
    /// Whether the node is the first in its own list.
    pub is_first: AtomicBool,
}

impl PeerService for ClusterlessService {
    fn call(&self, _: &Arc<PeerIdentity>, number: u8, body: Bytes) -> BoxFuture<'static, Bytes> {
        let is_first = self.is_first.load(Ordering::Relaxed);
        Box::pin(async move {
            let reply = match serde_json::from_slice(&body) {
                Ok(ControlRequest::HasNoCluster) if number == service::CONTROL => ControlReply::None { is_first },
                _ => ControlReply::Later("it has no cluster yet".into()),
            };
            serde_json::to_vec(&reply).unwrap_or_default().into()
        })
    }

    fn admit(&self, other: &PeerIdentity) -> Result<(), String> {
        if other.is_guest() { Ok(()) } else { Err(NO_CLUSTER_YET.into()) }
    }
}

/// Whether this node, the first among `seeds`, may found the cluster. If not yet, the error says why.
pub(crate) async fn may_found(
    peers: &Peers,
    seeds: &[HostPort],
    own: &HostPort,
    needs_all: bool,
) -> Result<(), String> {
    let others: BTreeSet<&HostPort> = seeds.iter().filter(|seed| *seed != own).collect();
    let asked = others.iter().map(|other| ask(peers, other, &ControlRequest::HasNoCluster, ANSWER_TIMEOUT));
    let answers: Vec<_> = join_all(asked).await.into_iter().map(|answer| answer.ok().map(|(_, reply)| reply)).collect();
    let answers: Vec<_> = others.into_iter().cloned().zip(answers).collect();
    judge(&answers, needs_all)
}

/// Decides by the answers of the other nodes in the list.
fn judge(answers: &[(HostPort, Option<ControlReply>)], needs_all: bool) -> Result<(), String> {
    let mut without = 1;
    for (other, answer) in answers {
        match answer {
            Some(ControlReply::None { is_first: false }) => without += 1,
            Some(ControlReply::None { is_first: true }) => {
                return Err(format!("{other} is first in its own join list: all nodes need the same list"));
            }
            Some(_) => return Err(format!("{other} may know of a cluster")),
            None if needs_all => return Err(format!("bootstrap-quorum is all, and {other} has not answered")),
            None => {}
        }
    }
    let all = answers.len() + 1;
    if 2 * without > all {
        return Ok(());
    }
    Err(format!("it founds the cluster once a majority of the {all} nodes in its join list are up: now {without}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judged(answers: &[Option<ControlReply>]) -> Result<(), String> {
        let at = |port| HostPort { host: "cache".into(), port };
        judge(&answers.iter().cloned().enumerate().map(|(n, answer)| (at(n as u16), answer)).collect::<Vec<_>>(), false)
    }

    #[test]
    fn one_silent_node_prevents_founding_if_all_are_needed() {
        let node = |port, answer| (HostPort { host: "cache".into(), port }, answer);
        let answers = [node(1, Some(ControlReply::None { is_first: false })), node(2, None)];
        assert!(judge(&answers[..1], true).is_ok() && judge(&answers, true).is_err());
    }

    #[test]
    fn founding_needs_a_majority_and_no_existing_cluster() {
        let none = || Some(ControlReply::None { is_first: false });
        assert_eq!(judged(&[]), Ok(()), "alone in its list");
        assert_eq!(judged(&[none(), None]), Ok(()));
        assert!(judged(&[None, None]).is_err() && judged(&[None]).is_err());
        assert!(judged(&[none(), none(), Some(ControlReply::Later("no leader".into()))]).is_err());
        let error = judged(&[none(), Some(ControlReply::None { is_first: true })]).unwrap_err();
        assert!(error.contains("cache:1 is first"), "{error}");
    }
}
