//! A new node asks its seeds, in rounds, until one admits it or it may found the cluster.

use super::bootstrap::{ClusterlessService, Finding, Quorum, Report, is_first, may_found};
use super::compatibility::ask_to_join;
use super::identity::ClusterMembership;
use super::join::{JOIN_PAUSE, JOIN_TIMEOUT, ask};
use super::seeds;
use super::startup_status::{Stage, Waiting};
use crate::error::ClusterError;
use crate::rpc::control::{ControlReply, ControlRequest};
use crate::rpc::own_address::{Listening, check_reachable, is_loopback};
use futures::future::join_all;
use larder_base::hex;
use larder_base::ids::NodeName;
use larder_base::topology::HostPort;
use larder_metadata::Registration;
use larder_peer::{HandshakeError, Peers, Route, locate};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The longest pause if a seed has answered: it will soon have a cluster.
const PAUSE_ANSWERED: Duration = Duration::from_millis(500);

/// An address at which this node looks for another.
struct Target {
    /// See [`Report::position`].
    position: Option<usize>,
    seed: HostPort,
    label: String,
    /// The peer address of the node there, and the route to it.
    located: Result<(HostPort, Route), HandshakeError>,
}

/// How asking one address has ended.
enum Outcome {
    Admitted(ClusterMembership),
    Reported(Report),
}

/// A new node that asks to be admitted.
pub(crate) struct Applicant<'a> {
    pub peers: &'a Peers,
    pub listening: &'a Listening,
    /// Its addresses become those at which the seeds reach the node.
    pub registration: &'a mut Registration,
    /// Whether all addresses must answer before it founds a cluster.
    pub needs_all: bool,
    /// The replicas of each partition in a cluster that it founds.
    pub replicas: u8,
}

