//! Tracks the server-side state of a connection.

use crate::kind::Kind;
use crate::{Error, Value};

/// The connection state of a [`Client`](crate::Client) that the client restores after a reconnect, or reports as lost.
#[derive(Debug, Default)]
pub(crate) struct Session {
    /// Selected on each new connection.
    pub database: u64,
    /// Whether a transaction has begun or keys are watched.
    pub is_bound: bool,
    /// Selected when the open transaction takes effect.
    pub next_database: Option<u64>,
}

impl Session {
    /// Whether a reconnect would lose no state.
    pub fn is_fresh(&self) -> bool {
        self.database == 0 && !self.is_bound
    }

    /// Updates the state from a sent command and its reply.
    pub fn note<A: AsRef<[u8]>>(&mut self, command: &[A], result: &Result<Value, Error>) {
        let kind = Kind::of(command);
        if !matches!(kind, Kind::Begin | Kind::End | Kind::State) {
            return;
        }
        let is = |name: &str| command[0].as_ref().eq_ignore_ascii_case(name.as_bytes());
        let is_queued = result.as_ref().is_ok_and(|reply| reply.as_str() == Some("QUEUED"));
        let is_done = result.is_ok() && !is_queued;
        if is("SELECT") && result.is_ok() {
            let database = command.get(1).and_then(|word| std::str::from_utf8(word.as_ref()).ok()?.parse().ok());
            self.next_database = database;
        }
        match kind {
            Kind::End => {
                // Errors end a transaction, too, but a null reply and DISCARD do not select anything.
                self.is_bound = false;
                let selected = self.next_database.take().filter(|_| matches!(result, Ok(Value::Array(_))));
                self.database = selected.unwrap_or(self.database);
            }
            Kind::Begin => self.is_bound |= is_done,
            _ if !is_done => {}
            _ if is("WATCH") => self.is_bound = true,
            _ if is("UNWATCH") || is("QUIT") => self.is_bound = false,
            _ if is("RESET") => *self = Self::default(),
            _ if is("SELECT") => self.database = self.next_database.take().unwrap_or(self.database),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_state_follows_replies() {
        let mut session = Session::default();
        for (command, reply, expected) in [
            ("SELECT 3", "OK", (3, false)),
            ("watch a", "OK", (3, true)),
            ("UNWATCH", "OK", (3, false)),
            ("MULTI", "OK", (3, true)),
            ("SELECT 4", "QUEUED", (3, true)),
            ("UNWATCH", "QUEUED", (3, true)),
            ("GET a", "QUEUED", (3, true)),
            ("EXEC", "", (3, false)),
            ("MULTI", "OK", (3, true)),
            ("SELECT 5", "QUEUED", (3, true)),
            ("EXEC", "*", (5, false)),
            ("select 3", "OK", (3, false)),
            ("MULTI", "", (3, false)),
            ("SELECT 99", "", (3, false)),
            ("MULTI", "OK", (3, true)),
            ("RESET", "RESET", (0, false)),
        ] {
            let result = match reply {
                "" => Err(Error::Reply("ERR refused".into())),
                "*" => Ok(Value::Array(vec![])),
                reply => Ok(Value::Simple(reply.into())),
            };
            session.note(&command.split(' ').collect::<Vec<_>>(), &result);
            assert_eq!((session.database, session.is_bound), expected, "{command}");
        }
        assert!(session.is_fresh());
    }
}
