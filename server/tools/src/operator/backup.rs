//! `larder backup`: writes the keys, functions, indexes, users and settings of a cluster to a file, or verifies one.

use super::output::{open_pipe, summarize};
use super::signals::Signals;
use super::{Progress, Remote};
use crate::backup::{Archive, ClusterClient, Manifest, check_databases, dump_keys, dump_libraries};
use crate::report_warning;
use crate::{Outcome, failed, say};
use clap::ArgMatches;
use larder_base::text::shown;
use larder_persist::checkpoint::is_checkpoint;
use larder_rdb::file_writer::{FileWriter, TargetServer};
use serde_json::json;
use std::fs::File;
use std::io;
use std::path::Path;

/// Runs the command. After a failure or a signal, no new file is left and an earlier one is untouched.
pub(super) async fn run(remote: &mut Remote, matches: &ArgMatches) -> Outcome {
    let path = Path::new(matches.get_one::<String>("FILE").map_or("", String::as_str));
    let progress = Progress::new(remote.json);
    if matches.get_flag("verify") {
        return verify(path, remote.json, &progress);
    }
    let pipe = open_pipe(path).map_err(|error| error.context("no backup was written"))?;
    let outcome = Signals::new()?.interrupt(write(remote, path, pipe, &progress), "interrupted").await;
    progress.end();
    outcome.map_err(|error| error.context("no backup was written"))
}

fn verify(path: &Path, json: bool, progress: &Progress) -> Outcome {
    let verified = Archive::verify(path, |keys| progress.show_often(&format!("verifying the file, {keys} keys")));
    progress.end();
    let Archive { keys, libraries, manifest, only_partitions, .. } = verified?;
    let (libraries, users, settings) = (libraries.len(), manifest.users.len(), manifest.settings.len());
    let counts = manifest.counts();
    let part = only_partitions.as_ref().map(|ids| format!(". It holds only some partitions of its cluster: {ids:?}"));
    match json {
        true => say(json!({
            "keys": keys, "libraries": libraries, "users": users, "settings": settings, "only_partitions": only_partitions,
            "indexes": manifest.indexes.len(),
        })),
        false => say(format_args!(
            "the file is intact (keys: {keys}, function libraries: {libraries}, {counts}){}",
            part.unwrap_or_default()
        )),
    }
    Ok(())
}

async fn write(remote: &mut Remote, path: &Path, pipe: Option<File>, progress: &Progress) -> Outcome {
    let unwritten = |error: io::Error| failed(format!("{}: {error}", shown(path)));
    let is_piped = pipe.is_some();
    if !is_piped && is_checkpoint(path) {
        return Err(failed(format!("{} is a node's checkpoint: choose another name", shown(path))));
    }
    let status = remote.status().await?;
    let mut client = ClusterClient::connect_to_cluster(&remote.server(), &status).await?;
    let databases = client.number_setting("databases").await?;
    check_databases(status.nodes.iter().filter_map(|node| node.load.as_ref()?.report.hidden_database), databases)
        .map_err(failed)?;
    let mut file =
        pipe.map_or_else(|| FileWriter::create(path, TargetServer::Redis), FileWriter::stream).map_err(unwritten)?;
    let history = client.history().await;
    let manifest = Manifest::of_cluster(&mut client, &status).await?;
    manifest.write(&mut file).map_err(unwritten)?;
    let libraries = dump_libraries(&mut client, &mut file).await?;
    let show = |keys, total| progress.show_bar("backing up", keys, total, format_args!("{keys} keys"));
    let sizes = client.sizes().await?;
    let keys = dump_keys(&mut client, &mut file, sizes, |_| true, show, report_warning).await?;
    file.finish().map_err(unwritten)?;
    progress.end();
    // After a loss during the backup, it is unknown on which side of that the file is.
    let is_unbroken = remote.json && history == client.history().await;
    let (users, settings, counts) = (manifest.users.len(), manifest.settings.len(), manifest.counts());
    let summary = match remote.json {
        true => json!({
            "file": path.to_string_lossy(), "keys": keys, "libraries": libraries, "users": users, "settings": settings,
            "indexes": manifest.indexes.len(), "history": history.filter(|_| is_unbroken),
        })
        .to_string(),
        false => format!(
            "wrote {} (keys: {keys}, function libraries: {libraries}, {counts})",
            if is_piped { "the backup".to_owned() } else { shown(path) }
        ),
    };
    summarize(summary, is_piped);
    Ok(())
}
