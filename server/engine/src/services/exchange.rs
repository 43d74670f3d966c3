//! Asking all nodes: executes a [`PeerRequest`] here and on the peers, and builds a client's reply from the results.

use crate::bus::request::PeerRequest;
use crate::client::PortKind;
use crate::flow::Flow;
use crate::node::{ConnectionContext, NodePort};
use bytes::{Buf, Bytes};
use futures::future::{BoxFuture, ready};
use larder_protocol::ReplyBuffer;

/// Executes a request from the cluster bus. The crate of the command handlers registers it.
pub struct PeerHandler(pub fn(&dyn NodePort, PeerRequest) -> Bytes);

inventory::collect!(PeerHandler);

/// The numbers in a reply.
pub fn numbers(mut reply: Bytes) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || reply.try_get_u64_le().ok())
}

/// Executes a request on this node and returns the reply.
pub fn answer(node: &dyn NodePort, request: PeerRequest) -> Bytes {
    inventory::iter::<PeerHandler>.into_iter().next().expect("the program links larder-commands").0(node, request)
}

/// Sends a request to this node and, on the client port, to all peers. Returns the replies, this node's first.
pub fn ask(context: &ConnectionContext<'_>, request: PeerRequest) -> BoxFuture<'static, Vec<Bytes>> {
    let here = answer(&**context.node, request.clone());
    let others = match context.session.port {
        // A script cannot wait for replies, but the peers still execute the request.
        PortKind::Client if context.session.in_script.is_some() => {
            context.node.clients().scripts.outbox.push(request);
            None
        }
        PortKind::Client => context.node.ask_other_nodes(&request),
        PortKind::Cluster | PortKind::Replica | PortKind::Sentinel => None,
    };
    match others {
        None => Box::pin(ready(vec![here])),
        Some(others) => Box::pin(async move { [vec![here], others.await].concat() }),
    }
}

/// Defers the client's reply until `replies` resolves, and builds it with `write`.
pub fn answer_with(
    replies: BoxFuture<'static, Vec<Bytes>>,
    out: &ReplyBuffer,
    write: impl FnOnce(Vec<Bytes>, &mut ReplyBuffer) + Send + 'static,
) -> Flow {
    let version = out.version();
    Flow::Wait(Box::pin(async move {
        let replies = replies.await;
        let mut out = ReplyBuffer::new(version);
        write(replies, &mut out);
        out.take()
    }))
}
