//! Runs the commands of the REST API, which `larder-rest` translates. Each request is a [`Visit`].

mod memory;
mod stream;
mod typed_scan;

use super::http_client::admission::{Rules, Source};
use super::http_client::{Visit, closed, error_of, unsupported};
use futures::FutureExt;
use larder_base::ids::UserNo;
use larder_base::limits::BATCH_COMMANDS_MAX;
use larder_dispatch::Dispatcher;
use larder_engine::acl::denials::{Denial, Origin, Reason};
use larder_engine::acl::user::User;
use larder_engine::client::client_memory::ClientMemoryKind;
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::node::NodePort;
use larder_engine::node::session::Session;
use larder_engine::services::access;
use larder_engine::spec::lookup::{CommandEntry, Lookup};
use larder_protocol::{Args, CommandBatch, Flags, Limits, ReplyBuffer, RequestDecoder, scan};
use larder_rest::{Endpoint, Login, Replies, Request, events};
use larder_telemetry::{ClaimedConnection, ConnectionHandle, HttpConnection, HttpResponse, Refusal, SpareCapacity};
use memory::{Permit, ResponseMemory};
use std::sync::Arc;
use std::time::Duration;

/// The time limit of a request, until its response begins.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Commands, and the bytes that hold their arguments.
type Batch<'a> = (&'a [u8], CommandBatch);

/// A request that has logged in.
struct Call {
    visit: Visit,
    login: Login,
    connection: ClaimedConnection,
    memory: ResponseMemory,
}

impl Call {
    /// Checks that the token has not been revoked since the login.
    fn check_token(&self) -> Result<(), Refusal> {
        let user = access::named(&*self.visit.node, &self.login.name);
        if user.is_some_and(|user| accepts(&user, &self.login)) { Ok(()) } else { Err(wrong_token()) }
    }

    /// See [`ResponseMemory::turn`].
    async fn turn(&mut self) -> Result<Permit, Refusal> {
        let node = Arc::clone(&self.visit.node);
        self.visit.unless_abandoned(self.memory.turn(&*node).map(Ok)).await
    }

    /// Runs some commands of a batch when it is this request's turn. Returns the position to continue from.
    async fn step(&mut self, batch: &Batch<'_>, from: usize, output: &mut ReplyBuffer) -> Result<usize, Refusal> {
        let turn = self.turn().await?;
        let at = self.visit.begin(batch.0, &batch.1, from, output).await?;
        if self.visit.executor.is_parked() {
            drop(turn);
            self.memory.end_overdraft();
        }
        self.visit.finish(output).await?;
        Ok(at)
    }
}

/// Connections without a request may use what the clients leave of `maxclients`, and together as much memory as one
/// request.
pub(super) fn spare_capacity(node: &dyn NodePort) -> SpareCapacity {
    let live = node.settings().live();
    let connections = (live.maxclients() as usize).saturating_sub(node.clients().len());
    SpareCapacity { connections, bytes: request_bytes_max(live) }
}

pub(super) async fn run(
    node: Arc<dyn NodePort>,
    dispatcher: Arc<Dispatcher>,
    connection: HttpConnection,
    handle: Arc<ConnectionHandle>,
    mut request: Request,
) -> Result<HttpResponse, Refusal> {
    Rules::of(&*node).admit(Source::of(&*node, connection, request.is_local))?;
    let mut session = Visit::session(&*node, connection, false);
    session.is_rest = true;
    let login = log_in(&*node, &mut session, request.login.take());
    // The visit also unregisters a client whose login has failed.
    let visit = Visit::new(node, dispatcher, session);
    let (login, memory) = (login?, ResponseMemory::new(Arc::clone(visit.client())));
    let connection = handle.claim();
    visit.run(TIMEOUT, |visit| serve(Box::new(Call { visit, login, connection, memory }), request)).await
}

/// As for AUTH, except that a user without a password is refused, who would accept any token.
fn accepts(user: &User, login: &Login) -> bool {
    user.accepts(&login.password) && !user.needs_no_password
}

