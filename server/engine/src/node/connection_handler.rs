//! Handlers that work on a connection and its node.

use super::NodePort;
use super::session::Session;
use crate::Family;
use crate::client::PortKind;
use crate::exec::containment::error_of;
use crate::flow::Flow;
use crate::spec::ConnectionHandler;
use crate::{CommandError, CommandSpec, Handler};
use larder_base::panics::{self, injection};
use larder_config::setting;
use larder_protocol::{Args, ReplyBuffer};
use std::any::Any;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

/// What a standalone Redis answers to the commands of Redis Cluster.
pub const NO_CLUSTER: CommandError = CommandError::text("ERR This instance has cluster support disabled");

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
        if spec.is_discovery && context.session.port == PortKind::Client {
            check_discovery(spec, context, args)?;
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

/// Fails as a standalone Redis does, if the client port is to pass for one.
#[cold]
fn check_discovery(spec: &CommandSpec, context: &ConnectionContext<'_>, args: Args<'_>) -> Result<(), CommandError> {
    if context.node.settings().get(setting!("cluster-discovery")) == "yes" {
        return Ok(());
    }
    Err(match spec.family {
        Family::Cluster => NO_CLUSTER,
        _ => {
            let (name, subcommand) = (&args[0], &args[1]);
            CommandError::repeating(&[
                b"ERR unknown command '",
                name,
                b"', with args beginning with: '",
                subcommand,
                b"' ",
            ])
        }
    })
}