impl Applicant<'_> {
    /// Asks all addresses of the seeds until one admits this node. Unreachable ones are retried; one that can never
    /// admit this node is an error. So is another secret at half of them: at fewer, theirs may be the wrong one.
    /// Returns `None` if this node must found the cluster.
    pub async fn join(
        &mut self,
        seeds: &[HostPort],
        waiting: &Waiting,
        newcomer: &ClusterlessService,
    ) -> Result<Option<ClusterMembership>, ClusterError> {
        let quorum = self.quorum(seeds);
        let mut pause = JOIN_PAUSE.0;
        waiting.enter(Stage::Joining(seeds.iter().map(|seed| format!("{seed} (it has not answered yet)")).collect()));
        loop {
            let mut reports = Vec::new();
            let listed = join_all(seeds.iter().enumerate().map(|(position, seed)| self.targets(position, seed))).await;
            if let Some(membership) = self.ask_all(listed.into_iter().flatten().collect(), &mut reports).await? {
                return Ok(Some(membership));
            }
            let mut asked: BTreeSet<NodeName> = reports.iter().filter_map(Report::clusterless).collect();
            let is_first = is_first(self.registration.name, &reports);
            let was_first = newcomer.is_first.swap(is_first, Ordering::Relaxed);
            if is_first {
                let callers = self.unlisted_callers(newcomer, &mut asked).await;
                if let Some(membership) = self.ask_all(callers, &mut reports).await? {
                    return Ok(Some(membership));
                }
            }
            check_hope(&reports, quorum)?;
            let verdict = is_first.then(|| may_found(&reports, quorum));
            if verdict == Some(Ok(())) {
                // The others must have answered while this node said that it is the first.
                if was_first && newcomer.callers().keys().all(|id| asked.contains(id)) {
                    return Ok(None);
                }
                continue;
            }
            let obstacle = verdict.and_then(Result::err);
            waiting.enter(Stage::Joining(reports.iter().map(|report| describe(report, obstacle.as_deref())).collect()));
            tokio::time::sleep(pause).await;
            let has_answered = |it: &Report| matches!(it.finding, Finding::Later(_) | Finding::Clusterless { .. });
            pause = (pause * 2).min(if reports.iter().any(has_answered) { PAUSE_ANSWERED } else { JOIN_PAUSE.1 });
        }
    }

    /// A list of one name may be that of a headless Service, which has only the addresses of the pods that exist so
    /// far. The host of the advertised peer address is known to mean this node alone.
    fn quorum(&self, seeds: &[HostPort]) -> Quorum {
        let may_grow = |seed: &HostPort| {
            seed.host.parse::<IpAddr>().is_err() && !is_loopback(seed) && seed.host != self.registration.peer.host
        };
        let is_one_name = seeds.iter().all(|seed| seed.host == seeds[0].host && seed.port == seeds[0].port);
        let nodes_min = if is_one_name && seeds.iter().all(may_grow) { self.replicas.into() } else { 1 };
        Quorum { needs_all: self.needs_all, nodes_min }
    }

    /// Locates the nodes at all addresses of a seed.
    async fn targets(&self, position: usize, seed: &HostPort) -> Vec<Target> {
        let target = |label, located| Target { position: Some(position), seed: seed.clone(), label, located };
        let only = |error| vec![target(seed.to_string(), Err(error))];
        // The advertised addresses may lead here through a port mapping. All nodes may share the one for clients.
        if *seed == self.registration.peer {
            return only(HandshakeError::Myself);
        }
        let addresses = match seeds::addresses(seed, self.listening).await {
            Ok(addresses) if addresses.len() == 1 && *seed == self.registration.client => {
                return only(HandshakeError::Myself);
            }
            Ok(addresses) => addresses,
            Err(error) => return only(error.into()),
        };
        let located = join_all(addresses.iter().map(|address| seeds::find(seed, *address, self.listening))).await;
        let label = |ip: IpAddr| if addresses.len() == 1 { seed.to_string() } else { format!("{seed} at {ip}") };
        addresses.iter().zip(located).map(|(address, located)| target(label(address.ip()), located)).collect()
    }

    /// Locates the callers that are not among the nodes already `asked`, and adds them to these.
    async fn unlisted_callers(&self, newcomer: &ClusterlessService, asked: &mut BTreeSet<NodeName>) -> Vec<Target> {
        let callers: Vec<_> = newcomer.callers().into_iter().filter(|(id, _)| asked.insert(*id)).collect();
        let targets = callers.into_iter().map(|(_, caller)| async move {
            let mut located = locate(&caller.peer).await;
            // The caller's name may not be published yet.
            if let Some(origin) =
                caller.origin.filter(|_| located.is_err() && caller.peer.host.parse::<IpAddr>().is_err())
            {
                located = locate(&HostPort { host: origin.to_string(), port: caller.peer.port }).await;
            }
            Target { position: None, label: caller.peer.to_string(), seed: caller.peer, located }
        });
        join_all(targets).await
    }

    /// Asks the targets in turn, until one admits this node.
    async fn ask_all(
        &mut self,
        targets: Vec<Target>,
        reports: &mut Vec<Report>,
    ) -> Result<Option<ClusterMembership>, ClusterError> {
        for target in targets {
            match self.apply_at(target).await? {
                Outcome::Admitted(membership) => return Ok(Some(membership)),
                Outcome::Reported(report) => reports.push(report),
            }
        }
        Ok(None)
    }

    /// Asks one target. An error ends the start.
    async fn apply_at(&mut self, target: Target) -> Result<Outcome, ClusterError> {
        let Target { position, seed, label, located } = target;
        let (peer, route) = match located {
            Ok(located) => located,
            Err(error) => {
                return Ok(Outcome::Reported(Report { position, label, finding: self.explain(error, &seed, &seed) }));
            }
        };
        let Registration { client, cluster_address, peer: own, .. } = &mut *self.registration;
        self.listening.adopt(route.local, [client, cluster_address, own]);
        check_reachable(own, route).map_err(ClusterError::Unreachable)?;
        let answer = match ask_to_join(self.peers, &peer, self.registration).await {
            Ok((node, ControlReply::Later(_))) if node.cluster.is_empty() => {
                ask(self.peers, &peer, &ControlRequest::Introduce(self.registration.peer.clone()), JOIN_TIMEOUT).await
            }
            answer => answer,
        };
        let finding = match answer {
            Ok((_, ControlReply::Registered { cluster, no, .. })) => {
                let advertised = &self.registration.peer;
                tracing::info!(node = no.0, cluster = hex::encode(&cluster), %seed, %advertised, "joined a cluster");
                return Ok(Outcome::Admitted(ClusterMembership { cluster, no }));
            }
            Ok((node, ControlReply::None { is_first })) => Finding::Clusterless { id: node.name, is_first },
            Ok((_, ControlReply::Refused(reason))) => return Err(ClusterError::Refused(reason)),
            Ok((_, ControlReply::Later(reason))) => Finding::Later(reason),
            Ok(_) => Finding::Later("unexpected answer".to_owned()),
            Err(HandshakeError::Twin) => return Err(ClusterError::ClonedDataDir { at: peer }),
            Err(error) => self.explain(error, &seed, &peer),
        };
        Ok(Outcome::Reported(Report { position, label, finding }))
    }

    /// What it means that a request to `peer`, the peer address of `seed` as far as that is known, has failed.
    fn explain(&self, error: HandshakeError, seed: &HostPort, peer: &HostPort) -> Finding {
        match error {
            HandshakeError::Myself => Finding::Myself,
            HandshakeError::Secret => Finding::OtherSecret(error.to_string()),
            _ if error.is_final() => Finding::Hopeless(error.to_string()),
            HandshakeError::TlsFailed(_) | HandshakeError::Refused(_) => Finding::Absent(error.to_string()),
            _ if peer.port != seed.port => Finding::Absent(format!(
                "it answers, but not at its peer port {}: {error}. Is it a Larder node with a cluster secret, and is \
                 that its peer port?",
                peer.port
            )),
            _ if self.listening.addresses.iter().all(IpAddr::is_loopback) && !is_loopback(seed) => {
                Finding::Absent(format!("{error}; nodes on several machines need --bind 0.0.0.0"))
            }
            _ => Finding::Absent(error.to_string()),
        }
    }
}

