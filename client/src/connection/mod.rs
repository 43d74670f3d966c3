//! One connection: sends commands, and receives replies and push messages.

mod confirmations;
mod open;
mod subscribe;
mod transfer;

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use larder_protocol::{ProtocolVersion, ReplyBuffer};
use tokio::io::Interest;
use tokio::sync::mpsc;

use self::confirmations::Confirmations;
use crate::decode::Decoder;
use crate::kind::Kind;
use crate::tls::{Socket, Tls};
use crate::{Address, BytesLink, Command, Error, FromValue, Options, ToArgs, Value};

/// A connection to one server.
///
/// It does not reconnect. Once it has failed, unanswered commands end with [`Error::Uncertain`], or with
/// [`Error::Unsent`] if they were not sent completely. All later commands fail with [`Error::Unsent`].
///
/// ```no_run
/// # async fn example() -> Result<(), larder_client::Error> {
/// use larder_client::{Connection, Options};
///
/// let mut connection = Connection::connect(&"127.0.0.1:6379".parse()?, &Options::default()).await?;
/// connection.call(&[b"SET", b"key", b"value"]).await?;
/// connection.send(&[b"GET", b"key"])?;
/// connection.send(&[b"STRLEN", b"key"])?;
/// assert_eq!(connection.receive().await?.as_str(), Some("value"));
/// assert_eq!(connection.receive().await?.as_i64(), Some(5));
/// # Ok(())
/// # }
/// ```
///
/// In RESP3 a subscriber can send other commands, too. Messages are buffered until the caller reads them:
///
/// ```no_run
/// # async fn example(mut connection: larder_client::Connection) -> Result<(), larder_client::Error> {
/// connection.call(&[b"SUBSCRIBE", b"news"]).await?;
/// connection.call(&[b"SET", b"key", b"value"]).await?;
/// loop {
///     // First `subscribe` with the channel and the subscription count, then `message` with the channel and text.
///     let message = connection.receive_push().await?;
///     println!("{:?}", message.as_slice());
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Connection {
    socket: Socket,
    options: Options,
    version: ProtocolVersion,
    output: BytesMut,
    input: BytesMut,
    decoder: Decoder,
    /// End position of each unanswered command in the stream of all encoded bytes.
    ends: VecDeque<u64>,
    /// Total bytes that were encoded, and that were written to the socket.
    encoded: u64,
    written: u64,
    /// Replies that have arrived but were not received by the caller yet.
    replies: VecDeque<Value>,
    pushes: VecDeque<Value>,
    /// Gets the push messages instead, while its receiver lives.
    push_sender: Option<mpsc::UnboundedSender<Value>>,
    /// Commands that are answered by push messages. They are not in `ends`.
    confirmations: Confirmations,
    /// Number of replies requested, and number received.
    requested: u64,
    answered: u64,
    /// Whether MONITOR was sent. Its output arrives in the form of replies.
    is_monitor: bool,
    /// Why the connection has failed, once it has.
    failure: Option<String>,
    /// Whether the failure is permanent: the peer speaks another protocol, or certificate verification failed.
    is_incompatible: bool,
}

impl Connection {
    /// Connects, negotiates the protocol, and authenticates.
    pub async fn connect(address: &Address, options: &Options) -> Result<Self, Error> {
        Self::open(address, options, None).await
    }

    /// [`Connection::connect`], over TLS.
    pub async fn connect_tls(address: &Address, options: &Options, tls: &Tls) -> Result<Self, Error> {
        Self::open(address, options, Some(tls)).await
    }

    /// The protocol that was negotiated.
    pub fn protocol(&self) -> ProtocolVersion {
        self.version
    }

    /// Converts the connection into a raw byte stream, as needed for PSYNC. Buffered bytes that belong to no reply are
    /// read first.
    pub fn into_bytes(self) -> BytesLink {
        BytesLink::new(self.socket, self.input)
    }

    /// Whether the connection is known to be lost. Does not wait.
    pub fn has_failed(&mut self) -> bool {
        if self.failure.is_none() && self.ends.is_empty() {
            // This notices that the server has closed an idle connection, before a command is sent on it and its
            // outcome becomes unknown.
            self.read_ready();
            self.decode();
        }
        self.failure.is_some()
    }

    /// Sends one command and waits for its reply. An error reply is [`Error::Reply`].
    ///
    /// Discards unread replies to earlier commands, for example those of a cancelled call.
    ///
    /// SUBSCRIBE and similar commands return the message that confirms the last channel; the push messages have it,
    /// too.
    pub async fn call(&mut self, command: &[&[u8]]) -> Result<Value, Error> {
        self.skip_abandoned().await;
        match Kind::of(command) {
            Kind::Subscription => return self.subscribe(command).await,
            Kind::State if command.get(1).is_some_and(|word| word.eq_ignore_ascii_case(b"REPLY")) => {
                return Err(Error::Invalid("this client needs the replies that CLIENT REPLY turns off".into()));
            }
            _ => {}
        }
        self.send(command)?;
        self.receive().await?.into_result()
    }

