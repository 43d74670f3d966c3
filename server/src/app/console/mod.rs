//! Runs the commands of the dashboard's key browser and console. Each request is a [`Visit`], and logs in with AUTH.
//!
//! The key browser names an operation, and its requests do not count as accesses for eviction. The body is always
//! lists of strings in RESP.
//!
//! | Operation | Body | Response |
//! |-|-|-|
//! | none, `run` | commands | their replies |
//! | `permitted` | commands | for each, 1 if the user may run it, or 0 |
//! | `locate` | a key | its partition and its slot |
//! | `sample`, `count` | see [`Level::new`] | one level of the tree of prefixes |
//! | `edit` | see [`edit::write_if_unchanged`] | the outcome of a conditional write |

mod edit;
mod replies;
mod tally;
mod tree;

use super::http_client::admission::{Rules, Source};
use super::http_client::{Visit, decode, error_of, unsupported};
use larder_cluster::routing::routes::Routes;
use larder_config::setting;
use larder_dispatch::Dispatcher;
use larder_engine::node::NodePort;
use larder_engine::services::access;
use larder_protocol::Args;
use larder_telemetry::{CommandRequest, Refusal};
use replies::Replies;
use std::sync::Arc;
use std::time::Duration;
use tree::Level;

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
    let mut session = Visit::session(&*node, request.connection, !access::wants_login(&*node));
    if session.authenticated {
        // `permitted` needs the user before any command has run.
        session.log_in(node.clients().access.find(session.user_name()));
    }
    session.no_touch = request.operation.is_some();
    let routes = Arc::clone(&dispatcher.routes);
    Visit::new(node, dispatcher, session).run(TIMEOUT, |visit| serve(visit, request, source, routes)).await
}

async fn serve(
    mut visit: Visit,
    request: CommandRequest,
    source: Source,
    routes: Arc<Routes>,
) -> Result<Vec<u8>, Refusal> {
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
    let lists: Vec<Args<'_>> = batch.iter(&input).collect();
    if request.database != 0 {
        visit.prepare(&[b"SELECT", request.database.to_string().as_bytes()], 422).await?;
    }
    let mut replies = Replies::new(request.string_bytes_max, request.string_offset);
    let map = routes.key_map();
    match (request.operation.as_deref(), &lists[..]) {
        (None | Some("run"), commands) => run_commands(&mut visit, commands, &mut replies).await?,
        (Some("permitted"), commands) => {
            for args in commands {
                replies.push(if edit::is_permitted(visit.executor.session(), *args) { b":1\r\n" } else { b":0\r\n" });
            }
        }
        (Some("locate"), [key]) if key.len() == 1 => {
            let place = map.place(&key[0]);
            replies.push(format!(":{}\r\n:{}\r\n", place.partition.0, place.slot).as_bytes());
        }
        (Some("sample"), [args]) => return Ok(Level::new(&mut visit, &map, args)?.sample().await?.take().into()),
        (Some("count"), [args]) => return Ok(Level::new(&mut visit, &map, args)?.count(&routes).await?.take().into()),
        (Some("edit"), lists) => replies.push(edit::write_if_unchanged(&mut visit, lists).await?.as_slice()),
        _ => return Err(Refusal::new(400, "the operation is unknown, or does not take this body")),
    }
    Ok(replies.into_bytes())
}

async fn run_commands(visit: &mut Visit, commands: &[Args<'_>], replies: &mut Replies) -> Result<(), Refusal> {
    unsupported::check(commands.iter().copied())?;
    // One at a time, so that no more than one reply is held at its full length.
    for args in commands {
        let reply = visit.execute(&args.iter().collect::<Vec<_>>()).await?;
        replies.push(reply.as_slice());
        // The commands of a transaction must not run outside one.
        let is_multi_refused = args[0].eq_ignore_ascii_case(b"multi") && error_of(reply.as_slice()).is_some();
        if is_multi_refused || visit.executor.is_closing() {
            break;
        }
    }
    Ok(())
}
