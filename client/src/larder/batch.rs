//! Pipelines and transactions.

use tokio::sync::oneshot;

use super::queue::{Many, Waiter};
use super::{Larder, NAMELESS, Retries, ended, refusal};
use crate::kind::{Kind, words_only_read};
use crate::{Command, Error, FromValue, ToArgs, Value};

const MULTI: &[u8] = b"*1\r\n$5\r\nMULTI\r\n";
const EXEC: &[u8] = b"*1\r\n$4\r\nEXEC\r\n";

/// A list of commands, for [`Larder::pipeline`] and [`Larder::transaction`].
///
/// ```
/// use larder_client::Batch;
///
/// let mut batch = Batch::new();
/// for (id, name) in [(1, "Ann"), (2, "Bo")] {
///     batch.add(("HSET", format!("user:{id}"), "name", name));
/// }
/// batch.add(("INCRBY", "users", batch.len()));
/// assert_eq!(batch.len(), 3);
/// ```
#[derive(Clone, Debug, Default)]
pub struct Batch {
    commands: Vec<Command>,
}

impl Batch {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a command.
    pub fn add(&mut self, command: impl ToArgs) -> &mut Self {
        let mut command = Command::new(command);
        command.finish();
        self.commands.push(command);
        self
    }

    /// Number of commands.
    pub fn len(&self) -> usize {
        self.commands.len()
    }

    /// Whether there are no commands.
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Fails if any command is not allowed in a batch. In that case none may be sent.
    fn check(&self, is_transaction: bool) -> Result<(), Error> {
        for (index, command) in self.commands.iter().enumerate() {
            let reason = match Kind::of_words(command.words()) {
                _ if command.is_empty() => NAMELESS,
                Kind::Plain => continue,
                // Blocking commands do not block inside a transaction.
                Kind::Blocking if is_transaction => continue,
                kind => refusal(kind),
            };
            let number = index + 1;
            return Err(Error::Invalid(format!(
                "nothing was sent, because of command {number} of the batch: {reason}"
            )));
        }
        Ok(())
    }
}

