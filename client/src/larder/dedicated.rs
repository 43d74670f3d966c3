//! Commands that may block: each has a dedicated connection.

use std::sync::PoisonError;
use std::time::{Duration, Instant};

use super::{Inner, Larder, Retries};
use crate::kind::words_only_read;
use crate::{Command, Connection, Error, Value};

/// Maximum number of idle connections pooled for blocking commands.
const IDLE_MAX: usize = 8;
/// Maximum idle time of a pooled connection. Firewalls may have dropped older ones.
const IDLE_AGE_MAX: Duration = Duration::from_secs(10);

/// An idle connection in the pool.
#[derive(Debug)]
pub(super) struct Idle {
    since: Instant,
    /// The index of the server's address.
    index: usize,
    connection: Connection,
}

impl Larder {
    /// Sends a command over a dedicated connection, and waits for the reply as long as the server is alive. Call this
    /// only through [`Larder::on_client_runtime`], since the connection returns to the pool.
    pub(super) async fn call_dedicated(&self, command: Command) -> Result<Value, Error> {
        let words: Vec<&[u8]> = command.words().collect();
        let mut retries = Retries::default();
        loop {
            let connected = match self.inner.idle_connection() {
                Some(idle) => Ok(idle),
                None => self.inner.access.connect().await,
            };
            let error = match connected {
                Ok((index, mut connection)) => {
                    let reply_timeout = self.inner.access.options.reply_timeout;
                    // A command without a timeout may stay silent for any length of time.
                    let wait_max =
                        reply_timeout.zip(block_max(&words)).map(|(reply, block)| block.saturating_add(reply));
                    connection.set_reply_timeout(wait_max);
                    let result = tokio::select! {
                        biased;
                        result = connection.call(&words) => result,
                        () = self.inner.access.dead(index) => Err(Error::Uncertain("the server is unresponsive".into())),
                    };
                    if matches!(result, Ok(_) | Err(Error::Reply(_))) {
                        self.inner.keep(index, connection);
                    } else {
                        self.inner.access.avoid(index);
                    }
                    match result {
                        Ok(value) => return Ok(value),
                        Err(error) => error,
                    }
                }
                Err(error) => error,
            };
            retries.again(self, error, words_only_read(command.words())).await?;
        }
    }
}

/// The timeout of a blocking command; `None` if it may block forever.
fn block_max(words: &[&[u8]]) -> Option<Duration> {
    let is = |word: &[u8], other: &str| word.eq_ignore_ascii_case(other.as_bytes());
    let [name, args @ ..] = words else { return None };
    let (text, unit) = if is(name, "BLMPOP") || is(name, "BZMPOP") {
        (args.first()?, 1.0)
    } else if is(name, "XREAD") || is(name, "XREADGROUP") {
        let option = args.iter().position(|word| is(word, "BLOCK"))?;
        (args.get(option + 1)?, 0.001)
    } else if is(name, "CACHE.GET") {
        let option = args.iter().rposition(|word| is(word, "WAIT"))?;
        (args.get(option + 1)?, 0.001)
    } else {
        (args.last()?, 1.0)
    };
    let seconds = std::str::from_utf8(text).ok()?.parse::<f64>().ok()? * unit;
    Duration::try_from_secs_f64(seconds).ok().filter(|block| !block.is_zero())
}

impl Inner {
    fn idle_connection(&self) -> Option<(usize, Connection)> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some(Idle { since, index, mut connection }) = idle.pop() {
            if since.elapsed() < IDLE_AGE_MAX && !connection.has_failed() {
                return Some((index, connection));
            }
        }
        None
    }

    fn keep(&self, index: usize, connection: Connection) {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        if idle.len() < IDLE_MAX {
            idle.push(Idle { since: Instant::now(), index, connection });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocking_timeouts_are_parsed() {
        for (command, expected) in [
            ("BLPOP block 1.5", Some(1500)),
            ("bzmpop 2 1 k MIN", Some(2000)),
            ("XREAD COUNT 1 BLOCK 20 STREAMS s 5", Some(20)),
            ("CACHE.GET wait WAIT 20 LEASE 5", Some(20)),
            ("BLPOP k 0", None),
            ("BLPOP k x", None),
            ("BLMPOP", None),
            ("XREAD BLOCK", None),
        ] {
            let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
            assert_eq!(block_max(&words), expected.map(Duration::from_millis), "{command}");
        }
    }
}
