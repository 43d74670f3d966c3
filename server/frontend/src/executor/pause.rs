//! CLIENT PAUSE on the connection's side.

use super::blocking::{BlockedGuard, Parked};
use super::{ClientExecutor, runs_inside_multi};
use larder_engine::Control;
use larder_engine::client::session::PortKind;
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::spec::read_only_scripts;
use larder_protocol::{Args, Flags, KeySpec};
use parking_lot::Mutex;
use std::sync::Arc;

impl ClientExecutor {
    /// Whether CLIENT PAUSE holds a command back.
    #[inline]
    pub(super) fn is_paused(&self, entry: &CommandEntry, args: Args<'_>) -> bool {
        let pause = &self.dispatcher.node.clients().pause;
        let is_queued = || self.transaction.is_some() && !runs_inside_multi(entry);
        let is_exempt = || entry.spec.passes_pause || self.session.port == PortKind::Sentinel;
        pause.is_set() && !is_exempt() && !is_queued() && pause.holds(self.writes(entry, args))
    }

    /// Whether CLIENT PAUSE counts a command as a write.
    pub(super) fn writes(&self, entry: &CommandEntry, args: Args<'_>) -> bool {
        if entry.controls(Control::Exec) {
            let queued = self.transaction.iter().filter(|transaction| !transaction.aborted);
            return queued.flat_map(|transaction| transaction.commands()).any(|(entry, args)| self.writes(entry, args));
        }
        if entry.spec.runs_scripts {
            return entry.is_write()
                && !read_only_scripts::is_declared(&self.dispatcher.node.clients().scripts, entry.spec, args);
        }
        entry.is_write() || entry.has(Flags::WRITE) || entry.spec.paused_as_write || entry.spec.keys == KeySpec::Migrate
    }

    /// Parks the connection until CLIENT PAUSE is over, for writes or for all commands. The next command has not begun.
    pub(super) fn park_paused(&mut self, writes: bool) {
        let dispatcher = Arc::clone(&self.dispatcher);
        let over = Box::pin(async move { dispatcher.node.clients().pause.until_over(writes).await });
        self.parked = Some(Parked::Pause { over: Mutex::new(over), mark: BlockedGuard::paused(&self.session.client) });
    }
}