/// Fails if waiting for the seeds is useless.
fn check_hope(reports: &[Report], quorum: Quorum) -> Result<(), ClusterError> {
    let listed: Vec<&Report> = reports.iter().filter(|report| report.position.is_some()).collect();
    let other_secrets = listed.iter().filter(|report| matches!(report.finding, Finding::OtherSecret(_))).count();
    // A name that leads to this node may get more addresses.
    let is_listed = listed.iter().any(|report| report.finding == Finding::Myself);
    let expected = listed.len().max(if is_listed { quorum.nodes_min } else { 1 });
    for Report { label, finding, .. } in listed {
        match finding {
            Finding::OtherSecret(_) if 2 * other_secrets < expected => {}
            Finding::OtherSecret(reason) | Finding::Hopeless(reason) => {
                return Err(ClusterError::NotOurCluster { at: label.clone(), reason: reason.clone() });
            }
            _ => {}
        }
    }
    Ok(())
}

/// A report for the status. `obstacle` keeps this node, the first of its list, from founding a cluster.
fn describe(Report { label, finding, position }: &Report, obstacle: Option<&str>) -> String {
    match (finding, obstacle.filter(|_| *position == Some(0))) {
        (Finding::Myself, Some(obstacle)) => format!("{label} (this node, first of the list: {obstacle})"),
        (Finding::Myself, None) => format!("{label} (this node)"),
        (Finding::Clusterless { is_first: true, .. }, _) => format!("{label} (it is to found the cluster)"),
        (Finding::Clusterless { .. }, _) => format!("{label} (it has no cluster yet)"),
        (Finding::Later(reason) | Finding::Absent(reason), _)
        | (Finding::Hopeless(reason) | Finding::OtherSecret(reason), _) => format!("{label} ({reason})"),
    }
}
