//! Handlers that work on a connection and its node.

use super::NodePort;
use super::session::Session;
use crate::exec::containment::error_of;
use crate::flow::Flow;
use crate::spec::ConnectionHandler;
use crate::{CommandError, CommandSpec, Handler};
use larder_base::panics::{self, injection};
use larder_protocol::{Args, ReplyBuffer};
use std::any::Any;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

/// The context of a connection handler.
pub struct ConnectionContext<'a> {
    pub session: &'a mut Session,
    pub node: &'a Arc<dyn NodePort>,
}

/// A handler that works on the connection and its node.
pub type ConnectionFn = fn(&mut ConnectionContext<'_>, Args<'_>, &mut ReplyBuffer) -> Result<Flow, CommandError>;

/// The content of [`Handler::Connection`].
#[derive(Clone, Copy)]
pub struct OnConnection(pub ConnectionFn);

impl ConnectionHandler for OnConnection {}

impl OnConnection {
    /// The handler of a command, if it runs on the connection.
    #[inline]
    pub fn of(spec: &CommandSpec) -> Option<Self> {
        let Handler::Connection(handler) = spec.handler else { return None };
        (handler as &dyn Any).downcast_ref().copied()
    }

    /// Runs a command's handler, and later the future of its reply. A panic in either fails the command.
    ///
    /// # Errors
    /// Those of the handler, and [`CommandError::Panicked`].
    #[inline]
    pub fn run(
        spec: &'static CommandSpec,
        context: &mut ConnectionContext<'_>,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<Flow, CommandError> {
        let Self(handler) = Self::of(spec).expect("the command runs on the connection");
        if spec.is_discovery {
            super::discovery::check(spec, context, args)?;
        }
        let fail = move |caught| {
            panics::count(spec.name, 0);
            error_of(caught, spec.name)
        };
        let mut flow = Flow::Done;
        let run = || injection::around(spec.name, args, || handler(context, args, out).map(|it| flow = it));
        panics::catch(run).map_err(fail)??;
        let Flow::Wait(mut reply) = flow else { return Ok(flow) };
        Ok(Flow::Wait(Box::pin(poll_fn(move |task| {
            panics::catch(|| reply.as_mut().poll(task)).unwrap_or_else(|caught| {
                let mut out = ReplyBuffer::default();
                fail(caught).write(&mut out);
                Poll::Ready(out.take())
            })
        }))))
    }
}
