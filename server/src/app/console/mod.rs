//! Runs the commands of the dashboard's key browser and console. Each request is a [`Visit`], and logs in with AUTH.

mod replies;

use super::http_client::admission::{Rules, Source};
use super::http_client::{Visit, decode, error_of, unsupported};
use larder_config::setting;
use larder_dispatch::Dispatcher;
use larder_engine::node::NodePort;
use larder_engine::services::access;
use larder_telemetry::{CommandRequest, Refusal};
use replies::Replies;
use std::sync::Arc;
use std::time::Duration;

/// The time limit of a request, including the arrival of its commands.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Runs the commands of a request in order, and returns their replies as [`Replies`] encodes them.
pub(super) async fn run(
    node: Arc<dyn NodePort>,
    dispatcher: Arc<Dispatcher>,
    request: CommandRequest,
) -> Result<Vec<u8>, Refusal> {
    if node.settings().get(setting!("http-commands")) == "no" {
        return Err(Refusal::new(403, "DENIED the key browser and the console are off at this node (http-commands)."));
    }
    let source = Source::of(&*node, request.connection, request.is_local);
    Rules::of(&*node).admit(source)?;
    let session = Visit::session(&*node, request.connection, !access::wants_login(&*node));
    Visit::new(node, dispatcher, session).run(TIMEOUT, |visit| serve(visit, request, source)).await
}

async fn serve(mut visit: Visit, request: CommandRequest, source: Source) -> Result<Vec<u8>, Refusal> {
    if let Some((name, password)) = &request.login {
        visit.prepare(&[b"AUTH", name, password], 403).await?;
    }
    let session = visit.executor.session();
    if !session.authenticated {
        return Err(Refusal::new(403, "NOAUTH Authentication required."));
    }
    let has_password = session.user().map_or_else(|| access::wants_login(&*visit.node), |user| !user.needs_no_password);
    source.admit_user(has_password)?;
    let input = visit.unless_abandoned(request.body.read()).await?;
    let batch = decode(&input)?;
    unsupported::check(batch.iter(&input))?;
    if request.database != 0 {
        visit.prepare(&[b"SELECT", request.database.to_string().as_bytes()], 422).await?;
    }
    let mut replies = Replies::new(request.string_bytes_max);
    // One at a time, so that no more than one reply is held at its full length.
    for args in batch.iter(&input) {
        let reply = visit.execute(&args.iter().collect::<Vec<_>>()).await?;
        replies.push(reply.as_slice());
        // The commands of a transaction must not run outside one.
        let is_multi_refused = args[0].eq_ignore_ascii_case(b"multi") && error_of(reply.as_slice()).is_some();
        if is_multi_refused || visit.executor.is_closing() {
            break;
        }
    }
    Ok(replies.into_bytes())
}
