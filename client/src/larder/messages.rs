//! Pub/sub subscriptions.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use larder_protocol::ProtocolVersion;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::{Larder, RUNTIME_ENDED};
use crate::access::Access;
use crate::{Command, Connection, Error, ToArgs, Value};

/// Maximum number of messages buffered for the application. Further ones queue up at the server, which eventually
/// closes the connection.
const WAITING_MAX: usize = 128;
/// How often a silent connection is checked, and how long the answer may take.
const CHECK_PERIOD: Duration = Duration::from_millis(500);
/// Minimum and maximum backoff between connection attempts.
const PAUSES: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));

/// A subscription, made by [`Larder::subscribe`] or [`Larder::subscribe_patterns`].
///
/// It has a connection of its own, driven by a task that ends when this is dropped. It resubscribes automatically after
/// a connection loss.
#[derive(Debug)]
pub struct Messages {
    events: mpsc::Receiver<Event>,
}

/// An event of a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A published message.
    Message(Message),
    /// The connection was lost and re-established. Messages published in between were missed.
    Gap,
}

/// A published message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The channel that it was published on.
    pub channel: Bytes,
    /// The matching pattern, for a pattern subscription.
    pub pattern: Option<Bytes>,
    /// The message itself.
    pub payload: Bytes,
}

impl Larder {
    /// Subscribes to one or several channels. Returns once the server has confirmed that.
    ///
    /// ```no_run
    /// # async fn example(cache: larder_client::Larder) -> Result<(), larder_client::Error> {
    /// use larder_client::Event;
    ///
    /// let mut messages = cache.subscribe(["orders", "returns"]).await?;
    /// while let Some(event) = messages.next().await {
    ///     match event {
    ///         Event::Message(message) => println!("{:?}", message.payload),
    ///         Event::Gap => println!("there may have been others"),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the user lacks the permission, or if no address answers.
    pub async fn subscribe(&self, channels: impl ToArgs) -> Result<Messages, Error> {
        self.listen(Command::new(("SUBSCRIBE", channels))).await
    }

    /// Subscribes to all channels that match one of these patterns, such as `orders.*`.
    ///
    /// # Errors
    /// As for [`Larder::subscribe`].
    pub async fn subscribe_patterns(&self, patterns: impl ToArgs) -> Result<Messages, Error> {
        self.listen(Command::new(("PSUBSCRIBE", patterns))).await
    }

    async fn listen(&self, command: Command) -> Result<Messages, Error> {
        let access = Arc::clone(&self.inner.access);
        if command.len() < 2 {
            return Err(Error::Invalid("no channel".into()));
        }
        if access.options.protocol != ProtocolVersion::Resp3 {
            return Err(Error::Invalid("subscriptions need RESP3, which the options turn off".into()));
        }
        let (sender, events) = mpsc::channel(WAITING_MAX);
        let (done, subscribed) = oneshot::channel();
        self.inner.runtime.spawn(async move {
            let serving = async {
                match subscribe(&access, &command).await {
                    Ok(connection) => {
                        let _ = done.send(Ok(()));
                        serve(&access, &command, connection, &sender).await;
                    }
                    Err(error) => drop(done.send(Err(error))),
                }
            };
            tokio::select! {
                () = sender.closed() => {}
                () = serving => {}
            }
        });
        subscribed.await.unwrap_or_else(|_| Err(Error::Unsent(RUNTIME_ENDED.into())))?;
        Ok(Messages { events })
    }
}

impl Messages {
    /// The next event. `None` if there will be none: the server refuses the subscription now, or the runtime has ended.
    /// Cancel safe.
    pub async fn next(&mut self) -> Option<Event> {
        self.events.recv().await
    }

    /// [`Messages::next`] for futures that are polled by hand. `futures::stream::poll_fn(move |context|
    /// messages.poll_next(context))` is a `Stream`.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<Event>> {
        self.events.poll_recv(context)
    }
}

async fn subscribe(access: &Access, command: &Command) -> Result<(usize, Connection), Error> {
    let (index, mut connection) = access.connect().await?;
    let words: Vec<&[u8]> = command.words().collect();
    match connection.call(&words).await {
        Ok(_) => Ok((index, connection)),
        Err(error) => {
            access.avoid(index);
            Err(error)
        }
    }
}

/// Forwards messages to the application, reconnecting as needed.
async fn serve(access: &Access, command: &Command, mut connected: (usize, Connection), events: &mpsc::Sender<Event>) {
    loop {
        listen_on(&mut connected.1, events).await;
        access.avoid(connected.0);
        let mut pause = PAUSES.0;
        connected = loop {
            match subscribe(access, command).await {
                Ok(connected) => break connected,
                Err(error) if error.is_refusal() => {
                    sleep(pause).await;
                    pause = (pause * 2).min(PAUSES.1);
                }
                Err(error) => {
                    tracing::warn!(%error, "the subscription has ended");
                    return;
                }
            }
        };
        if events.send(Event::Gap).await.is_err() {
            return;
        }
    }
}

/// Forwards messages until the connection is lost.
async fn listen_on(connection: &mut Connection, events: &mpsc::Sender<Event>) {
    loop {
        match timeout(CHECK_PERIOD, connection.receive_push()).await {
            Ok(Ok(push)) => {
                if let Some(message) = message(&push)
                    && events.send(Event::Message(message)).await.is_err()
                {
                    return;
                }
            }
            Ok(Err(_)) => return,
            Err(_) => {
                if !matches!(timeout(CHECK_PERIOD, connection.call(&[b"PING"])).await, Ok(Ok(_))) {
                    return;
                }
            }
        }
    }
}

/// Reads `message CHANNEL PAYLOAD` and `pmessage PATTERN CHANNEL PAYLOAD`.
fn message(push: &Value) -> Option<Message> {
    let bytes = |value: &Value| value.as_bytes().cloned();
    match push.as_slice()? {
        [kind, channel, payload] if kind.as_str() == Some("message") => {
            Some(Message { channel: bytes(channel)?, pattern: None, payload: bytes(payload)? })
        }
        [kind, pattern, channel, payload] if kind.as_str() == Some("pmessage") => {
            Some(Message { channel: bytes(channel)?, pattern: bytes(pattern), payload: bytes(payload)? })
        }
        _ => None,
    }
}
