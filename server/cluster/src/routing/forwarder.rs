//! Sends requests to other nodes' replicas, and waits for their outcomes.
//!
//! A request is encoded into the send buffer of its core's connection, and its sender waits in that connection's table
//! of calls. Only a request that is overdue gets timers, to find out whether its target still leads or hangs.

use super::forwarding::decode_outcome;
use super::hang_detector::HungNodes;
use super::routes::{Forward, ForwardKind, LeaderChange, Routes};
use crate::rpc::service;
use bytes::Bytes;
use futures::FutureExt;
use larder_base::env::Env;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use larder_peer::{Call, CallError, Connection, Path, Peers, Urgency, transfer_time};
use larder_replication::partition::{Refusal, SubBatchOutcome};
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// How long a forwarded request may take before its outcome counts as unknown.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which a pending request checks whether its target still leads the partition. A deposed leader has one to
/// two intervals left to answer. A leader that transfers leadership answers its pending requests at once.
const LEADER_CHECK_PERIOD: Duration = Duration::from_millis(250);
/// Longer than any node runs.
const FOR_EVER: Duration = Duration::from_secs(20 * 365 * 86_400);

/// The links that forwarded requests travel on.
pub trait ForwardLinks: Send + Sync + 'static {
    /// # Errors
    /// [`CallError::NotSent`] if there is no link.
    fn connection(&self, to: NodeNo, path: Path) -> Result<Arc<Connection>, CallError>;
}

impl ForwardLinks for Peers {
    fn connection(&self, to: NodeNo, path: Path) -> Result<Arc<Connection>, CallError> {
        Self::connection(self, to, path)
    }
}

/// What a node needs to forward requests.
pub(super) struct Forwarder {
    pub env: Env,
    pub links: Arc<dyn ForwardLinks>,
    pub hung: HungNodes,
}

/// A request whose outcome [`Routes::outcome`] returns. If it is dropped, the request may still take effect.
pub struct SentRequest {
    /// `None` once the outcome is known to be uncertain.
    call: Option<Result<Call, CallError>>,
    is_overdue: bool,
    leader_change: LeaderChange,
    /// In whole seconds.
    timeout: u32,
    probes: bool,
}

impl SentRequest {
    /// The outcome, once it is known. `None` if it is uncertain or overdue: then [`Routes::outcome`] goes on.
    pub fn poll_known(&mut self, context: &mut Context<'_>) -> Poll<Option<SubBatchOutcome>> {
        let reply = match &mut self.call {
            Some(Ok(call)) if !self.is_overdue => ready!(call.poll_unpin(context)),
            Some(Err(error)) => Err(*error),
            _ => return Poll::Ready(None),
        };
        self.is_overdue = matches!(reply, Err(CallError::Timeout));
        Poll::Ready(match outcome_of(reply) {
            _ if self.is_overdue => None,
            SubBatchOutcome::Uncertain => {
                self.call = None;
                None
            }
            outcome => Some(outcome),
        })
    }
}

fn outcome_of(reply: Result<Bytes, CallError>) -> SubBatchOutcome {
    match reply {
        Ok(body) => decode_outcome(body),
        Err(CallError::Lost | CallError::Timeout) if !planted(Bug::LostRequestCountsAsUnsent) => {
            SubBatchOutcome::Uncertain
        }
        Err(_) => SubBatchOutcome::Refused(Refusal::Unreachable),
    }
}

impl Routes {
    /// Sends a request to another node's replica. A hung node is sent no commands until it responds again, nor is a
    /// partition that is down.
    pub fn send(&self, to: NodeNo, mut request: Forward) -> SentRequest {
        use ForwardKind::{Fence, Outcome, ReplicaManager, Run, Unwait, Unwatch, Wait};
        let (service, waits) = match request.kind {
            Wait { timeout_ms, .. } | ReplicaManager { timeout_ms, .. } => {
                (service::WAIT, Some(timeout_ms.map_or(FOR_EVER, Duration::from_millis).min(FOR_EVER)))
            }
            Unwait { .. } => (service::WAIT, None),
            _ => (service::FORWARD, None),
        };
        let leader_change = self.leader_change(&request, to);
        request.term_max = request.term_max.min(leader_change.term);
        // A write with a request id is fenced off if it comes late, unless its partition is solo and so has no term.
        let is_fenced = request.request_id.is_some() && leader_change.term > 0;
        let may_be_late = request.kind == Run && (request.only_reads || is_fenced);
        let path = if may_be_late { Path::OwnCore } else { Path::Main };
        let call = self.forwarder.as_ref().ok_or(CallError::NotSent).and_then(|forwarder| {
            let send =
                || forwarder.links.connection(to, path)?.call(service, &request, Urgency::Now, LEADER_CHECK_PERIOD);
            match request.kind {
                _ if !forwarder.hung.has(to) && !self.is_down(request.partition) => send(),
                // These release state on the peer.
                Unwait { .. } | Unwatch { .. } => send(),
                // A fence must be there before any later write. Its reply is not waited for.
                Fence { .. } | Outcome(_) => send().and(Err(CallError::NotSent)),
                _ => Err(CallError::NotSent),
            }
        });
        let timeout = FORWARD_TIMEOUT + waits.unwrap_or_default() + transfer_time(request.batch.len());
        // Blocking commands may wait for hours in large numbers, and the leader probes their nodes itself.
        let (timeout, probes) = (timeout.as_secs() as u32, waits.is_none());
        SentRequest { call: Some(call), is_overdue: false, leader_change, timeout, probes }
    }

    /// The outcome of a request: refused as unreachable if it was certainly not sent, uncertain if it may have arrived.
    /// A node that hangs or is deposed is not waited for. A blocking request has its outcome when it ends.
    pub async fn outcome(&self, mut sent: SentRequest) -> SubBatchOutcome {
        match poll_fn(|context| sent.poll_known(context)).await {
            Some(outcome) => outcome,
            None if sent.is_overdue => outcome_of(Box::pin(self.overdue_reply(sent)).await),
            None => SubBatchOutcome::Uncertain,
        }
    }

    /// [`Routes::send`] at once, and then [`Routes::outcome`].
    pub fn forward(
        self: &Arc<Self>,
        to: NodeNo,
        request: Forward,
    ) -> futures::future::BoxFuture<'static, SubBatchOutcome> {
        let (routes, sent) = (Arc::clone(self), self.send(to, request));
        Box::pin(async move { routes.outcome(sent).await })
    }

    async fn overdue_reply(
        &self,
        SentRequest { call, leader_change, timeout, probes, .. }: SentRequest,
    ) -> Result<Bytes, CallError> {
        let forwarder = self.forwarder.as_ref().ok_or(CallError::Lost)?;
        let sleep = forwarder.env.sleep;
        let until_deposed = async {
            let mut was_deposed = false;
            loop {
                match self.has_happened(&leader_change) || probes && self.is_down(leader_change.partition) {
                    true if was_deposed => return,
                    is_deposed => was_deposed = is_deposed,
                }
                sleep(LEADER_CHECK_PERIOD).await;
            }
        };
        tokio::select! {
            biased;
            reply = call.ok_or(CallError::Lost)?? => reply,
            () = until_deposed => Err(CallError::Lost),
            () = forwarder.until_hung(leader_change.to, LEADER_CHECK_PERIOD), if probes => Err(CallError::Lost),
            () = sleep(Duration::from_secs(timeout.into())) => Err(CallError::Timeout),
        }
    }
}
