//! `larder export`: writes all items to a file that redis-server loads. `mirror` writes them to a server.

use super::output::{open_pipe, summarize};
use super::signals::Signals;
use super::url::without_password;
use super::{Progress, Remote, mirror};
use crate::backup::{ClusterClient, check_databases, dump_keys, dump_libraries};
use crate::endpoint::info;
use crate::replies::text_of;
use crate::report_warning;
use crate::{ExitError, Outcome, failed, indexes, misconfigured};
use clap::ArgMatches;
use clap::parser::ValueSource;
use larder_rdb::file_writer::{FileWriter, TargetServer};
use larder_rdb::json::REDIS_DEPTH_MAX;
use larder_rdb::module;
use serde_json::json;
use std::fs::File;
use std::path::{Path, PathBuf};

/// Runs the command.
pub(super) async fn run(remote: &mut Remote, matches: &ArgMatches) -> Outcome {
    let path = matches.get_one::<String>("FILE").map_or("", String::as_str);
    if path.contains("://") {
        if matches.get_flag("skip-indexes") {
            return Err(misconfigured("--skip-indexes is for a file: a running server gets the search indexes"));
        }
        return mirror::export(remote, matches, path).await;
    }
    check_arguments(matches, path)?;
    to_file(remote, matches, path).await
}

fn check_arguments(matches: &ArgMatches, path: &str) -> Outcome {
    let for_servers =
        ["follow", "replace", "protected-only", "accept-loss", "name", "prefix", "database", "master-name"];
    if let Some(flag) = for_servers.iter().find(|flag| matches.value_source(flag) == Some(ValueSource::CommandLine)) {
        return Err(misconfigured(format!("--{flag} needs a running server instead of a file: redis://HOST:PORT")));
    }
    if !path.contains('/') && path.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok()) {
        if without_password(path) != path {
            return Err(misconfigured("to copy to a running server, put redis:// before its user and password"));
        }
        report_warning("this writes a file. To copy to a running server, put redis:// before its address".into());
    }
    Ok(())
}

async fn to_file(remote: &mut Remote, matches: &ArgMatches, path: &str) -> Outcome {
    // A pipe needs a temporary file: the header has the lowest RDB version that fits, which is known only at the end.
    let pipe = open_pipe(Path::new(path))?;
    let spool = pipe.as_ref().map(|_| tempfile::tempdir()).transpose().map_err(failed)?;
    let file = spool.as_ref().map_or_else(|| PathBuf::from(path), |directory| directory.path().join("export.rdb"));
    let progress = Progress::new(remote.json);
    let reads = if matches.get_flag("valkey") { TargetServer::Valkey } else { TargetServer::Redis };
    let on_progress = |count, total| progress.show_bar("writing", count, total, format_args!("{count} keys"));
    let mut client = ClusterClient::connect(&remote.server()).await?;
    // An export also works for a user who may not read the status or the settings.
    if let (Ok(status), Ok(databases)) = (remote.status().await, client.number_setting("databases").await) {
        check_databases(status.nodes.iter().filter_map(|node| node.load.as_ref()?.report.hidden_database), databases)
            .map_err(failed)?;
    } else {
        report_warning(
            "keys in databases beyond the setting `databases` would be left out unnoticed: the check for them needs \
             LARDER STATUS and CONFIG GET"
                .to_owned(),
        );
    }
    let indexes = indexes::list(&mut client).await?;
    let left_out = Vec::from_iter(indexes.all.iter().map(ToString::to_string).chain(indexes.unlisted));
    if !left_out.is_empty() && !matches.get_flag("skip-indexes") {
        return Err(failed(format!(
            "no file was written, since it would leave out the search indexes ({}). `larder backup` and an export to a \
             server include them; --skip-indexes writes the file without them",
            left_out.join(", ")
        )));
    }
    let writing = write_file(&mut client, &file, reads, on_progress);
    let written = Signals::new()?.interrupt(writing, "interrupted: no file was written").await;
    progress.end();
    let ExportSummary { keys, warnings } = written?;
    let is_piped = pipe.is_some();
    if let Some(mut pipe) = pipe {
        let mut written = File::open(&file).map_err(failed)?;
        drop(spool);
        // A reader that stalls must not keep Ctrl-C from ending the process.
        let (done, copied) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || done.send(std::io::copy(&mut written, &mut pipe)));
        let copying = async { copied.await.map_err(failed)?.map_err(|error| failed(format!("{path}: {error}"))) };
        Signals::new()?.interrupt(copying, "interrupted: the output is incomplete").await?;
    }
    warnings.into_iter().for_each(|warning| report_warning(warning.into()));
    let summary = match remote.json {
        true => json!({ "exported": keys, "file": path, "indexes_left_out": left_out }).to_string(),
        false => format!("keys written to {}: {keys}", if path == "-" { "standard output" } else { path }),
    };
    summarize(summary, is_piped);
    Ok(())
}

/// Summary of an exported file.
struct ExportSummary {
    keys: u64,
    /// Warnings about servers that cannot load the file.
    warnings: Vec<&'static str>,
}

/// Writes all data to a file. `on_progress` is called with the keys
/// written and the total.
async fn write_file(
    client: &mut ClusterClient,
    path: &Path,
    reads: TargetServer,
    on_progress: impl Fn(u64, u64),
) -> Result<ExportSummary, ExitError> {
    let explained = |error: std::io::Error| failed(format!("{}: {error}", path.display()));
    let mut writer = FileWriter::create(path, reads).map_err(explained)?;
    writer.watch_depth();
    if let Err(error) = dump_libraries(client, &mut writer).await
        && !has_no_functions(client).await
    {
        return Err(failed(format!(
            "no file was written, since it might leave out functions, which need FUNCTION LIST: {error}"
        )));
    }
    let sizes = client.sizes().await?;
    let keys = dump_keys(client, &mut writer, sizes, |_| true, on_progress, report_warning).await?;
    let warnings = [
        (
            writer.has_timed_fields(),
            "hash fields have TTLs: only Redis from version 7.4 on loads the file. For Valkey 9 give --valkey",
        ),
        (
            writer.has_module_type(module::JSON),
            "there are JSON documents: only a server with the JSON module loads the file",
        ),
        (
            writer.has_module_type(module::BLOOM),
            "there are Bloom filters: only Redis with its Bloom module loads the file, Valkey does not",
        ),
    ];
    let warnings = warnings.into_iter().filter_map(|(applies, warning)| applies.then_some(warning)).collect();
    let too_deep = Vec::from_iter(writer.too_deep());
    if !too_deep.is_empty() {
        return Err(failed(format!(
            "no file was written, since Redis refuses one with JSON documents of more than {REDIS_DEPTH_MAX} levels: {}. \
             Change or delete them. Valkey loads them from an export with --valkey, and Larder from `larder backup`",
            too_deep.join(", ")
        )));
    }
    writer.finish().map_err(explained)?;
    Ok(ExportSummary { keys, warnings })
}

/// Whether INFO shows that the cluster has no function library.
async fn has_no_functions(client: &mut ClusterClient) -> bool {
    let memory = client.call(&[b"INFO", b"memory"]).await;
    memory.is_ok_and(|text| info::field(&text_of(&text), "number_of_libraries") == Some(0u64))
}
