//! Claims: an address that belongs to a living cluster founds no other.
//!
//! A node without `join` that has lost its data directory cannot know that it was a member, and founds a cluster. So
//! each member tells whatever runs at the address of an unreachable member whose address that is. The handshake proves
//! that both have the same secret. A node of another cluster is then *displaced*: it refuses its clients until it is
//! restarted, and keeps its data.

use super::discovery::Discovery;
use super::join::ask;
use crate::rpc::addresses::{MemberAddresses, dial_targets};
use crate::rpc::control::{AddressClaim, ControlReply, ControlRequest};
use futures::future::join_all;
use larder_base::clock;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use larder_metadata::MetadataState;
use larder_peer::PeerIdentity;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_secs(1);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a restarted member claims nothing, unless it registers: a node may have left during its absence.
const CATCH_UP_TIME: Duration = Duration::from_secs(3);

/// Claims the addresses of the members to which there is no link, for the life of the node.
pub(crate) async fn claim_addresses(discovery: Arc<Discovery>) {
    let Discovery { peers, metadata, addresses, place, .. } = &*discovery;
    let (begun, mut reported) = (Instant::now(), BTreeSet::new());
    loop {
        clock::next_timer_tick(PERIOD).await;
        let (state, is_registered) = (metadata.state(), discovery.is_registered());
        let is_member = |no: NodeNo| state.nodes.get(&no).is_some_and(|node| !node.state.is_gone());
        let may_claim = state.level >= FeatureLevel::ADDRESS_CLAIMS
            && is_member(place.no)
            && (is_registered || begun.elapsed() >= CATCH_UP_TIME)
            && addresses.removal_reason().is_none()
            && !addresses.displacement.initialized();
        if !may_claim {
            continue;
        }
        let mut members = dial_targets(addresses.places());
        members.retain(|(no, _)| *no != place.no && is_member(*no));
        // A member that cannot register may be all that is left of a cluster that was given up.
        let others: Vec<HostPort> = members.iter().filter(|_| is_registered).map(|(_, peer)| peer.clone()).collect();
        members.retain(|(no, _)| !peers.is_connected(*no));
        let claims = members.iter().map(|(_, address)| {
            let claim = AddressClaim { address: address.clone(), claimant: place.peer.clone(), others: others.clone() };
            async move { ask(peers, address, &ControlRequest::Claim(claim), ANSWER_TIMEOUT).await }
        });
        let (answers, cluster) = (join_all(claims).await, peers.me().cluster);
        for ((no, address), answer) in members.iter().zip(answers) {
            let Ok((found, _)) = answer else { continue };
            if !found.cluster.is_empty() && found.cluster != cluster && reported.insert(found.name) {
                tracing::warn!(
                    node = no.0,
                    %address,
                    other_cluster = found.cluster,
                    "a node of another cluster runs at the address of a member. If that member has lost its data, \
                     start it with an empty data directory and --join {}",
                    place.peer
                );
            }
        }
    }
}

/// Answers a claim that `from` has sent to the node `me`.
pub(crate) fn answer(
    claim: &AddressClaim,
    from: &PeerIdentity,
    me: &PeerIdentity,
    state: &MetadataState,
    addresses: &MemberAddresses,
) -> ControlReply {
    let members = state.nodes.values().filter(|node| node.no != me.no && !node.state.is_gone());
    if from.cluster == me.cluster || !displaces(claim, members.map(|node| &node.peer)) {
        return ControlReply::Refused("this node keeps its address".into());
    }
    let AddressClaim { address, claimant, .. } = claim;
    let reason = format!(
        "this node has stopped serving, since its address {address} belongs to a member of another cluster, {:.8}. \
         To take that member's place, stop this node, move its data directory away, and start it with --join \
         {claimant}. Its data is kept. If that cluster is obsolete, stop {claimant} and its peers, and restart \
         this node",
        from.cluster
    );
    if addresses.displacement.set(reason.clone()).is_ok() {
        tracing::error!("{reason}");
    }
    ControlReply::Accepted
}

/// Whether a claim displaces a node whose cluster has these other members. A cluster with an address of its own is no
/// accident: it has only been given an address that the claimant's cluster had before.
fn displaces<'a>(claim: &AddressClaim, mut members: impl Iterator<Item = &'a HostPort>) -> bool {
    members.all(|member| claim.others.contains(member))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_without_an_address_of_its_own_is_displaced() {
        let at = |port| HostPort { host: "cache".into(), port };
        let displaced = |others: &[u16], members: &[u16]| {
            let claim =
                AddressClaim { address: at(1), claimant: at(3), others: others.iter().copied().map(at).collect() };
            displaces(&claim, members.iter().copied().map(at).collect::<Vec<_>>().iter())
        };
        assert!(displaced(&[], &[]) && displaced(&[1, 2], &[]) && displaced(&[1, 2], &[2]));
        assert!(!displaced(&[], &[2]) && !displaced(&[1, 2], &[2, 4]));
    }
}
