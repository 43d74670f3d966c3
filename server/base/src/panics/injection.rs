//! Deliberate panics in handlers, for tests. Without the feature `planted-bugs`, none of this is compiled in.
//!
//! The simulation sets an [`Injector`] for its thread. A process reads `LARDER_PANIC`: rules such as
//! `getdel:before,lpush:edit`, each with the name of a command and a [`Stage`].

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
    use std::sync::LazyLock;

    thread_local! {
        static INJECTOR: Cell<Injector> = const { Cell::new(by_environment) };
        static ARMED: Cell<Option<Stage>> = const { Cell::new(None) };
    }

    fn by_environment(name: &str, _: Args<'_>) -> Option<Stage> {
        static RULES: LazyLock<Vec<(String, Stage)>> = LazyLock::new(|| {
            let stages = [Stage::Before, Stage::Edit, Stage::After, Stage::Store, Stage::Ignore];
            let rule = |rule: &str| {
                let (name, stage) = rule.split_once(':')?;
                Some((name.into(), stages.into_iter().find(|it| format!("{it:?}").eq_ignore_ascii_case(stage))?))
            };
            std::env::var("LARDER_PANIC").unwrap_or_default().split(',').filter_map(rule).collect()
        });
        RULES.iter().find(|(command, _)| command == name).map(|(_, stage)| *stage)
    }

    /// Sets the injector of this thread.
    pub fn set_injector(injector: Injector) {
        INJECTOR.set(injector);
    }

    /// Runs a command's handler with the panic that is chosen for it.
    pub fn around<E>(name: &str, args: Args<'_>, handler: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
        ARMED.set(INJECTOR.get()(name, args));
        if ARMED.get() == Some(Stage::Ignore) {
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
