//! TLS between nodes that have a certificate and no `tls-cluster` (decision 0070).
//!
//! They accept plaintext until all members have reached each other over TLS. The metadata leader records that, and ends
//! the record once no member goes by it, so that a cluster can leave TLS and come back node by node.

use super::{ClusterConfig, ClusterNode};
use crate::error::ClusterError;
use crate::membership::link_keys::link_keys;
use crate::stats::{AllStats, LinkSecurity};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_config::setting;
use larder_metadata::{MetadataCommand, MetadataState};
use larder_peer::{ClusterPolicy, Password, PeerTls, TlsMode};
use std::sync::Arc;
use tokio::sync::watch;

/// The local metadata state, as the peer links ask it.
pub(super) struct RecordedPolicy {
    pub states: watch::Receiver<Arc<MetadataState>>,
    pub me: NodeNo,
}

impl ClusterPolicy for RecordedPolicy {
    fn keys(&self, own: &Password) -> Option<Vec<Vec<u8>>> {
        link_keys(&self.states.borrow(), self.me, own)
    }

    fn requires_tls(&self) -> bool {
        self.states.borrow().requires_tls
    }
}

/// Why a node that follows the record cannot use TLS between nodes.
fn obstacle(tls: &PeerTls) -> Option<String> {
    tls.obstacle.as_ref().filter(|_| tls.mode.is_none()).map(|obstacle| {
        format!(
            "{obstacle}. Give each node a certificate for servers and clients from the CA in tls-ca-cert-file, or a \
             second one in tls-client-cert-file. To let nodes talk in plaintext, set tls-cluster no"
        )
    })
}

/// Fails if a node must not found a cluster with its certificate.
pub(super) fn check_founder(tls: &PeerTls) -> Result<(), ClusterError> {
    let refuse = |reason| Err(ClusterError::Tls(format!("the nodes of a new cluster could not use TLS: {reason}")));
    obstacle(tls).map_or(Ok(()), refuse)
}

/// Fails if a member has lost the means for the TLS that the others require.
pub(super) fn check_member(config: &ClusterConfig, state: &MetadataState, me: NodeNo) -> Result<(), ClusterError> {
    if !state.requires_tls || state.is_alone(me) || config.settings.is_given(setting!("tls-cluster")) {
        return Ok(());
    }
    let missing = config.tls.certificates.is_none().then_some("this node has no certificate");
    config.tls.obstacle.as_deref().or(missing).map_or(Ok(()), |reason| {
        Err(ClusterError::Tls(format!(
            "the cluster requires TLS between nodes, but {reason}. It needs a certificate for servers and \
             clients. To end TLS between nodes, first set tls-cluster optional on the others, and then start this \
             one with tls-cluster no"
        )))
    })
}

/// What the record should be, given the reports of all members.
fn is_required(is_recorded: bool, reports: &[LinkSecurity]) -> bool {
    reports.iter().any(|report| report.follows_record)
        && (is_recorded || reports.iter().all(|report| report.is_encrypted))
}

fn other_members(node: &ClusterNode, state: &MetadataState) -> Vec<NodeNo> {
    state.nodes.values().filter(|it| it.no != node.no() && !it.state.is_gone()).map(|it| it.no).collect()
}

pub(super) fn report(node: &ClusterNode) -> LinkSecurity {
    let (tls, others) = (node.peers.tls(), other_members(node, &node.state()));
    LinkSecurity {
        follows_record: tls.mode.is_none(),
        is_encrypted: tls.mode != Some(TlsMode::No)
            && obstacle(&tls).is_none()
            && others.into_iter().all(|no| node.peers.is_encrypted(no) == Some(true)),
    }
}

/// What is wrong with the links of a node that has a certificate and no `tls-cluster`.
pub fn tls_warning(node: &ClusterNode) -> Option<String> {
    let (tls, state) = (node.peers.tls(), node.state());
    let others = Some(other_members(node, &state)).filter(|others| tls.mode.is_none() && !others.is_empty())?;
    if state.requires_tls {
        return obstacle(&tls).map(|why| format!("links use the earlier certificate, and a restart would fail: {why}"));
    }
    let elsewhere = || "another node is not upgraded, has tls-cluster no, or has no certificate of this CA".to_owned();
    let has_plain = others.into_iter().any(|no| node.peers.is_encrypted(no) == Some(false));
    has_plain.then(|| format!("traffic between nodes is not encrypted: {}", obstacle(&tls).unwrap_or_else(elsewhere)))
}

/// Brings the record up to date, if this node leads. `others` are reports from after `state`.
pub(super) async fn update_record(node: &ClusterNode, state: &MetadataState, others: &AllStats) {
    if state.level < FeatureLevel::RECORDED_TLS || !node.metadata.leads() {
        return;
    }
    let reports = other_members(node, state).into_iter().map(|no| others.get(&no)?.link_security);
    let Some(reports) = reports.chain([Some(report(node))]).collect::<Option<Vec<_>>>() else { return };
    let is_required = is_required(state.requires_tls, &reports);
    if is_required != state.requires_tls
        && node.metadata.propose(MetadataCommand::RecordTls { is_required, last_node: state.last_node }).await.is_ok()
    {
        tracing::info!(is_required, "recorded whether links between nodes must use TLS");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_begins_with_the_last_link_and_ends_with_its_last_follower() {
        let [ready, waiting, set, plain] = [(true, true), (true, false), (false, true), (false, false)]
            .map(|(follows_record, is_encrypted)| LinkSecurity { follows_record, is_encrypted });
        for (reports, unrecorded_and_recorded) in [
            ([ready, ready], [true, true]),
            ([ready, set], [true, true]),
            ([ready, waiting], [false, true]),
            ([ready, plain], [false, true]),
            ([set, set], [false, false]),
            ([plain, plain], [false, false]),
        ] {
            assert_eq!([false, true].map(|it| is_required(it, &reports)), unrecorded_and_recorded, "{reports:?}");
        }
    }
}
