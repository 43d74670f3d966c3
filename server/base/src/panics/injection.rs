//! Deliberate panics in handlers, for tests. Without the feature `planted-bugs`, none of this is compiled in.
//!
//! Only code can set an [`Injector`], and `larder` has none that does: no setting, variable or command switches one on.

use larder_protocol::Args;

/// Where a command panics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Before its handler has done anything.
    Before,
    /// While a collection is taken out of its item and has been edited.
    Edit,
    /// After its handler has made all changes.
    After,
    /// Inside the keyspace, when it stores a string.
    Store,
    /// Nowhere: the handler is not called, so that the replica differs without notice.
    Ignore,
}

/// Chooses the stage at which a command panics, by its name and arguments.
pub type Injector = fn(&str, Args<'_>) -> Option<Stage>;

/// The payload of an injected panic.
#[derive(Debug)]
pub struct Injected;

#[cfg(feature = "planted-bugs")]
mod switch {
    use super::{Args, Injected, Injector, Stage};
    use std::cell::Cell;
    use std::sync::OnceLock;

    static PROCESS_INJECTOR: OnceLock<Injector> = OnceLock::new();

    thread_local! {
        static INJECTOR: Cell<Injector> = const { Cell::new(of_process) };
        static ARMED: Cell<Option<Stage>> = const { Cell::new(None) };
    }

    fn of_process(name: &str, args: Args<'_>) -> Option<Stage> {
        PROCESS_INJECTOR.get()?(name, args)
    }

    /// Sets the injector of all threads that have none of their own.
    ///
    /// # Panics
    /// If the process has one already.
    pub fn set_process_injector(injector: Injector) {
        assert!(PROCESS_INJECTOR.set(injector).is_ok(), "a process has one injector");
    }

    /// Sets the injector of this thread.
    pub fn set_injector(injector: Injector) {
        INJECTOR.set(injector);
    }

    /// Runs a command's handler with the panic that is chosen for it.
    pub fn around<E>(name: &str, args: Args<'_>, handler: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        let stage = INJECTOR.get()(name, args);
        if stage.is_none() && ARMED.get().is_none() {
            return handler();
        }
        ARMED.set(stage);
        if stage == Some(Stage::Ignore) {
            return Ok(());
        }
        reach(Stage::Before);
        let result = handler();
        reach(Stage::After);
        ARMED.set(None);
        result
    }

    /// Panics if this stage is chosen for the running command.
    pub fn reach(stage: Stage) {
        reach_here(stage);
    }

    /// [`reach`], with the caller as the origin of the panic.
    #[track_caller]
    pub fn reach_here(stage: Stage) {
        if ARMED.get() == Some(stage) {
            ARMED.set(None);
            std::panic::panic_any(Injected);
        }
    }
}

#[cfg(not(feature = "planted-bugs"))]
mod switch {
    use super::{Args, Stage};

    #[inline(always)]
    pub fn around<E>(_: &str, _: Args<'_>, handler: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        handler()
    }

    #[inline(always)]
    pub fn reach(_: Stage) {}

    #[inline(always)]
    pub fn reach_here(_: Stage) {}
}

pub use switch::*;
