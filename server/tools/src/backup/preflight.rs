//! The checks of a cluster before a restore changes anything in it.

use super::client::ClusterClient;
use super::manifest::own_user;
use super::{Archive, BackupError, dump};
use crate::failed;

/// How a restore treats existing keys and functions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Existing {
    Refuse,
    Flush,
    Merge,
}

/// Fails if the restore is certain not to complete, or would mix data without `--merge`.
pub async fn check_target(
    client: &mut ClusterClient,
    archive: &Archive,
    existing: Existing,
) -> Result<(), BackupError> {
    let databases = client.number_setting("databases").await?;
    if archive.databases > databases {
        return Err(failed(format!(
            "the file has keys in database {}, and the cluster has {databases} databases: start the nodes with --databases {}",
            archive.databases - 1,
            archive.databases
        )));
    }
    let (largest, allowed) = (archive.largest_payload_bytes, client.number_setting("proto-max-bulk-len").await?);
    if largest > allowed {
        return Err(failed(format!("the file has a value of {largest} bytes, and proto-max-bulk-len is {allowed}")));
    }
    check_permissions(client, archive, existing).await?;
    if existing == Existing::Refuse {
        let keys: u64 = client.sizes(databases).await?.iter().map(|(_, keys)| keys).sum();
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

async fn check_permissions(
    client: &mut ClusterClient,
    archive: &Archive,
    existing: Existing,
) -> Result<(), BackupError> {
    let manifest = &archive.manifest;
    let needed = [
        (true, "TIME"),
        (true, "RESTORE key 0 value"),
        (true, "EXISTS key"),
        (existing == Existing::Flush, "FLUSHALL"),
        (existing == Existing::Flush, "FUNCTION FLUSH"),
        (!archive.libraries.is_empty(), "FUNCTION LOAD code"),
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
