//! A reconnecting client for one server.

use crate::backoff::Backoff;
use crate::kind::{Unit, only_reads, units};
use crate::session::Session;
use crate::{Address, Command, Connection, Error, FromValue, Options, Tls, ToArgs, Url, Value};

/// The error for a transaction, or its watched keys, after the connection was lost.
const LOST: &str = "the connection was lost, and with it an open transaction or watched keys";

/// A client for one server, which connects and reconnects on demand.
///
/// Commands that certainly did not take effect are retried until the deadline: those that could not be sent, and those
/// that were refused temporarily (TRYAGAIN, CLUSTERDOWN, LOADING, READONLY). A command that was sent and not answered
/// is retried only if it is known to be read-only.
///
/// The client has one connection at a time, which holds the state set by WATCH, MULTI, SELECT and similar commands.
/// After a reconnect, only the selected database is restored. If WATCH or MULTI was in effect, the next command fails
/// instead of running without them. State set by AUTH, HELLO or CLIENT is lost, so put credentials and protocol into
/// the [`Options`]. A transaction sent as one [`Client::pipeline`], from MULTI to EXEC, is retried as a whole where
/// that is safe. Subscriptions need a [`Connection`].
///
/// ```no_run
/// # async fn example() -> Result<(), larder_client::Error> {
/// use larder_client::{Client, Options};
///
/// let mut client = Client::new("127.0.0.1:6379".parse()?, Options::default());
/// client.call(&[b"SET", b"key", b"value"]).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Client {
    address: Address,
    options: Options,
    tls: Option<Tls>,
    session: Session,
    connection: Option<Connection>,
}

impl Client {
    /// A client that will connect to `address`.
    pub fn new(address: Address, options: Options) -> Self {
        Self { address, options, tls: None, session: Session::default(), connection: None }
    }

    /// Creates a client from a [`Url`]. With `rediss://` it trusts the system's root certificates; use
    /// [`Client::with_tls`] for other CAs.
    ///
    /// ```
    /// # fn main() -> Result<(), larder_client::Error> {
    /// let client = larder_client::Client::open("redis://shop:secret@10.0.0.1:6379/2")?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If the URL is invalid, or if TLS is needed and the system has no root certificates.
    pub fn open(url: &str) -> Result<Self, Error> {
        let url: Url = url.parse()?;
        let tls = if url.is_secure { Some(Tls::new(None, None)?) } else { None };
        let session = Session { database: url.database.unwrap_or(0), ..Session::default() };
        Ok(Self { tls, session, ..Self::new(url.address, url.options) })
    }

    /// Makes the client connect over TLS.
    pub fn with_tls(self, tls: Tls) -> Self {
        Self { tls: Some(tls), connection: None, ..self }
    }

    /// The server's address.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// Sends one command and waits for its reply. An error reply is [`Error::Reply`].
    pub async fn call(&mut self, command: &[&[u8]]) -> Result<Value, Error> {
        let mut results = self.pipeline(&[command]).await;
        results.pop().unwrap_or_else(|| Err(Error::Invalid("a command needs a name".into())))
    }

    /// Like [`Client::call`], with typed arguments and a typed reply: `client.query(("INCRBY", "visits", 2))`.
    pub async fn query<T: FromValue>(&mut self, command: impl ToArgs) -> Result<T, Error> {
        let command = Command::new(command);
        self.call(&command.words().collect::<Vec<_>>()).await?.to()
    }

