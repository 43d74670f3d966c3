//! Starting beside older versions: no node serves below [`FeatureLevel::OLDEST_LIVE`].
//!
//! A cluster whose files are of a lower level raises it as soon as a majority has started, provided that no older
//! program still runs. Beside such a program a node refuses to start, if possible before it registers.

use super::join::{JOIN_TIMEOUT, ask, until_state};
use crate::error::ClusterError;
use crate::rpc::control::{ControlReply, ControlRequest};
use futures::future::join_all;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeName;
use larder_base::topology::HostPort;
use larder_metadata::{ClusterId, MetadataCommand, MetadataError, MetadataGroup, Registration};
use larder_peer::{HandshakeError, PeerIdentity, Peers};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// A member that does not answer within this time counts as absent.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before the members are asked again.
const PAUSE: Duration = Duration::from_millis(500);
/// The beginning of [`larder_metadata::Refused::ProgramTooOld`].
const TOO_OLD: &str = "the cluster has finished its upgrade";

/// Whether a running cluster has reached [`FeatureLevel::OLDEST_LIVE`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Level {
    Reached,
    Below,
    /// Its metadata group has not answered.
    Unknown,
}

/// Whether a node's program can serve below [`FeatureLevel::OLDEST_LIVE`].
fn is_older(node: &PeerIdentity) -> bool {
    FeatureLevel::of_version(&node.version) <= FeatureLevel::OLDEST_LIVE
}

fn refusal(at: &HostPort, node: &PeerIdentity) -> String {
    format!(
        "{at} runs Larder {} below feature level {}. Upgrade all nodes to 0.5 and run `larder upgrade --finish` \
         first, or stop all nodes before any starts with this version",
        node.version,
        FeatureLevel::OLDEST_LIVE
    )
}

/// Asks `node` for the level of its cluster. Version 0.5 has no request for that, so this sends a registration that is
/// always refused, that of an unknown member with version 0.4, and reads the level from the reason.
async fn level_at(peers: &Peers, at: &HostPort, node: &PeerIdentity, cluster: ClusterId, own: &Registration) -> Level {
    if FeatureLevel::of_version(&node.version) < FeatureLevel::OLDEST_LIVE {
        return Level::Below;
    }
    let probe =
        Registration { cluster: Some(cluster), name: NodeName([0; 20]), version: "0.4.0".into(), ..own.clone() };
    match ask(peers, at, &ControlRequest::Register(probe), ANSWER_TIMEOUT).await {
        Ok((_, ControlReply::Refused(reason))) if reason.starts_with(TOO_OLD) => Level::Reached,
        Ok((_, ControlReply::Refused(_))) => Level::Below,
        _ => Level::Unknown,
    }
}

/// Asks the node at `at` to register a new node, unless its cluster runs at too low a level.
pub(crate) async fn ask_to_join(
    peers: &Peers,
    at: &HostPort,
    own: &Registration,
) -> Result<(PeerIdentity, ControlReply), HandshakeError> {
    let (node, reply) = ask(peers, at, &ControlRequest::Describe, JOIN_TIMEOUT).await?;
    let ControlReply::Description { cluster, .. } = reply else { return Ok((node, reply)) };
    let level = if is_older(&node) { level_at(peers, at, &node, cluster, own).await } else { Level::Reached };
    let reply = match level {
        Level::Reached => return ask(peers, at, &ControlRequest::Register(own.clone()), JOIN_TIMEOUT).await,
        Level::Below => ControlReply::Refused(refusal(at, &node)),
        Level::Unknown => ControlReply::Later("its metadata group does not answer".into()),
    };
    Ok((node, reply))
}

/// The start of a member, whose files may be of too low a level.
pub(crate) struct MemberStart<'a> {
    pub peers: &'a Peers,
    pub metadata: &'a MetadataGroup,
    pub registration: &'a Registration,
    /// The peer addresses of the other members.
    pub others: BTreeSet<HostPort>,
}

impl MemberStart<'_> {
    fn is_below(&self) -> bool {
        self.metadata.state().level < FeatureLevel::OLDEST_LIVE
    }

    /// Looks for members that still run an older program. Returns whether this node may go on and raise the level.
    ///
    /// # Errors
    /// If such a member runs at too low a level.
    pub async fn check_others(&self) -> Result<bool, ClusterError> {
        if !self.is_below() {
            return Ok(true);
        }
        let describe = async |at| match ask(self.peers, at, &ControlRequest::Describe, ANSWER_TIMEOUT).await {
            Ok((node, ControlReply::Description { cluster, .. })) if Some(cluster) == self.registration.cluster => {
                Some((at, node, cluster))
            }
            _ => None,
        };
        let running: Vec<_> = join_all(self.others.iter().map(describe)).await.into_iter().flatten().collect();
        if !running.iter().any(|(_, node, _)| is_older(node)) {
            return Ok(true);
        }
        let asked =
            running.iter().map(|(at, node, cluster)| level_at(self.peers, at, node, *cluster, self.registration));
        let levels = join_all(asked).await;
        // The level may have risen while this node was away.
        if levels.contains(&Level::Reached) {
            return Ok(true);
        }
        match running.iter().zip(levels).find(|((_, node, _), level)| is_older(node) && *level == Level::Below) {
            Some(((at, node, _), _)) => Err(ClusterError::Refused(refusal(at, node))),
            None => Ok(false),
        }
    }

    /// Resolves if an older program turns up while this node waits for a majority.
    pub async fn until_refused(&self) -> ClusterError {
        while self.is_below() {
            sleep(PAUSE).await;
            if let Err(error) = self.check_others().await {
                return error;
            }
        }
        std::future::pending().await
    }

    /// Raises the level if it is too low. Call this after the registration.
    ///
    /// # Errors
    /// If an older program still runs, or the metadata group has stopped.
    pub async fn raise_level(&self) -> Result<(), ClusterError> {
        if self.is_below() {
            until_state(self.metadata, |state| super::join::is_registered(state, self.registration)).await;
        }
        while self.is_below() {
            if self.check_others().await? {
                match self.metadata.propose(MetadataCommand::ForceLevel { to: FeatureLevel::OLDEST_LIVE }).await {
                    Ok(_) => tracing::info!(
                        level = FeatureLevel::OLDEST_LIVE.0,
                        "the cluster has started from files of an older version: its feature level is raised"
                    ),
                    Err(MetadataError::TimedOut(_)) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            let _ = timeout(PAUSE, until_state(self.metadata, |state| state.level >= FeatureLevel::OLDEST_LIVE)).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_metadata::Refused;

    #[test]
    fn the_level_can_be_read_from_the_refusal_of_an_old_program() {
        let refusal = Refused::ProgramTooOld { version: "0.4.0".into(), level: FeatureLevel::FIFTH };
        assert!(refusal.to_string().starts_with(TOO_OLD) && !Refused::NotMember.to_string().starts_with(TOO_OLD));
    }
}
