//! Replies to the requests of one connection. Those that take time are polled by the connection's own task.

use super::connection::Connection;
use super::frame::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// The most replies that are sent before other tasks get their turn.
const TURN_REPLIES_MAX: usize = 256;

/// A request of the peer.
pub struct Request {
    pub to: ReplyTo,
    pub body: Bytes,
}

/// The address of a reply.
#[derive(Debug, Clone, Copy)]
pub struct ReplyTo {
    pub service: u8,
    pub id: u64,
    /// Whether the reply may wait for those to other such requests.
    pub is_batched: bool,
}

struct LateReply(ReplyTo, BoxFuture<'static, Bytes>);

impl Future for LateReply {
    type Output = (ReplyTo, Bytes);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Poll::Ready((self.0, ready!(self.1.poll_unpin(context))))
    }
}

/// Sends each reply as soon as it is ready, so that a slow request holds up no other.
pub struct Answers {
    connection: Arc<Connection>,
    pending: FuturesUnordered<LateReply>,
    /// How many of those are batched.
    batched: usize,
}

impl Answers {
    pub fn new(connection: Arc<Connection>) -> Self {
        Self { connection, pending: FuturesUnordered::new(), batched: 0 }
    }

    pub fn now(&self, to: ReplyTo, reply: &dyn Body) {
        // The last batched reply is sent at once, and takes the others along.
        self.connection.reply(to.service, to.id, reply, to.is_batched && self.batched > 0);
    }

    /// Futures are first polled in the order in which they were added.
    pub fn later(&mut self, to: ReplyTo, reply: BoxFuture<'static, Bytes>) {
        self.batched += usize::from(to.is_batched);
        self.pending.push(LateReply(to, reply));
    }

    /// Sends the replies that are ready. Ready when none is left.
    pub fn poll_all(&mut self, context: &mut Context<'_>) -> Poll<()> {
        for _ in 0..TURN_REPLIES_MAX {
            // Without its share of tokio's budget, each of many ready futures would be polled many times in vain.
            let next = tokio::task::unconstrained(self.pending.next()).poll_unpin(context);
            let Some((to, reply)) = ready!(next) else { return Poll::Ready(()) };
            self.batched -= usize::from(to.is_batched);
            self.now(to, &reply);
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Lets the requests that have begun run to their end, although their replies can no longer be sent.
    pub(super) fn detach(&mut self) {
        if !self.pending.is_empty()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(tokio::task::unconstrained(std::mem::take(&mut self.pending).count()));
        }
    }
}