fn wrong_token() -> Refusal {
    Refusal::new(401, "WRONGPASS the token must be USER:PASSWORD of an enabled user who has a password")
}

fn log_in(node: &dyn NodePort, session: &mut Session, login: Option<Login>) -> Result<Login, Refusal> {
    let user = login.as_ref().and_then(|login| access::named(node, &login.name));
    if let Some((user, login)) = user.as_ref().zip(login)
        && accepts(user, &login)
    {
        session.log_in((user.no != UserNo::default()).then(|| Arc::clone(user)));
        return Ok(login);
    }
    // What names no user may be part of a secret, so ACL LOG does not get it.
    let user = user.map_or_else(|| b"(unknown)".to_vec(), |user| user.name.clone());
    let denial = Denial { reason: Reason::Auth, origin: Origin::TopLevel, object: b"AUTH".to_vec(), user };
    access::note(node, denial, Some(&session.client));
    Err(wrong_token())
}

async fn serve(mut call: Box<Call>, mut request: Request) -> Result<HttpResponse, Refusal> {
    let (endpoint, mut replies) = (request.endpoint, Replies::new(request.endpoint, request.encoding));
    let (node, client) = (Arc::clone(&call.visit.node), Arc::clone(call.visit.client()));
    let reading = async {
        let bytes = request.length_max(memory::SHORT_BYTES).await?;
        let reserved = memory::reserve_body(&*node, bytes).await;
        Ok((request.commands().await?, reserved))
    };
    let (commands, reserved) = call.visit.unless_abandoned(reading).await?;
    let _reserved = memory::shrink_body(&*node, reserved, commands.as_resp().len());
    call.check_token()?;
    let batches = decode_request(commands.as_resp(), node.settings().live().bulk_bytes_max())?;
    let bytes: usize = batches.iter().map(|(input, batch)| input.len() + batch.memory_bytes()).sum();
    client.memory.set(ClientMemoryKind::Query, bytes as u64);
    if endpoint == Endpoint::Subscription {
        return subscribe(call, &batches[0]).await;
    }
    unsupported::check_rest(batches.iter().flat_map(|(input, batch)| batch.iter(input)))?;
    // Clients would repeat the request if its connection were closed.
    replies.limit(node.settings().live().output_limit(false).hard_bytes as usize);
    if endpoint == Endpoint::Transaction {
        Box::pin(transact(&mut call, &batches, &mut replies)).await?;
    } else {
        execute(&mut call, &batches, &mut replies).await?;
    }
    if replies.is_overdrawn() {
        replies.refuse_rest(commands.count());
    }
    // Replies are missing if the node stops, or the client was killed.
    if replies.count() != commands.count() {
        return Err(closed());
    }
    Ok(replies.into_response(|bytes| stream::replies(call, bytes)))
}

async fn subscribe(mut call: Box<Call>, command: &Batch<'_>) -> Result<HttpResponse, Refusal> {
    let mut confirmations = ReplyBuffer::default();
    call.visit.execute_batch(command.0, &command.1, &mut confirmations).await?;
    match error_of(confirmations.as_slice()) {
        Some(error) => Err(Refusal::new(400, error)),
        None if !call.visit.client().is_subscribed() => Err(closed()),
        None => Ok(events::response(stream::messages(call, confirmations.as_slice()))),
    }
}

/// Decodes the commands of a request. Each [`typed_scan`] gets a batch of its own.
fn decode_request(input: &[u8], bulk_bytes_max: u64) -> Result<Vec<Batch<'_>>, Refusal> {
    let mut batches = Vec::new();
    for (input, batch) in decode(input, bulk_bytes_max, BATCH_COMMANDS_MAX)? {
        if batch.iter(input).any(|args| typed_scan::plain_scan(args).is_some()) {
            batches.extend(decode(input, bulk_bytes_max, 1)?);
        } else {
            batches.push((input, batch));
        }
    }
    Ok(batches)
}

