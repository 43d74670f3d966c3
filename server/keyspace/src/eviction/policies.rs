//! The eviction policy of each database, and the groups of databases that share one eviction order.

use crate::{EvictionOrder, EvictionPolicy, ProtectionRules};
use larder_base::ids::DatabaseNo;
use std::sync::Arc;

/// The policy of each database.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Policies {
    /// The policy of databases that do not have their own.
    pub common: EvictionPolicy,
    pub own: Arc<[(DatabaseNo, EvictionPolicy)]>,
    /// The keys that no policy evicts.
    pub protection: Option<Arc<ProtectionRules>>,
    /// The keys of job queues, which [`EvictionPolicy::CacheLru`] spares whatever their type and deadline.
    pub queues: Option<Arc<ProtectionRules>>,
}

/// An eviction group: databases that share one eviction order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EvictionGroup {
    /// All databases with this policy.
    Under(EvictionPolicy),
    One(DatabaseNo),
}

impl Policies {
    /// One policy for all databases.
    pub fn common(policy: EvictionPolicy) -> Self {
        Self { common: policy, ..Self::default() }
    }

    pub fn of(&self, database: DatabaseNo) -> EvictionPolicy {
        let own = self.own.iter().find(|(other, _)| *other == database);
        own.map_or(self.common, |(_, policy)| *policy)
    }

    /// Whether a database has a policy of its own.
    #[inline]
    pub(super) fn is_own(&self, database: DatabaseNo) -> bool {
        self.own.iter().any(|(other, _)| *other == database)
    }

    /// The policy of an eviction group. If no database has its own policy, the common one applies even if the caller
    /// names another.
    pub(super) fn of_group(&self, group: EvictionGroup) -> EvictionPolicy {
        match group {
            EvictionGroup::Under(_) if self.own.is_empty() => self.common,
            EvictionGroup::Under(policy) => policy,
            EvictionGroup::One(database) => self.of(database),
        }
    }

    /// Whether an eviction group contains a database.
    pub(crate) fn has(&self, group: EvictionGroup, database: DatabaseNo) -> bool {
        match group {
            EvictionGroup::Under(policy) => self.own.is_empty() || self.of(database) == policy,
            EvictionGroup::One(one) => one == database,
        }
    }

    /// All policies that are in force.
    pub fn all(&self) -> impl Iterator<Item = EvictionPolicy> {
        std::iter::once(self.common).chain(self.own.iter().map(|(_, policy)| *policy))
    }

    /// Whether any database uses an LRU policy.
    pub fn need_recency(&self) -> bool {
        self.all().any(|policy| policy.order() == Some(EvictionOrder::Recency))
    }
}
