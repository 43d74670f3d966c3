//! Runs the commands of the dashboard's key browser and console.
//!
//! Each request is a short-lived client of this node: it is registered like one, logs in with AUTH, and hands its
//! commands to a [`ClientExecutor`]. So permissions, ACL LOG, MONITOR, routing and durability are a client's, and a
//! changed password or a disabled user applies to the next request.

mod admission;
mod replies;
mod unsupported;

use admission::Rules;
use larder_base::clock;
use larder_engine::acl;
use larder_engine::client::session::{Activity, PortKind, Session};
use larder_engine::node::NodePort;
use larder_frontend::dispatch::Dispatcher;
use larder_frontend::executor::ClientExecutor;
use larder_frontend::resp::encode_command;
use larder_protocol::{CommandBatch, ReplyBuffer, RequestDecoder};
use larder_telemetry::{CommandRequest, HttpConnection, Refusal};
use replies::Replies;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The time limit of a request, including the arrival of its commands.
const TIMEOUT: Duration = Duration::from_secs(10);
const COMMANDS_MAX: usize = 1000;

/// Runs the commands of a request in order, and returns their replies as [`Replies`] encodes them.
pub(super) async fn run(
    node: Arc<dyn NodePort>,
    dispatcher: Arc<Dispatcher>,
    request: CommandRequest,
) -> Result<Vec<u8>, Refusal> {
    let source = admission::Source::of(&*node, &request);
    Rules::of(&*node).admit(source)?;
    let (requester, _waiting) = oneshot::channel();
    let mut visit = Visit::begin(node, dispatcher, request.connection, requester);
    let client = Arc::clone(&visit.executor.session().client);
    // As on the client port, a command that has begun runs to its end when its client has gone. MIGRATE, for example,
    // must not stop between copying a key and deleting it.
    let task = tokio::spawn(async move {
        tokio::select! {
            biased;
            replies = visit.serve(request, source) => replies,
            () = client.until_interrupted() => Err(closed()),
        }
    });
    match tokio::time::timeout(TIMEOUT, task).await {
        Ok(ended) => ended.unwrap_or_else(|_| Err(closed())),
        Err(_) => Err(unfinished(504, &format!("no reply within {} seconds", TIMEOUT.as_secs()))),
    }
}

fn unfinished(status: u16, what: &str) -> Refusal {
    Refusal::new(status, format!("{what}; a write may still take effect"))
}

fn closed() -> Refusal {
    unfinished(503, "the node closed the connection")
}

/// The client of one request.
struct Visit {
    node: Arc<dyn NodePort>,
    executor: ClientExecutor,
    /// Closed once nobody waits for the replies. No further command begins then.
    requester: oneshot::Sender<()>,
}

impl Visit {
    fn begin(
        node: Arc<dyn NodePort>,
        dispatcher: Arc<Dispatcher>,
        connection: HttpConnection,
        requester: oneshot::Sender<()>,
    ) -> Self {
        let client = node.clients().register(connection.peer.into(), connection.local.into(), clock::boot_ms());
        client.set_activity(Activity::Working);
        let session = Session::new(client, PortKind::Client, !acl::wants_login(&*node));
        Self { node, executor: ClientExecutor::new(dispatcher, session), requester }
    }

    async fn serve(&mut self, request: CommandRequest, source: admission::Source) -> Result<Vec<u8>, Refusal> {
        if let Some((name, password)) = &request.login {
            self.prepare(&[b"AUTH", name, password], 403).await?;
        }
        let session = self.executor.session();
        if !session.authenticated {
            return Err(Refusal::new(403, "NOAUTH Authentication required."));
        }
        let has_password = session.user().map_or_else(|| acl::wants_login(&*self.node), |user| !user.needs_no_password);
        source.admit_user(has_password)?;
        let input = tokio::select! {
            body = request.body => body?,
            () = self.requester.closed() => return Err(closed()),
        };
        let batch = decode(&input)?;
        unsupported::check(batch.iter(&input))?;
        if request.database != 0 {
            self.prepare(&[b"SELECT", request.database.to_string().as_bytes()], 422).await?;
        }
        let mut replies = Replies::new(request.string_bytes_max);
        // One at a time, so that no more than one reply is held at its full length.
        for args in batch.iter(&input) {
            let reply = self.execute(&args.iter().collect::<Vec<_>>()).await?;
            replies.push(reply.as_slice());
            // The commands of a transaction must not run outside one.
            let is_multi_refused = args[0].eq_ignore_ascii_case(b"multi") && error_of(&reply).is_some();
            if is_multi_refused || self.executor.is_closing() {
                break;
            }
        }
        Ok(replies.into_bytes())
    }

    /// Runs a command that the request's own depend on. Its error refuses the request, with `status`.
    async fn prepare(&mut self, words: &[&[u8]], status: u16) -> Result<(), Refusal> {
        error_of(&self.execute(words).await?).map_or(Ok(()), |error| Err(Refusal::new(status, error)))
    }

    async fn execute(&mut self, words: &[&[u8]]) -> Result<ReplyBuffer, Refusal> {
        let input = encode_command(words);
        let (batch, mut reply, mut at) = (decode(&input)?, ReplyBuffer::default(), 0);
        while at < batch.len() && !self.executor.is_closing() {
            at = self.executor.execute(&input, &batch, at, &mut reply).await;
            tokio::select! {
                biased;
                () = self.requester.closed() => return Err(closed()),
                () = self.executor.finish_wait(&mut reply) => {}
            }
        }
        self.executor.until_logged().await;
        Ok(reply)
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        self.node.clients().unregister(self.executor.session().client.id);
    }
}

fn decode(input: &[u8]) -> Result<CommandBatch, Refusal> {
    let (mut decoder, mut batch) = (RequestDecoder::default(), CommandBatch::default());
    decoder.set_authenticated(true);
    match decoder.decode(input, &mut batch, COMMANDS_MAX) {
        Ok(consumed) if consumed == input.len() => Ok(batch),
        Ok(_) if batch.len() == COMMANDS_MAX => Err(Refusal::new(413, format!("more than {COMMANDS_MAX} commands"))),
        Ok(_) => Err(Refusal::new(400, "a command is incomplete or malformed")),
        Err(error) => Err(Refusal::new(400, error.to_string())),
    }
}

fn error_of(reply: &ReplyBuffer) -> Option<String> {
    reply.as_slice().strip_prefix(b"-").map(|error| String::from_utf8_lossy(error.trim_ascii_end()).into_owned())
}