    /// Like [`Connection::call`], with typed arguments and a typed reply.
    ///
    /// ```no_run
    /// # async fn example(mut connection: larder_client::Connection) -> Result<(), larder_client::Error> {
    /// use larder_client::Value;
    ///
    /// // Counts down, unless another client changes the number meanwhile: EXEC returns null then.
    /// connection.query::<()>(("WATCH", "left")).await?;
    /// let left: i64 = connection.query(("GET", "left")).await?;
    /// connection.query::<()>("MULTI").await?;
    /// connection.query::<()>(("SET", "left", left - 1)).await?;
    /// let done: Option<Vec<Value>> = connection.query("EXEC").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn query<T: FromValue>(&mut self, command: impl ToArgs) -> Result<T, Error> {
        let command = Command::new(command);
        self.call(&command.words().collect::<Vec<_>>()).await?.to()
    }

    /// Sends several commands at once, and returns their replies in order.
    pub async fn pipeline<C, A>(&mut self, commands: &[C]) -> Vec<Result<Value, Error>>
    where
        C: AsRef<[A]>,
        A: AsRef<[u8]>,
    {
        self.skip_abandoned().await;
        let sent: Vec<_> = commands.iter().map(|command| self.encode(command.as_ref())).collect();
        let mut results = Vec::with_capacity(commands.len());
        for sent in sent {
            results.push(match sent {
                Ok(()) => self.receive().await.and_then(Value::into_result),
                Err(error) => Err(error),
            });
        }
        results
    }

    /// Encodes a command, to be sent by [`Connection::flush`] or [`Connection::receive`]. Push messages answer
    /// SUBSCRIBE and similar commands, so [`Connection::receive`] does not wait for these.
    pub fn send(&mut self, command: &[&[u8]]) -> Result<(), Error> {
        self.encode(command)
    }

    /// [`Connection::send`] for arguments of any type.
    pub(crate) fn encode<A: AsRef<[u8]>>(&mut self, command: &[A]) -> Result<(), Error> {
        self.encode_as(command, false)
    }

    fn encode_as<A: AsRef<[u8]>>(&mut self, command: &[A], is_called: bool) -> Result<(), Error> {
        let Some(name) = command.first() else { return Err(Error::Invalid("a command needs a name".into())) };
        // The length check is a cheap filter: few other command names are this long.
        let is_subscription = name.as_ref().len() >= 9 && Kind::of(command) == Kind::Subscription;
        if is_subscription && self.version == ProtocolVersion::Resp2 {
            return Err(Error::Invalid("subscriptions need RESP3".into()));
        }
        self.is_monitor |= name.as_ref().eq_ignore_ascii_case(b"MONITOR");
        let before = self.output.len();
        // Requests are encoded like arrays in RESP2.
        let mut encoder = ReplyBuffer::new(ProtocolVersion::Resp2);
        std::mem::swap(encoder.bytes_mut(), &mut self.output);
        encoder.array_header(command.len());
        command.iter().for_each(|argument| encoder.bulk(argument.as_ref()));
        std::mem::swap(encoder.bytes_mut(), &mut self.output);
        self.encoded += (self.output.len() - before) as u64;
        if is_subscription {
            self.confirmations.expect(command, self.requested, is_called);
        } else {
            self.requested += 1;
            self.ends.push_back(self.encoded);
        }
        Ok(())
    }

    /// Sends the encoded commands. It also reads, since a server may stop reading while its own replies are not read.
    /// Errors are reported by [`Connection::receive`], for each command according to what is known about it.
    pub async fn flush(&mut self) {
        while self.has_output() && self.failure.is_none() {
            let ready = self.socket.ready(Interest::READABLE | Interest::WRITABLE);
            let ready = match self.options.reply_timeout {
                Some(timeout) => tokio::time::timeout(timeout, ready)
                    .await
                    .unwrap_or_else(|_| Err(io::Error::other(format!("the server took no data within {timeout:?}")))),
                None => ready.await,
            };
            self.move_bytes(ready);
        }
    }

    /// Waits for the reply to the earliest unanswered command. An error reply is returned as [`Value::Error`].
    pub async fn receive(&mut self) -> Result<Value, Error> {
        if self.ends.is_empty() {
            return Err(Error::Invalid("no command waits for a reply".into()));
        }
        // Most replies of a pipeline have arrived already and need no timer.
        if self.replies.is_empty() {
            let timeout = self.options.reply_timeout;
            let in_time = match timeout {
                Some(timeout) => tokio::time::timeout(timeout, self.fill()).await.is_ok(),
                None => {
                    self.fill().await;
                    true
                }
            };
            if !in_time {
                self.fail(format!("no reply within {:?}", timeout.unwrap_or_default()));
            }
        }
        self.next_result().unwrap_or_else(|| Err(Error::Unsent("nothing was read".into())))
    }

    /// The earliest push message that has arrived.
    pub fn take_push(&mut self) -> Option<Value> {
        self.pushes.pop_front()
    }

    /// Sends push messages to the returned receiver until it is dropped, so that they can be handled while a reply is
    /// awaited.
    pub(crate) fn divert_pushes(&mut self) -> mpsc::UnboundedReceiver<Value> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.pushes.drain(..).for_each(|push| drop(sender.send(push)));
        self.push_sender = Some(sender);
        receiver
    }

    /// Waits for a push message, or after MONITOR for the next command. Only RESP3 has push messages.
    ///
    /// # Errors
    /// [`Error::Reply`] if the server has refused a subscription that was sent by [`Connection::send`].
    pub async fn receive_push(&mut self) -> Result<Value, Error> {
        loop {
            if let Some(push) = self.pushes.pop_front() {
                return push.into_result();
            }
            if let Some(failure) = &self.failure {
                return Err(Error::Unsent(failure.clone()));
            }
            self.flush().await;
            if self.failure.is_none() {
                self.read_more().await;
            }
            self.decode();
        }
    }

    /// Reads and drops the replies to cancelled calls.
    async fn skip_abandoned(&mut self) {
        while !self.ends.is_empty() {
            let _ = self.receive().await;
        }
    }

    /// Replaces [`Options::reply_timeout`].
    pub(crate) fn set_reply_timeout(&mut self, reply_timeout: Option<Duration>) {
        self.options.reply_timeout = reply_timeout;
    }

    /// Why it has failed, once it has.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Marks the connection as failed because its server does not answer.
    pub(crate) fn give_up(&mut self, reason: &str) {
        self.fail(reason.into());
    }
}
