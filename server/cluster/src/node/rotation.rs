//! The start of a node while its secrets are being replaced.
//!
//! With `secrets-dir`, each node gets new files at its own time. A node that has started with other files than a
//! running one could not link to it, so it waits until both have the same. It also learns which replaced credentials
//! of clients the others still accept.

use super::ClusterConfig;
use crate::membership::join::ask;
use crate::membership::seeds;
use crate::membership::startup_status::Waiting;
use crate::rpc::control::{ClientCredential, ControlReply, ControlRequest};
use futures::future::join_all;
use larder_base::topology::HostPort;
use larder_config::{Rotation, Secret, Settings};
use larder_metadata::MetadataState;
use larder_peer::{HandshakeError, Peers};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The longest wait for files to arrive. A kubelet takes a minute or two.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// A node that does not answer within this time counts as absent.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(500);

/// The answer to [`ControlRequest::ClientCredentials`].
pub(super) fn client_credentials(settings: &Settings) -> Vec<ClientCredential> {
    let of = |secret: Secret| {
        let valid = Rotation::of(settings).valid(secret).into_iter();
        valid.map(move |(value, age)| ClientCredential { name: secret.name().into(), value, age_ms: age.unwrap_or(0) })
    };
    Secret::OF_CLIENTS.into_iter().flat_map(of).collect()
}

/// Waits until no running seed has another cluster secret or CA.
pub(super) async fn agree_with_seeds(peers: &Peers, config: &ClusterConfig) {
    if Rotation::is_on(&config.settings) {
        let found = join_all(config.join.iter().map(|seed| seeds::running(seed, &config.listening))).await;
        agree(peers, config, &found.concat()).await;
        // From here on, joining reports the seeds' answers.
        config.waiting.refusals.lock().clear();
    }
}

/// Waits until no running member has another cluster secret or CA, and adopts their credentials of clients.
pub(super) async fn agree_with_members(peers: &Arc<Peers>, config: &ClusterConfig, state: &MetadataState) {
    if Rotation::is_on(&config.settings) {
        let others = state.nodes.values().filter(|node| node.no != peers.me().no && !node.state.is_gone());
        let others: Vec<_> = others.map(|node| node.peer.clone()).collect();
        agree(peers, config, &others).await;
        // If the wait has timed out, the node starts, but is not ready: a rolling restart must not go on.
        let (peers, settings, waiting) = (Arc::clone(peers), Arc::clone(&config.settings), Arc::clone(&config.waiting));
        tokio::spawn(async move {
            while waiting.check_accepted().is_err() && is_refused(&peers, &settings, &waiting, &others).await {
                sleep(PAUSE).await;
            }
        });
    }
}

async fn agree(peers: &Peers, config: &ClusterConfig, others: &[HostPort]) {
    let end = *config.waiting.refusals_deadline.get_or_init(|| Instant::now() + WAIT_MAX);
    while is_refused(peers, &config.settings, &config.waiting, others).await && Instant::now() < end {
        sleep(PAUSE).await;
    }
}

/// Visits the others, and records their refusals.
async fn is_refused(peers: &Peers, settings: &Settings, waiting: &Waiting, others: &[HostPort]) -> bool {
    let answers = join_all(others.iter().map(|other| visit(peers, settings, other))).await;
    let refusals = others.iter().zip(answers).filter_map(|(other, answer)| {
        answer.err().filter(HandshakeError::is_about_credentials).map(|error| format!("{other} ({error})"))
    });
    *waiting.refusals.lock() = refusals.collect();
    waiting.check_accepted().is_err()
}

async fn visit(peers: &Peers, settings: &Settings, other: &HostPort) -> Result<(), HandshakeError> {
    let (node, _) = ask(peers, other, &ControlRequest::Describe, ANSWER_TIMEOUT).await?;
    if node.cluster != peers.me().cluster {
        return Ok(());
    }
    let (_, reply) = ask(peers, other, &ControlRequest::ClientCredentials, ANSWER_TIMEOUT).await?;
    let ControlReply::ClientCredentials(credentials) = reply else { return Ok(()) };
    for ClientCredential { name, value, age_ms } in credentials {
        if let Some(secret) = Secret::OF_CLIENTS.into_iter().find(|secret| secret.name() == name) {
            Rotation::of(settings).adopt(secret, value, age_ms);
        }
    }
    Ok(())
}
