//! What a computation has read through [`Larder::get_or_compute`](super::Larder::get_or_compute).

use std::cell::RefCell;
use std::collections::BTreeSet;

use bytes::Bytes;

use crate::Command;

/// The server's limit for INHERIT and for INPUTS.
const NAMES_MAX: usize = 65_536;

tokio::task_local! {
    /// The inputs of the innermost computation.
    static CURRENT: RefCell<Inputs>;
}

#[derive(Default)]
pub(super) struct Inputs {
    has_stale: bool,
    tags: BTreeSet<Bytes>,
    lineages: BTreeSet<Bytes>,
}

impl Inputs {
    pub fn of_cached(is_fresh: bool, lineage: Option<Bytes>) -> Self {
        Self { has_stale: !is_fresh, tags: BTreeSet::new(), lineages: lineage.into_iter().collect() }
    }

    /// Runs a computation, and also returns its inputs.
    pub async fn record<T>(computation: impl Future<Output = T>) -> (T, Self) {
        CURRENT.scope(RefCell::default(), async { (computation.await, CURRENT.with(RefCell::take)) }).await
    }

    /// Adds these inputs and `tags` to those of the enclosing computation, if there is one.
    pub fn pass_on(&self, tags: &Command) {
        let _ = CURRENT.try_with(|outer| {
            let mut outer = outer.borrow_mut();
            outer.has_stale |= self.has_stale;
            outer.tags.extend(self.tags.iter().cloned().chain(tags.words().map(Bytes::copy_from_slice)));
            outer.lineages.extend(self.lineages.iter().cloned());
        });
    }

    /// The options of CACHE.SET.
    pub fn options(&self) -> Command {
        if self.has_stale || self.tags.len().max(self.lineages.len()) > NAMES_MAX {
            return Command::new("NOSTORE");
        }
        let mut options = Command::new(());
        for (option, names) in [("INHERIT", &self.tags), ("INPUTS", &self.lineages)] {
            options = Command::new((options, (!names.is_empty()).then_some((option, names.len()))));
            names.iter().for_each(|name| options.push(name));
        }
        options
    }
}
