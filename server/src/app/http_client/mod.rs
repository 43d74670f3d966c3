//! Runs commands that arrive on the HTTP port, for the dashboard and the REST API.
//!
//! Each request is a short-lived client of this node: it is registered like one, logs in, and hands its commands to a
//! [`ClientExecutor`]. So permissions, ACL LOG, MONITOR, routing and durability are a client's, and a changed password
//! or a disabled user applies to the next request.

pub mod admission;
pub mod unsupported;

use larder_base::clock;
use larder_dispatch::Dispatcher;
use larder_engine::client::{Activity, Client, PortKind};
use larder_engine::node::NodePort;
use larder_engine::node::session::Session;
use larder_frontend::executor::ClientExecutor;
use larder_frontend::resp::encode_command;
use larder_protocol::{CommandBatch, ReplyBuffer, RequestDecoder};
use larder_telemetry::{HttpConnection, Refusal};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const COMMANDS_MAX: usize = 1000;

fn unfinished(status: u16, what: &str) -> Refusal {
    Refusal::new(status, format!("{what}; a write may still take effect"))
}

pub fn closed() -> Refusal {
    unfinished(503, "the node closed the connection")
}

/// The client of one request.
pub struct Visit {
    pub node: Arc<dyn NodePort>,
    pub executor: ClientExecutor,
    /// Closed once nobody waits for the replies. No further command begins then, and a blocked one is cancelled.
    requester: watch::Sender<()>,
}

impl Visit {
    /// Registers a client. Its session must be passed to [`Visit::new`], which unregisters it in the end.
    pub fn session(node: &dyn NodePort, connection: HttpConnection, authenticated: bool) -> Session {
        let client = node.clients().register(connection.peer.into(), connection.local.into(), clock::boot_ms());
        client.set_activity(Activity::Working);
        Session::new(client, PortKind::Client, authenticated)
    }

    pub fn new(node: Arc<dyn NodePort>, dispatcher: Arc<Dispatcher>, session: Session) -> Self {
        Self { node, executor: ClientExecutor::new(dispatcher, session), requester: watch::Sender::new(()) }
    }

    pub fn client(&self) -> &Arc<Client> {
        &self.executor.session().client
    }

    /// Runs `serve` in a task of its own, and waits for it for at most `timeout`.
    ///
    /// As on the client port, a command that has begun runs to its end when its client has gone. MIGRATE, for example,
    /// must not stop between copying a key and deleting it.
    pub async fn run<T, F>(self, timeout: Duration, serve: impl FnOnce(Self) -> F) -> Result<T, Refusal>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Refusal>> + Send + 'static,
    {
        let (_waiting, client) = (self.requester.subscribe(), Arc::clone(self.client()));
        let serving = Box::pin(serve(self));
        let task = tokio::spawn(async move {
            tokio::select! {
                biased;
                replies = serving => replies,
                () = client.until_interrupted() => Err(closed()),
            }
        });
        match tokio::time::timeout(timeout, task).await {
            Ok(ended) => ended.unwrap_or_else(|_| Err(closed())),
            Err(_) => Err(unfinished(504, &format!("no reply within {} seconds", timeout.as_secs()))),
        }
    }

    /// Waits for the request's body or for memory, for as long as the replies are wanted.
    pub async fn unless_abandoned<T>(&mut self, body: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
        tokio::select! {
            body = body => body,
            () = self.requester.closed() => Err(closed()),
        }
    }

    /// Runs a command that the request's own depend on. Its error refuses the request, with `status`.
    pub async fn prepare(&mut self, words: &[&[u8]], status: u16) -> Result<(), Refusal> {
        error_of(self.execute(words).await?.as_slice()).map_or(Ok(()), |error| Err(Refusal::new(status, error)))
    }

    pub async fn execute(&mut self, words: &[&[u8]]) -> Result<ReplyBuffer, Refusal> {
        let (input, mut reply) = (encode_command(words), ReplyBuffer::default());
        self.execute_batch(&input, &decode(&input)?, &mut reply).await?;
        Ok(reply)
    }

    /// Runs all commands of a batch, and appends their replies to `replies`.
    pub async fn execute_batch(
        &mut self,
        input: &[u8],
        batch: &CommandBatch,
        replies: &mut ReplyBuffer,
    ) -> Result<(), Refusal> {
        let mut at = 0;
        while at < batch.len() && !self.executor.is_closing() {
            let mut output = ReplyBuffer::default();
            at = self.begin(input, batch, at, &mut output).await?;
            self.finish(&mut output).await?;
            match replies.is_empty() {
                true => *replies = output,
                false => replies.raw(output.as_slice()),
            }
        }
        Ok(())
    }

    /// Runs some commands of a batch, the last of which may be parked. Returns the position to continue from.
    pub async fn begin(
        &mut self,
        input: &[u8],
        batch: &CommandBatch,
        from: usize,
        output: &mut ReplyBuffer,
    ) -> Result<usize, Refusal> {
        if self.requester.is_closed() {
            return Err(closed());
        }
        Ok(self.executor.execute_boxed(input, batch, from, output).await)
    }

    /// Waits until the replies of the commands that have begun may be sent.
    pub async fn finish(&mut self, output: &mut ReplyBuffer) -> Result<(), Refusal> {
        tokio::select! {
            biased;
            () = self.requester.closed() => return Err(closed()),
            () = self.executor.finish_wait(output) => {}
        }
        self.executor.until_logged().await;
        Ok(())
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        self.node.clients().unregister(self.client().id);
    }
}

/// Decodes the commands of the dashboard, or a single one.
pub fn decode(input: &[u8]) -> Result<CommandBatch, Refusal> {
    let (mut decoder, mut batch) = (RequestDecoder::default(), CommandBatch::default());
    decoder.set_authenticated(true);
    match decoder.decode(input, &mut batch, COMMANDS_MAX) {
        Ok(consumed) if consumed == input.len() => Ok(batch),
        Ok(_) if batch.len() == COMMANDS_MAX => Err(Refusal::new(413, format!("more than {COMMANDS_MAX} commands"))),
        Ok(_) => Err(Refusal::new(400, "a command is incomplete or malformed")),
        Err(error) => Err(Refusal::new(400, error.to_string())),
    }
}

pub fn error_of(reply: &[u8]) -> Option<String> {
    reply.strip_prefix(b"-").map(|error| String::from_utf8_lossy(error.trim_ascii_end()).into_owned())
}
