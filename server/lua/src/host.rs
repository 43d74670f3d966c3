//! The interface between scripts and the server.

use larder_protocol::{Args, ReplyBuffer};

/// The levels of `redis.log`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogLevel {
    Debug,
    Verbose,
    Notice,
    Warning,
}

impl LogLevel {
    /// All levels, in the order of their numbers.
    pub const ALL: [Self; 4] = [Self::Debug, Self::Verbose, Self::Notice, Self::Warning];
}

/// The server, as a running script sees it.
pub trait Host {
    /// Executes a command and writes its reply, or its error.
    fn call(&mut self, args: Args<'_>, reply: &mut ReplyBuffer);

    /// Whether the user may run the command; `None` if it does not exist.
    fn may_call(&self, args: Args<'_>) -> Option<bool>;

    /// Writes to the server's log.
    fn log(&mut self, level: LogLevel, text: &[u8]);

    /// Polled while the script runs. Returns the error to abort it with, if any.
    fn interrupted(&mut self) -> Option<&'static str>;

    /// Whether the run is brief: it is polled more often, and may allocate only a little.
    fn is_brief(&self) -> bool {
        false
    }

    /// Tells that the run has needed more memory than it may have, also if the script has caught the error. The result
    /// of a brief run is void then.
    fn note_outgrown(&mut self) {}
}

// The host of the script that runs on this thread. Functions that Lua calls have no lifetime, so they find it here.
scoped_tls_hkt::scoped_thread_local!(pub(crate) static mut HOST: for<'a> &'a mut (dyn Host + 'a));
