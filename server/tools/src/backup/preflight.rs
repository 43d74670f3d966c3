//! The checks of a cluster before a restore changes anything in it.

use super::client::ClusterClient;
use super::manifest::own_user;
use super::{Archive, dump};
use crate::{ExitError, failed, indexes};

/// How a restore treats existing keys and functions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    Refuse,
    Flush,
    Merge,
}

/// Fails if the restore is certain not to complete, or would mix data without `--merge`.
pub async fn check_target(client: &mut ClusterClient, archive: &Archive, existing: Existing) -> Result<(), ExitError> {
    let databases = client.number_setting("databases").await?;
    if archive.databases > databases {
        return Err(failed(format!(
            "the file has keys in database {}, and the cluster has {databases} databases: start the nodes with --databases {}",
            archive.databases - 1,
            archive.databases
        )));
    }
    check_permissions(client, archive, existing).await?;
    if existing == Existing::Refuse {
        let keys: u64 = client.sizes().await?.iter().map(|(_, keys)| keys).sum();
        let libraries = dump::libraries(client).await?.len();
        if keys > 0 || libraries > 0 {
            return Err(failed(format!(
                "the cluster is not empty (keys: {keys}, function libraries: {libraries}). --flush deletes them first; \
                 --merge keeps those that the file does not have"
            )));
        }
    }
    Ok(())
}

/// Like [`check_target`], for search indexes in a cluster at feature level `level`. An existing index with the same
/// definition as in the file is allowed, since applications create their indexes at startup.
pub async fn check_indexes(client: &mut ClusterClient, archive: &Archive, existing: Existing) -> Result<(), ExitError> {
    let (saved, databases) = (archive.manifest.indexes(), client.number_setting("databases").await?);
    if let Some(index) = saved.all.iter().find(|index| u64::from(index.database) >= databases) {
        return Err(failed(format!(
            "the file has the search index {index}, and the cluster has {databases} databases"
        )));
    }
    if existing == Existing::Refuse {
        let mut present = indexes::list(client).await?.all.into_iter();
        if let Some(other) = present.find(|old| saved.namesake(old).is_none_or(|new| !new.has_same_definition(old))) {
            return Err(failed(format!(
                "the cluster is not empty (search index {other}). --flush drops it first; --merge keeps it, unless the \
                 file has one of that name"
            )));
        }
    }
    Ok(())
}

async fn check_permissions(client: &mut ClusterClient, archive: &Archive, existing: Existing) -> Result<(), ExitError> {
    let manifest = &archive.manifest;
    let needed = [
        (true, "TIME"),
        (true, "RESTORE key 0 value"),
        (true, "EXISTS key"),
        (existing == Existing::Flush, "FLUSHALL"),
        (existing == Existing::Flush, "FUNCTION FLUSH"),
        (!archive.libraries.is_empty(), "FUNCTION LOAD code"),
        (!manifest.indexes.is_empty(), "LARDER INDEXES"),
        (!manifest.indexes.is_empty(), "FT.CREATE index SCHEMA field TAG"),
        (!manifest.indexes.is_empty(), "FT.ALIASUPDATE alias index"),
        (!manifest.indexes.is_empty() && existing == Existing::Merge, "FT.DROPINDEX index"),
        (!manifest.settings.is_empty(), "CONFIG SET name value"),
        (manifest.keys_stay_spread, "LARDER KEYS SPREAD"),
        (!manifest.users.is_empty(), "ACL LIST"),
        (!manifest.users.is_empty(), "ACL SETUSER name"),
    ];
    let me = own_user(client).await?;
    for (_, command) in needed.into_iter().filter(|(is_needed, _)| *is_needed) {
        let mut dry_run = vec![&b"ACL"[..], b"DRYRUN", &me];
        dry_run.extend(command.split(' ').map(str::as_bytes));
        let verdict = client.call(&dry_run).await?;
        if !verdict.is_ok() {
            return Err(failed(verdict.as_str().unwrap_or(command)));
        }
    }
    Ok(())
}
