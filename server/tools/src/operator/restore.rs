//! `larder restore`: loads a backup or a node's checkpoint into a running cluster.

use super::signals::Signals;
use super::{Progress, Remote};
use crate::backup::{Archive, Census, ClusterClient, Demand, Existing, MemoryRules, RestoredUsers};
use crate::backup::{check_indexes, check_target, load};
use crate::import::holds_only_first_load;
use crate::{ExitError, Outcome, failed, indexes, say};
use clap::ArgMatches;
use larder_base::text::shown;
use serde_json::json;
use std::io::Write;
use std::path::Path;

/// Runs the command.
pub(super) async fn run(remote: &mut Remote, matches: &ArgMatches) -> Outcome {
    let progress = Progress::new(remote.json);
    let outcome = restore(remote, matches, &progress).await;
    progress.end();
    outcome
}

async fn restore(remote: &mut Remote, matches: &ArgMatches, progress: &Progress) -> Outcome {
    let path = Path::new(matches.get_one::<String>("FILE").map_or("", String::as_str));
    let unchanged = |error: ExitError| error.context("nothing was changed");
    let incomplete = |error: ExitError| error.context("the restore is incomplete");

    let show = |keys| progress.show_often(&format!("verifying the file, {keys} keys"));
    let mut archive = Archive::verify(path, show).map_err(unchanged)?;
    if matches.get_flag("skip-users") {
        archive.manifest.users.clear();
    }
    let status = remote.status().await.map_err(unchanged)?;
    let mut client = ClusterClient::connect_to_cluster(&remote.server(), &status).await.map_err(unchanged)?;
    let existing = existing(remote, matches).await;
    check_indexes(&mut client, &archive, existing).await.map_err(unchanged)?;
    check_target(&mut client, &archive, existing).await.map_err(unchanged)?;
    let keeps_access = matches.get_flag("keep-access");
    let skipped = match keeps_access {
        true => archive.manifest.drop_existing_users(&mut client).await.map_err(unchanged)?,
        false => Vec::new(),
    };
    let rules = MemoryRules::new(&mut client, &mut archive.manifest.settings, existing).await.map_err(unchanged)?;
    let (manifest, allows_eviction) = (&archive.manifest, matches.get_flag("allow-eviction"));
    let show = |keys| progress.show_bar("measuring", keys, archive.keys, format_args!("{keys} keys"));
    let demand = Demand::of(&mut client, &archive, &rules, &status, show).await;
    demand.and_then(|demand| demand.check(&rules, &status, allows_eviction)).map_err(unchanged)?;
    // Measuring a large file takes minutes.
    if existing == Existing::Flush && !matches.get_flag("flush") && !holds_only_first_load(&remote.server()).await {
        return Err(unchanged(failed("clients may have written meanwhile: give --flush or --merge")));
    }

    let restoring = async {
        let loaded = restore_data(&mut client, &archive, &rules, existing, progress).await?;
        manifest.restore_settings(&mut client).await?;
        // The users come last, so that a failed restore can be repeated with the same password.
        loaded.census.check(loaded.evictions, allows_eviction)?;
        if !loaded.refused_indexes.is_empty() {
            return Err(failed(format!("left out: {}", loaded.refused_indexes.join(", "))));
        }
        Ok((loaded.census, manifest.restore_users(&mut client).await?))
    };
    let (census, users) = Signals::new()?.interrupt(restoring, "interrupted").await.map_err(incomplete)?;
    progress.end();

    manifest.replaced_settings(&status).for_each(|text| note(&text));
    write_notes(&archive, &users, &skipped, keeps_access);
    let Census { expired, missing: evicted, .. } = census;
    let (keys, libraries) = (archive.keys - expired - evicted, archive.libraries.len());
    let (user_count, settings) = (manifest.users.len(), manifest.settings.len());
    match remote.json {
        true => say(json!({
            "keys": keys, "expired": expired, "libraries": libraries, "users": user_count, "settings": settings,
            "users_replaced": users.replaced, "users_kept": users.kept, "only_partitions": archive.only_partitions,
            "users_skipped": skipped, "indexes": manifest.indexes.len(), "evicted": evicted,
        })),
        false => say(format_args!(
            "restored {} (keys: {keys}, expired and left out: {expired}, {}function libraries: {libraries}, {})",
            if path == Path::new("-") { "the backup".to_owned() } else { shown(path) },
            if evicted > 0 { format!("evicted: {evicted}, ") } else { String::new() },
            manifest.counts()
        )),
    }
    Ok(())
}

/// What becomes of the data that the cluster has.
async fn existing(remote: &Remote, matches: &ArgMatches) -> Existing {
    if matches.get_flag("flush") {
        Existing::Flush
    } else if matches.get_flag("merge") {
        Existing::Merge
    } else if holds_only_first_load(&remote.server()).await {
        note("the cluster holds only what it loaded from Redis's files at its first start: the backup replaces that");
        Existing::Flush
    } else {
        Existing::Refuse
    }
}

/// What [`restore_data`] has found.
struct Loaded {
    census: Census,
    /// The evictions that the nodes have counted meanwhile, if they report them. Existing keys show only here.
    evictions: Option<u64>,
    refused_indexes: Vec<String>,
}

/// Stores the eviction rules, indexes, functions and keys, and looks which keys have stayed.
async fn restore_data(
    client: &mut ClusterClient,
    archive: &Archive,
    rules: &MemoryRules,
    existing: Existing,
    progress: &Progress,
) -> Result<Loaded, ExitError> {
    if existing == Existing::Flush {
        client.call(&[b"FLUSHALL"]).await?;
        client.call(&[b"FUNCTION", b"FLUSH"]).await?;
    }
    let before = client.evictions().await;
    rules.apply(client).await?;
    let bar = |title| move |keys| progress.show_bar(title, keys, archive.keys, format_args!("{keys} keys"));
    // Indexes come first, so that the checks below see the effect of their memory.
    let refused_indexes = indexes::add(client, &archive.manifest.indexes(), true).await?;
    load(client, archive, bar("restoring")).await?;
    let census = Census::take(client, archive, rules, bar("checking")).await?;
    let after = client.evictions().await;
    let counts = after.iter().filter_map(|(node, count)| count.checked_sub(*before.get(node)?));
    Ok(Loaded { census, evictions: counts.reduce(|sum, count| sum + count), refused_indexes })
}

/// Tells the operator about a partial checkpoint, and about users. `skipped` ones were left as they are.
fn write_notes(archive: &Archive, users: &RestoredUsers, skipped: &[String], keeps_access: bool) {
    let manifest = &archive.manifest;
    if let Some(partitions) = &archive.only_partitions {
        note(&format!(
            "this checkpoint holds only some partitions of its cluster: {partitions:?}. Restore the checkpoints of the other \
             nodes with --merge"
        ));
    }
    if !users.replaced.is_empty() {
        note(&format!("these users now have the passwords and rules of the backup: {}", users.replaced.join(", ")));
    }
    if keeps_access && !manifest.users.is_empty() {
        let names: Vec<_> = manifest.users.keys().map(|name| name.0.escape_ascii().to_string()).collect();
        note(&format!("these users were created from the backup: {}", names.join(", ")));
    }
    if !skipped.is_empty() {
        note(&format!("these users differ from the backup, and stay as they are: {}", skipped.join(", ")));
    }
    if !users.kept.is_empty() && !keeps_access {
        note(&format!("these users are not in the backup, and stay: {}", users.kept.join(", ")));
    }
}

fn note(text: &str) {
    let _ = writeln!(std::io::stderr(), "note: {text}");
}
