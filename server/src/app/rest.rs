//! Runs the commands of the REST API, which `larder-rest` translates. Each request is a [`Visit`].

use super::http_client::admission::{Rules, Source};
use super::http_client::{Visit, closed, error_of, unsupported};
use larder_base::ids::UserNo;
use larder_base::limits::BATCH_COMMANDS_MAX;
use larder_dispatch::Dispatcher;
use larder_engine::acl::denials::{Denial, Origin, Reason};
use larder_engine::acl::user::User;
use larder_engine::client::client_memory::ClientMemoryKind;
use larder_engine::node::NodePort;
use larder_engine::node::session::Session;
use larder_engine::services::access;
use larder_protocol::{CommandBatch, Limits, ReplyBuffer, RequestDecoder, scan};
use larder_rest::{Endpoint, Login, Replies, Request};
use larder_telemetry::{HttpConnection, REST_TIMEOUT, Refusal};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// More requests would take the connections that health checks need.
static RUNNING: Semaphore = Semaphore::const_new(160);

/// Commands, and the bytes that hold their arguments.
type Batch<'a> = (&'a [u8], CommandBatch);

pub(super) async fn run(
    node: Arc<dyn NodePort>,
    dispatcher: Arc<Dispatcher>,
    connection: HttpConnection,
    request: Request,
) -> Result<Replies, Refusal> {
    Rules::of(&*node).admit(Source::of(&*node, connection, request.is_local))?;
    let _running =
        RUNNING.try_acquire().map_err(|_| Refusal::new(503, "ERR too many requests at this node; none ran"))?;
    let mut session = Visit::session(&*node, connection, false);
    let logged_in = log_in(&*node, &mut session, request.login.as_ref());
    // The visit also unregisters a client whose login has failed.
    let visit = Visit::new(node, dispatcher, session);
    logged_in?;
    visit.run(REST_TIMEOUT, |visit| serve(visit, request)).await
}

/// As for AUTH, except that a user without a password is refused, who would accept any token.
fn accepts(user: &User, login: &Login) -> bool {
    user.accepts(&login.password) && !user.needs_no_password
}

fn wrong_token() -> Refusal {
    Refusal::new(401, "WRONGPASS the token must be USER:PASSWORD of an enabled user who has a password")
}

fn log_in(node: &dyn NodePort, session: &mut Session, login: Option<&Login>) -> Result<(), Refusal> {
    let user = login.and_then(|login| access::named(node, &login.name));
    if let Some((user, login)) = user.as_ref().zip(login)
        && accepts(user, login)
    {
        session.log_in((user.no != UserNo::default()).then(|| Arc::clone(user)));
        return Ok(());
    }
    // What names no user may be part of a secret, so ACL LOG does not get it.
    let user = user.map_or_else(|| b"(unknown)".to_vec(), |user| user.name.clone());
    let denial = Denial { reason: Reason::Auth, origin: Origin::TopLevel, object: b"AUTH".to_vec(), user };
    access::note(node, denial, Some(&session.client));
    Err(wrong_token())
}

async fn serve(mut visit: Visit, mut request: Request) -> Result<Replies, Refusal> {
    let (endpoint, mut replies) = (request.endpoint, Replies::new(request.endpoint, request.encoding));
    let login = request.login.take();
    let commands = visit.unless_abandoned(request.commands()).await?;
    // The token may have been revoked while the body arrived.
    if !login.is_some_and(|login| access::named(&*visit.node, &login.name).is_some_and(|user| accepts(&user, &login))) {
        return Err(wrong_token());
    }
    let batches = decode(commands.as_resp(), visit.node.settings().live().bulk_bytes_max())?;
    unsupported::check_rest(batches.iter().flat_map(|(input, batch)| batch.iter(input)))?;
    let bytes: usize = batches.iter().map(|(input, batch)| input.len() + batch.memory_bytes()).sum();
    visit.executor.session().client.memory.set(ClientMemoryKind::Query, bytes as u64);
    if endpoint == Endpoint::Transaction {
        transact(&mut visit, &batches, &mut replies).await?;
    } else {
        execute(&mut visit, &batches, |reply| replies.push(reply)).await?;
    }
    // Replies are missing if the node stops, or the client was killed.
    if replies.count() == commands.count() { Ok(replies) } else { Err(closed()) }
}

/// Decodes commands into batches, within the limits of the client port.
fn decode(mut input: &[u8], bulk_bytes_max: u64) -> Result<Vec<Batch<'_>>, Refusal> {
    let bulk_bytes_max = u32::try_from(bulk_bytes_max).unwrap_or(u32::MAX);
    let (mut decoder, mut batches) = (RequestDecoder::new(Limits { bulk_bytes_max, ..Limits::default() }), Vec::new());
    decoder.set_authenticated(true);
    loop {
        let mut batch = CommandBatch::default();
        let decoded = decoder.decode(input, &mut batch, BATCH_COMMANDS_MAX);
        let (own, rest) = input.split_at(decoded.map_err(|error| Refusal::new(400, format!("ERR {error}")))?);
        if batch.is_empty() {
            return Ok(batches);
        }
        batches.push((own, batch));
        input = rest;
    }
}

/// Runs commands as a pipeline, and passes on each reply.
async fn execute(visit: &mut Visit, batches: &[Batch<'_>], mut each: impl FnMut(&[u8])) -> Result<(), Refusal> {
    for (input, batch) in batches {
        let mut at = 0;
        while at < batch.len() && !visit.executor.is_closing() {
            let mut output = ReplyBuffer::default();
            at = visit.step(input, batch, at, &mut output).await?;
            let mut rest = output.as_slice();
            while let Ok(Some(length)) = scan::reply_len(rest) {
                each(&rest[..length]);
                rest = &rest[length..];
            }
            // A long pipeline must not keep the core.
            tokio::task::yield_now().await;
        }
    }
    Ok(())
}

/// Runs commands between MULTI and EXEC. If the transaction is discarded, the refusal has the first error.
async fn transact(visit: &mut Visit, batches: &[Batch<'_>], replies: &mut Replies) -> Result<(), Refusal> {
    visit.prepare(&[b"MULTI"], 400).await?;
    let mut cause = None;
    execute(visit, batches, |reply| cause = cause.take().or_else(|| error_of(reply))).await?;
    let reply = visit.execute(&[b"EXEC"]).await?;
    if let Some(error) = error_of(reply.as_slice()) {
        return Err(Refusal::new(400, cause.map_or(error.clone(), |cause| format!("{error} {cause}"))));
    }
    scan::elements(reply.as_slice()).into_iter().flatten().flatten().for_each(|reply| replies.push(reply));
    Ok(())
}