    /// Sends several commands at once, and returns their replies in order.
    ///
    /// Commands take effect in order, but one that has to be retried takes effect after those that were sent with it.
    /// Those from MULTI to EXEC are a transaction, and are retried together:
    ///
    /// ```no_run
    /// # async fn example(mut client: larder_client::Client) -> Result<(), larder_client::Error> {
    /// let commands = [&["MULTI"][..], &["DECR", "stock"], &["INCR", "sold"], &["EXEC"]];
    /// let replies = client.pipeline(&commands).await.pop();
    /// # Ok(())
    /// # }
    /// ```
    pub async fn pipeline<C, A>(&mut self, commands: &[C]) -> Vec<Result<Value, Error>>
    where
        C: AsRef<[A]>,
        A: AsRef<[u8]>,
    {
        let mut backoff = Backoff::new(&self.options);
        let mut results: Vec<Result<Value, Error>> =
            commands.iter().map(|_| Err(Error::Unsent("not tried".into()))).collect();
        let mut pending = Vec::with_capacity(commands.len());
        for unit in units(commands, true) {
            match unit.refusal {
                Some(reason) => results[unit.commands].fill_with(|| Err(Error::Invalid(reason.into()))),
                None => pending.push(unit),
            }
        }
        let mut has_lost_reads = false;
        while !pending.is_empty() {
            if self.has_lost_session() {
                fail_units(&mut results, pending, &Error::Unsent(LOST.into()));
                return results;
            }
            let was_bound = self.session.is_bound;
            let attempt: Vec<&[A]> =
                pending.iter().flat_map(|unit| &commands[unit.commands.clone()]).map(AsRef::as_ref).collect();
            let mut attempted = match self.connection().await {
                Ok(connection) => connection.pipeline(&attempt).await,
                Err(error) if error.is_refusal() => attempt.iter().map(|_| Err(error.clone())).collect(),
                Err(error) => {
                    fail_units(&mut results, pending, &error);
                    return results;
                }
            }
            .into_iter();
            let is_first_loss = !has_lost_reads;
            pending.retain(|unit| {
                for (index, result) in unit.commands.clone().zip(&mut attempted) {
                    self.session.note(commands[index].as_ref(), &result);
                    results[index] = result;
                }
                let results = &mut results[unit.commands.clone()];
                if let [Err(Error::Uncertain(reason))] = results
                    && only_reads(commands[unit.commands.start].as_ref())
                {
                    has_lost_reads = true;
                    results[0] = Err(Error::Unsent(std::mem::take(reason)));
                }
                // A transaction that relied on an earlier WATCH is not retried: its keys are no longer watched.
                is_refused(results) && !(was_bound && results.len() > 1)
            });
            if self.has_lost_session() {
                return results;
            }
            if !self.session.is_bound && pending.iter().any(|unit| unit.commands.len() > 1) {
                // Reconnect, since the server may still be inside the transaction that it refused.
                self.connection = None;
            }
            // After the first connection loss, reads are retried at once, even if the deadline has passed meanwhile.
            let is_immediate = is_first_loss && has_lost_reads;
            if !pending.is_empty() && !is_immediate && !backoff.wait().await {
                for index in pending.drain(..).flat_map(|unit: Unit| unit.commands) {
                    if let Err(error) = &results[index] {
                        results[index] = Err(Error::Deadline(Box::new(error.clone())));
                    }
                }
            }
        }
        results
    }

    /// Whether the connection has no state that a new connection would lack.
    pub(crate) fn is_fresh(&self) -> bool {
        self.session.is_fresh()
    }

    /// Whether a connection was lost with an open transaction or watched keys. Reports each loss once.
    fn has_lost_session(&mut self) -> bool {
        let is_lost = self.session.is_bound && self.connection.as_mut().is_none_or(Connection::has_failed);
        self.session.is_bound &= !is_lost;
        is_lost
    }

    /// The connection. Opens a new one if the last one was lost.
    async fn connection(&mut self) -> Result<&mut Connection, Error> {
        if self.connection.as_mut().is_some_and(Connection::has_failed) {
            self.connection = None;
        }
        match &mut self.connection {
            Some(connection) => Ok(connection),
            connection => {
                let mut opened = Connection::open(&self.address, &self.options, self.tls.as_ref()).await?;
                if self.session.database != 0 {
                    let selected = opened.call(&[b"SELECT", self.session.database.to_string().as_bytes()]).await;
                    selected.map_err(|error| match error {
                        // None of the caller's commands was sent.
                        Error::Uncertain(reason) => Error::Unsent(reason),
                        error => error,
                    })?;
                }
                Ok(connection.insert(opened))
            }
        }
    }
}

/// Makes `error` the result of every command of `units`.
fn fail_units(results: &mut [Result<Value, Error>], units: Vec<Unit>, error: &Error) {
    units.into_iter().flat_map(|unit| unit.commands).for_each(|index| results[index] = Err(error.clone()));
}

/// Whether a unit certainly did not take effect, and may be sent again.
fn is_refused(results: &[Result<Value, Error>]) -> bool {
    let refused = |result: &Result<Value, Error>| result.as_ref().is_err_and(Error::is_refusal);
    match results {
        [.., Err(error)] if error.prefix() == Some("EXECABORT") => results.iter().any(refused),
        [.., last] => refused(last),
        [] => false,
    }
}
