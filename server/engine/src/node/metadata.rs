//! The cluster-wide state that the metadata group holds: feature level, key plan, libraries, indexes, users, settings.

use futures::future::BoxFuture;
use larder_base::feature_level::FeatureLevel;
use larder_base::libraries::Libraries;
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use larder_base::search_catalog::{Catalog, CatalogChange, CatalogError};
use larder_base::users::Users;
use std::collections::BTreeMap;

/// Reads this node's replica of the cluster-wide state, and proposes changes to it.
pub trait Metadata {
    /// The feature level of the cluster, as far as this node knows.
    fn level(&self) -> FeatureLevel;

    /// How often partitions may have lost writes, as far as this node knows.
    fn losses(&self) -> u64;

    /// The mode of the cluster, as far as this node knows.
    fn key_plan(&self) -> KeyPlan;

    /// Asks the metadata group to merge or split the partitions. Returns the target partition map epoch, which may be
    /// the current one.
    fn request_key_plan(&self, order: KeyOrder) -> BoxFuture<'static, Result<PartitionMapEpoch, MergeError>>;

    /// Asks the metadata group to co-locate all partitions, for single-partition mode. Resolves once that is decided.
    fn colocate_partitions(&self) -> BoxFuture<'static, Result<(), MergeError>>;

    /// The function libraries, as far as this node knows.
    fn libraries(&self) -> Libraries;

    /// Stores these libraries in the metadata group, if they directly succeed the current version.
    fn set_libraries(&self, libraries: Libraries) -> BoxFuture<'static, Result<(), UpdateError>>;

    /// The definitions of the search indexes, as far as this node knows. May be called under a partition's lock.
    fn search_catalog(&self) -> Catalog;

    /// Has the metadata group judge and apply a change of the search indexes. Resolves when the nodes know the result.
    fn change_search_catalog(&self, change: CatalogChange) -> BoxFuture<'static, CatalogOutcome>;

    /// The ACL users, as far as this node knows.
    fn users(&self) -> Users;

    /// Stores these users in the metadata group, if they directly succeed the current version.
    fn set_users(&self, users: Users) -> BoxFuture<'static, Result<(), UpdateError>>;

    /// Stores cluster-wide settings in the metadata group, which applies them on all nodes.
    fn set_cluster_settings(&self, settings: BTreeMap<String, String>) -> BoxFuture<'static, Result<(), UpdateError>>;

    /// Resolves when the metadata group knows what CONFIG REWRITE has written to this node's file.
    fn configuration_rewritten(&self) -> BoxFuture<'static, ()>;
}

/// The verdict on a change of the search indexes, if the metadata group has reached one.
pub type CatalogOutcome = Result<Result<(), CatalogError>, UpdateError>;

/// Why the mode did not change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MergeError {
    /// Whether the request was refused; otherwise the metadata group did not decide in time.
    pub refused: bool,
    pub reason: String,
}

impl From<String> for MergeError {
    fn from(reason: String) -> Self {
        Self { refused: false, reason }
    }
}

/// Why the metadata group did not confirm an update of libraries, users or settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UpdateError {
    /// The update was based on an outdated version.
    Outdated,
    /// The update was refused.
    Refused(String),
    /// The metadata group did not decide in time. The update may still take effect.
    Undecided(String),
}

impl From<String> for UpdateError {
    fn from(why: String) -> Self {
        Self::Undecided(why)
    }
}
