//! `larder backup`: writes the keys, functions, users and settings of a cluster to one file.

use super::super::backup::{ClusterClient, Manifest, check_databases, dump_keys, dump_libraries};
use super::super::{Outcome, failed, say};
use super::import::report_warning;
use super::signals::Signals;
use super::{Progress, Remote};
use clap::ArgMatches;
use larder_cluster::persistence::unloaded::shown;
use larder_persist::checkpoint::is_checkpoint;
use larder_rdb::file_writer::FileWriter;
use serde_json::json;
use std::path::Path;

/// Runs the command. After a failure or a signal, no new file is left and an earlier one is untouched.
pub(super) async fn run(remote: &mut Remote, matches: &ArgMatches) -> Outcome {
    let path = Path::new(matches.get_one::<String>("FILE").map_or("", String::as_str));
    let progress = Progress::new(remote.json);
    let outcome = Signals::new()?.interrupt(write(remote, path, &progress), "interrupted").await;
    progress.end();
    outcome.map_err(|(failure, reason)| (failure, format!("no backup was written: {reason}")))
}

async fn write(remote: &mut Remote, path: &Path, progress: &Progress) -> Outcome {
    let unwritten = |error: std::io::Error| failed(format!("{}: {error}", shown(path)));
    if path == Path::new("-") {
        return Err(failed("a backup cannot go to standard output: name a file"));
    }
    if is_checkpoint(path) {
        return Err(failed(format!("{} is a node's checkpoint: choose another name", shown(path))));
    }
    let status = remote.status().await?;
    let mut client = ClusterClient::connect_to_cluster(&remote.server(), &status).await?;
    let databases = client.number_setting("databases").await?;
    check_databases(status.nodes.iter().filter_map(|node| node.load.as_ref()?.report.hidden_database), databases)
        .map_err(failed)?;
    let mut file = FileWriter::create_private(path).map_err(unwritten)?;
    let manifest = Manifest::of_cluster(&mut client, &status).await?;
    manifest.write(&mut file).map_err(unwritten)?;
    let libraries = dump_libraries(&mut client, &mut file).await?;
    let show = |keys, total| progress.show_bar("backing up", (keys, total), format_args!("{keys} keys"));
    let keys = dump_keys(&mut client, &mut file, databases, |_| true, show, report_warning).await?;
    file.finish().map_err(unwritten)?;
    progress.end();
    let (users, settings) = (manifest.users.len(), manifest.settings.len());
    match remote.json {
        true => {
            let file = path.to_string_lossy();
            say(json!({ "file": file, "keys": keys, "libraries": libraries, "users": users, "settings": settings }));
        }
        false => say(format_args!(
            "wrote {} (keys: {keys}, function libraries: {libraries}, users: {users}, settings: {settings})",
            shown(path)
        )),
    }
    Ok(())
}