impl Larder {
    /// Sends commands together, and returns the result of each.
    ///
    /// They take effect in order, but commands of other callers may interleave, and one that is retried takes effect
    /// after those that were sent with it. If the client itself refuses one of them, it sends nothing, and each result
    /// is that [`Error::Invalid`].
    ///
    /// ```no_run
    /// # async fn example(cache: larder_client::Larder) -> Result<(), larder_client::Error> {
    /// use larder_client::Batch;
    ///
    /// let results = cache.pipeline(Batch::new().add(("SET", "a", 1)).add(("GET", "b"))).await;
    /// for result in results {
    ///     println!("{:?}", result?.to::<Option<String>>()?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn pipeline(&self, batch: &Batch) -> Vec<Result<Value, Error>> {
        let commands = &batch.commands;
        if let Err(error) = batch.check(false) {
            return commands.iter().map(|_| Err(error.clone())).collect();
        }
        let mut results: Vec<Result<Value, Error>> = commands.iter().map(|_| Ok(Value::Null)).collect();
        let mut pending: Vec<usize> = (0..commands.len()).collect();
        let mut retries = Retries::default();
        while !pending.is_empty() {
            let (bytes, lengths) = concatenate(pending.iter().map(|&index| commands[index].encoded()));
            let attempted = self.attempt_all(&bytes, lengths).await;
            let mut refused = None;
            for (index, result) in std::mem::take(&mut pending).into_iter().zip(attempted) {
                let result = match result.and_then(Value::into_result) {
                    Err(Error::Uncertain(reason)) if words_only_read(commands[index].words()) => {
                        Err(Error::Unsent(reason))
                    }
                    result => result,
                };
                if let Err(error) = &result
                    && error.is_refusal()
                {
                    refused = Some(error.clone());
                    pending.push(index);
                }
                results[index] = result;
            }
            if let Some(error) = refused
                && retries.again(self, error, false).await.is_err()
            {
                for index in pending.drain(..) {
                    if let Err(error) = &results[index] {
                        results[index] = Err(Error::Deadline(Box::new(error.clone())));
                    }
                }
            }
        }
        results
    }

    /// Like [`Larder::pipeline`], for commands that should all succeed. Returns a tuple or a list of the replies, or
    /// the first error. After an error, the other commands may have taken effect.
    ///
    /// ```no_run
    /// # async fn example(cache: larder_client::Larder) -> Result<(), larder_client::Error> {
    /// use larder_client::Batch;
    ///
    /// let mut batch = Batch::new();
    /// batch.add(("GET", "name")).add(("INCR", "visits"));
    /// let (name, visits): (Option<String>, i64) = cache.pipeline_as(&batch).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The first of the commands' errors.
    pub async fn pipeline_as<T: FromValue>(&self, batch: &Batch) -> Result<T, Error> {
        let replies = self.pipeline(batch).await.into_iter().collect::<Result<Vec<_>, _>>()?;
        Value::Array(replies).to()
    }

    /// Executes the commands atomically with MULTI and EXEC. Returns a tuple or a list of the replies.
    ///
    /// ```no_run
    /// # async fn example(cache: larder_client::Larder) -> Result<(), larder_client::Error> {
    /// use larder_client::Batch;
    ///
    /// let (stock, sold): (i64, i64) =
    ///     cache.transaction(Batch::new().add(("DECR", "stock")).add(("INCR", "sold"))).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A command that fails in the transaction, for example because a key has another type, does not keep the others
    /// from taking effect, as in Redis. To see which failed, take the replies as `Vec<Result<Value, Error>>`. Commands
    /// such as BLPOP do not wait in a transaction.
    ///
    /// # Errors
    /// The server's error if it refused a command: then none took effect. [`Error::Uncertain`]: all or none took
    /// effect. The error of a failed command if `T` cannot hold errors, or [`Error::Invalid`] if the replies have other
    /// types: in these two cases the other commands took effect.
    pub async fn transaction<T: FromValue>(&self, batch: &Batch) -> Result<T, Error> {
        batch.check(true)?;
        if batch.is_empty() {
            return Value::Array(Vec::new()).to();
        }
        let commands = batch.commands.iter().map(Command::encoded);
        let (bytes, lengths) = concatenate([MULTI].into_iter().chain(commands).chain([EXEC]));
        let mut retries = Retries::default();
        loop {
            let mut replies = self.attempt_all(&bytes, lengths.clone()).await;
            let executed = replies.pop().unwrap_or_else(|| Err(ended())).and_then(Value::into_result);
            let error = match executed {
                Ok(replies) => return replies.to(),
                // The reason is the error of the command that was refused.
                Err(error) if error.prefix() == Some("EXECABORT") => {
                    let mut refused = replies.into_iter().filter_map(|reply| reply.and_then(Value::into_result).err());
                    refused.next().unwrap_or(error)
                }
                Err(error) => error,
            };
            retries.again(self, error, false).await?;
        }
    }

    /// Sends encoded commands once.
    async fn attempt_all(&self, bytes: &[u8], lengths: Vec<usize>) -> Vec<Result<Value, Error>> {
        let (done, results) = oneshot::channel();
        let count = lengths.len();
        let waiter = Waiter::Many(Many::new(lengths, done));
        let error = match self.inner.queue.add(bytes, waiter).await {
            Ok(()) => match results.await {
                Ok(results) => return results,
                Err(_) => ended(),
            },
            Err(error) => error,
        };
        (0..count).map(|_| Err(error.clone())).collect()
    }
}

/// Concatenates encoded commands. Returns the bytes and the length of each command.
fn concatenate<'a>(commands: impl Iterator<Item = &'a [u8]>) -> (Vec<u8>, Vec<usize>) {
    let (mut bytes, mut lengths) = (Vec::new(), Vec::new());
    for command in commands {
        bytes.extend_from_slice(command);
        lengths.push(command.len());
    }
    (bytes, lengths)
}