/// Decodes commands into batches, within the limits of the client port.
fn decode(mut input: &[u8], bulk_bytes_max: u64, commands_max: usize) -> Result<Vec<Batch<'_>>, Refusal> {
    let bulk_bytes_max = u32::try_from(bulk_bytes_max).unwrap_or(u32::MAX);
    let (mut decoder, mut batches) = (RequestDecoder::new(Limits { bulk_bytes_max, ..Limits::default() }), Vec::new());
    decoder.set_authenticated(true);
    loop {
        let mut batch = CommandBatch::default();
        let decoded = decoder.decode(input, &mut batch, commands_max);
        let (own, rest) = input.split_at(decoded.map_err(|error| Refusal::new(400, format!("ERR {error}")))?);
        if batch.is_empty() {
            return Ok(batches);
        }
        batches.push((own, batch));
        input = rest;
    }
}

/// Runs commands as a pipeline.
async fn execute(call: &mut Call, batches: &[Batch<'_>], replies: &mut Replies) -> Result<(), Refusal> {
    call.visit.executor.continue_pipeline(true);
    for commands @ (input, batch) in batches {
        let (mut at, scan) = (0, batch.iter(input).next().and_then(typed_scan::plain_scan));
        let mut writes = batch.iter(input).map(may_write);
        while at < batch.len() && !call.visit.executor.is_closing() && !replies.is_overdrawn() {
            if replies.count() > 0 {
                // A long pipeline must not keep the core.
                tokio::task::yield_now().await;
            }
            let mut output = ReplyBuffer::default();
            match &scan {
                Some(scan) => {
                    let _turn = call.turn().await?;
                    (output, at) = (Box::pin(typed_scan::run(&mut call.visit, scan)).await?, 1);
                }
                None => at = call.step(commands, at, &mut output).await?,
            }
            each_reply(&output).for_each(|reply| replies.push(reply, writes.next().unwrap_or(true)));
            call.memory.set(replies.bytes());
        }
    }
    Ok(())
}

fn may_write(args: Args<'_>) -> bool {
    let is_writer = |it: &CommandEntry| it.is_write() || it.spec.runs_scripts && !it.has(Flags::READONLY);
    Lookup::for_clients().find(args).is_ok_and(is_writer)
}

fn each_reply(output: &ReplyBuffer) -> impl Iterator<Item = &[u8]> {
    let mut rest = output.as_slice();
    std::iter::from_fn(move || rest.split_off(..scan::reply_len(rest).ok()??))
}

/// Runs commands between MULTI and EXEC. If the transaction is discarded, the refusal has the first error.
async fn transact(call: &mut Call, batches: &[Batch<'_>], replies: &mut Replies) -> Result<(), Refusal> {
    call.visit.prepare(&[b"MULTI"], 400).await?;
    let mut cause = None;
    for (input, batch) in batches {
        let (mut output, scan) = (ReplyBuffer::default(), batch.iter(input).next().and_then(typed_scan::plain_scan));
        match scan {
            Some(scan) => output = typed_scan::queue(&mut call.visit, &scan).await?,
            None => call.visit.execute_batch(input, batch, &mut output).await?,
        }
        cause = cause.or_else(|| each_reply(&output).find_map(error_of));
        tokio::task::yield_now().await;
    }
    let (exec, mut reply) = (decode(b"EXEC\r\n", u64::MAX, 1)?, ReplyBuffer::default());
    while !call.visit.executor.is_closing() && call.step(&exec[0], 0, &mut reply).await? == 0 {}
    if let Some(error) = error_of(reply.as_slice()) {
        return Err(Refusal::new(400, cause.map_or(error.clone(), |cause| format!("{error} {cause}"))));
    }
    let writes = batches.iter().any(|(input, batch)| batch.iter(input).any(may_write));
    scan::elements(reply.as_slice()).into_iter().flatten().flatten().for_each(|reply| replies.push(reply, writes));
    call.memory.set(replies.bytes());
    Ok(())
}
