//! Keeps the target's search indexes equal to those of the source.

use super::MirrorTarget;
use crate::endpoint::link::{Command, Reply};
use crate::endpoint::model::{Result, Store};
use crate::indexes::{Channel, Fidelity, Index, Indexes, execute, plan};

/// Index definitions cannot change in a transaction, so the marker is checked before each change instead. A delayed
/// change is undone at the next audit.
impl Channel for MirrorTarget {
    fn is_larder(&self) -> bool {
        self.reader.is_larder()
    }

    async fn send(&mut self, database: u16, commands: Vec<Command>) -> Result<Vec<Reply>> {
        self.fence.renew().await?;
        self.reader.send(database, commands).await
    }
}

impl MirrorTarget {
    pub(super) async fn write_indexes(&mut self, of_source: &Indexes) -> Result<Vec<String>> {
        let (wanted, mut present) = (self.claim.scope.overlapping(of_source.clone()), self.reader.indexes().await?);
        // Use the definition last copied: FT.INFO may omit options, which would rebuild the index at every audit.
        for index in present.all.iter_mut().filter(|index| index.fidelity != Fidelity::Verbatim) {
            if let Some(copied) = self.copied_indexes.namesake(index) {
                *index = Index { aliases: index.aliases.take().or_else(|| copied.aliases.clone()), ..copied.clone() };
            }
        }
        let is_ours = |it: &Index| self.claim.scope.encloses(it) || self.copied_indexes.namesake(it).is_some();
        let steps = plan(&wanted, &present, true, &is_ours);
        let mut copied = wanted.clone();
        copied.all.retain(|new| present.namesake(new).is_none_or(|old| is_ours(old) || old.is_equivalent(new)));
        let refusals = execute(self, steps).await?;
        copied.all.retain(|new| !refusals.iter().any(|it| it.is_of_definition && it.index.has_name_of(new)));
        for new in copied.all.iter_mut().filter(|new| refusals.iter().any(|it| it.index.has_name_of(new))) {
            new.aliases = None;
        }
        self.copied_indexes = copied;
        Ok(wanted.describe(&refusals))
    }
}
