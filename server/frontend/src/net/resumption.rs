//! Session tickets that end with the client's certificate.
//!
//! rustls resumes a session without looking at the certificate again, and then issues new tickets. So each ticket
//! carries the time at which that certificate's chain expires, and is ignored after it: the client gets a full
//! handshake. Changed CAs or rules need no such check, since each configuration has a ticket key of its own.

use larder_base::clock::{self, UnixMs};
use rustls::ServerConfig;
use rustls::server::{NoServerSessionStorage, ProducesTickets};
use std::cell::Cell;
use std::sync::Arc;

thread_local! {
    /// The end of the session whose handshake this thread computes. rustls gives callbacks no connection.
    static SESSION_END: Cell<Option<UnixMs>> = const { Cell::new(None) };
}

/// Runs a step of a handshake, which may learn the end of its session, and may need it.
pub(super) fn with_session<T>(end_ms: &mut UnixMs, step: impl FnOnce() -> T) -> T {
    SESSION_END.set(Some(*end_ms));
    let result = step();
    *end_ms = SESSION_END.take().unwrap_or(0);
    result
}

/// Sets the end of the session in [`with_session`].
pub(super) fn set_session_end(end_ms: UnixMs) {
    SESSION_END.set(SESSION_END.get().map(|_| end_ms));
}

/// Lets clients resume sessions by tickets if `is_on`, and in no other way.
pub(super) fn configure(config: &mut ServerConfig, is_on: bool) -> Result<(), rustls::Error> {
    config.session_storage = Arc::new(NoServerSessionStorage {});
    if is_on {
        config.ticketer = Arc::new(ExpiringTickets(rustls::crypto::ring::Ticketer::new()?));
    }
    Ok(())
}

#[derive(Debug)]
struct ExpiringTickets(Arc<dyn ProducesTickets>);

impl ProducesTickets for ExpiringTickets {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        self.0.lifetime()
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        self.0.encrypt(&[&SESSION_END.get().unwrap_or(UnixMs::MAX).to_le_bytes()[..], session].concat())
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        let plain = self.0.decrypt(ticket)?;
        let (end_ms, session) = plain.split_first_chunk()?;
        let end_ms = Some(UnixMs::from_le_bytes(*end_ms)).filter(|end_ms| clock::system_ms() < *end_ms)?;
        set_session_end(end_ms);
        Some(session.to_vec())
    }
}
