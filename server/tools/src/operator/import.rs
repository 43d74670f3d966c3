//! `larder import`: imports an RDB file, an AOF, or the keys of running servers.

use super::compare::{self, Comparison};
use super::remote_keys::Source;
use super::signals::Signals;
use super::{Progress, Remote, follow, mirror};
use crate::import::{
    ADVICE, Direct, Evictions, Files, Hold, ImportStats, LoadProgress, Origin, ReleaseSummary, Sample, Server, Target,
    survey,
};
use crate::{ExitError, Outcome, failed, misconfigured, say};
use clap::ArgMatches;
use larder_base::clock;
use larder_client::Url;
use larder_rdb::file::{FileItem, FileValue};
use larder_rdb::{KEY_METADATA, rewrite};
use serde_json::json;
use siphasher::sip::SipHasher13;
use std::collections::{BTreeSet, HashSet};
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

/// How far the clocks of the nodes may be ahead of this machine's.
const CLOCK_SKEW_MS: u64 = 5000;
const INTERRUPTED: &str = "interrupted: the import is incomplete. Run it again with --replace";

/// Results of an import that the stats of its target do not cover.
#[derive(Default)]
struct Findings {
    compared: Option<Comparison>,
    /// How many commands of an AOF were replayed.
    commands: u64,
    /// Keys lost since they were stored, according to the key count and to the nodes' eviction counters.
    missing: Option<u64>,
    evicted: u64,
}

/// Runs the command.
pub(super) async fn run(remote: &Remote, matches: &ArgMatches) -> Outcome {
    let from = matches.get_one::<String>("SOURCE").map_or("", String::as_str);
    let (replace, follow) = (matches.get_flag("replace"), matches.get_flag("follow"));
    let progress = Progress::new(remote.json);
    let url = from.parse::<Url>().ok();
    if follow && url.as_ref().is_none_or(|url| url.database.is_some()) {
        return Err(misconfigured("--follow needs a running server with all its databases: redis://HOST:PORT"));
    }
    if matches.contains_id("master-name") && url.is_none() {
        return Err(misconfigured("--master-name needs a Sentinel: redis://HOST:PORT"));
    }
    let target = Target::connect(remote.server(), replace, report_warning).await;
    let mut target = target.map_err(|error| remote.explain(error))?;
    if matches.get_flag("finish") {
        return finish(remote, &progress).await;
    }
    if matches.get_flag("fast") {
        target.use_large_batches();
    }
    let before = keys(&mut target).await;
    let evictions = Evictions::watch(&mut target).await;
    let found = match url {
        Some(url) => {
            let origin = mirror::origin_of(matches, from)?;
            if follow {
                return follow::run(remote, matches, origin, target, &evictions, &progress).await;
            }
            let copying = from_servers(remote, &origin, url.database, &mut target, &progress);
            Signals::new()?.interrupt(copying, INTERRUPTED).await
        }
        None if from.contains("://") => {
            return Err(misconfigured(format!("{from}: give a file, redis://HOST:PORT or rediss://HOST:PORT")));
        }
        None => from_files(remote, from, &mut target, &progress).await,
    };
    progress.end();
    let mut found = found?;
    // Commands create and delete keys, so the number of keys says nothing after an AOF.
    if found.commands == 0 {
        let counts = before.zip(keys(&mut target).await);
        let by_ms = clock::unix_ms() + CLOCK_SKEW_MS;
        found.missing = counts
            .map(|((before, expiring), (here, _))| missing(before, expiring, here, replace, &target.stats, by_ms));
    }
    found.evicted = evictions.count().await;
    report(&target.stats, &found, remote.json)
}

async fn from_files(
    remote: &Remote,
    from: &str,
    target: &mut Target,
    progress: &Progress,
) -> Result<Findings, ExitError> {
    if let Err(error) = std::fs::metadata(from) {
        let has_port = from.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let hint = if has_port { format!(". A running server is redis://{from}") } else { String::new() };
        return Err(failed(format!("{from}: {error}{hint}")));
    }
    progress.show_often("checking the file");
    let files = Files::check(Path::new(from), report_warning).await?;
    if files.commands > 0 {
        replay(remote, &files, target, progress).await?;
        return Ok(Findings { commands: files.commands, ..Findings::default() });
    }
    target.sample = Some(Sample::default());
    let storing = async {
        files.store(target, |loaded| show_loaded(progress, loaded)).await?;
        progress.end();
        let compared = compare::with_sample(target.sample.take().unwrap_or_default(), &remote.server()).await;
        Ok(Findings { compared: if_compared(compared), ..Findings::default() })
    };
    Signals::new()?.interrupt(storing, INTERRUPTED).await
}

/// Replays an AOF. A later command may renew any key, so expiry times count only at the end.
async fn replay(remote: &Remote, files: &Files, target: &mut Target, progress: &Progress) -> Outcome {
    if compare::databases(&mut target.connection).await?.iter().any(|database| database.keys > 0) {
        return Err(failed(format!(
            "{} has keys, which the commands of an AOF would change or delete. It needs an empty cluster, also with --replace",
            remote.address
        )));
    }
    let (hold, mut signals) = (Arc::new(Hold::new(remote.server())), Signals::new()?);
    hold.begin(&mut target.connection).await;
    target.hold = Some(Arc::clone(&hold));
    let storing = files.store(target, |loaded| show_loaded(progress, loaded));
    let stored = signals
        .interrupt(storing, "interrupted before the end of the AOF: delete what was imported, and begin again")
        .await;
    target.stats.expired = release(stored, &hold, &mut signals, progress).await?.expired;
    if let Some((here, _)) = keys(target).await {
        target.stats.stored = here;
    }
    Ok(())
}

/// `larder import --finish`.
async fn finish(remote: &Remote, progress: &Progress) -> Outcome {
    let released = release(Ok(()), &Hold::abandoned(remote.server()), &mut Signals::new()?, progress).await?;
    match remote.json {
        true => say(json!({ "restored": released.keys, "expired": released.expired })),
        false => say(format_args!("TTLs restored: {}; keys that had expired: {}", released.keys, released.expired)),
    }
    Ok(())
}

/// Ends a hold, whatever the `outcome` of the work under it was. Fails if either does.
pub(super) async fn release(
    outcome: Outcome,
    hold: &Hold,
    signals: &mut Signals,
    progress: &Progress,
) -> Result<ReleaseSummary, ExitError> {
    progress.end();
    let releasing = hold.release(|keys| progress.show_often(&format!("restoring TTLs, {keys} keys")));
    let reason = format!("interrupted while TTLs are on hold, so keys do not expire. {ADVICE}");
    let released = signals.interrupt(releasing, &reason).await;
    progress.end();
    let released = released.and_then(|released| match released.is_deferred {
        true => Err(failed("TTLs stay on hold until another import, or REPLICAOF, has ended")),
        false => Ok(released),
    });
    match (outcome, released) {
        (Ok(()), released) => released,
        (Err(failure), Ok(_)) => Err(failure),
        (Err(first), Err(more)) => Err(first.and(more)),
    }
}

fn if_compared(compared: Result<Comparison, ExitError>) -> Option<Comparison> {
    compared.map_err(|why| report_warning(format!("values cannot be compared: {why}"))).ok()
}

pub(super) fn show_loaded(progress: &Progress, LoadProgress { bytes, total_bytes, keys }: LoadProgress) {
    progress.show_bar("storing", bytes, total_bytes, format_args!("{keys} keys"));
}

/// How many keys a node has, and how many of them expire. `None` if it does not report that: the user may lack the
/// permission.
async fn keys(target: &mut Target) -> Option<(u64, u64)> {
    let databases = compare::databases(&mut target.connection).await.ok()?;
    Some(databases.iter().fold((0, 0), |(keys, expiring), one| (keys + one.keys, expiring + one.expiring)))
}

/// A lower bound on the imported keys that are gone. Keys that expire by `by_ms` are not counted.
fn missing(before: u64, expiring: u64, here: u64, replaces: bool, stats: &ImportStats, by_ms: u64) -> u64 {
    let expected = if replaces { before.max(stats.stored) } else { before + stats.stored };
    expected.saturating_sub(here + expiring + stats.expiry_times.passed(by_ms))
}

/// Prints a warning to standard error.
pub(super) fn report_warning(text: String) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

fn report(stats: &ImportStats, found: &Findings, json: bool) -> Outcome {
    let Findings { commands, missing, evicted, .. } = *found;
    let compared = found.compared.as_ref();
    let ImportStats { stored, expired, existed, libraries_existed, libraries_failed, failed: lost, refused, .. } =
        *stats;
    if json {
        say(json!({
            "imported": stored, "expired": expired, "existed": existed, "libraries_existed": libraries_existed,
            "libraries_failed": libraries_failed, "failed": lost,
            "missing": missing, "compared": compared.map(|found| found.values),
            "different": compared.map(|found| found.different.len()),
            "evicted": evicted, "commands": commands, "refused": refused,
            "left_out": stats.all_left_out(),
        }));
    } else {
        say(format_args!("keys imported: {stored}; expired, and left out: {expired}"));
        if commands > 0 {
            say(format_args!("commands replayed: {}", commands.saturating_sub(refused)));
        }
        compared.inspect(|found| say(format_args!("values compared: {}", found.values)));
    }
    stats.notes().for_each(report_warning);
    // No failure: the source may be in use.
    if let Some(differences) = compared.and_then(Comparison::differences) {
        report_warning(format!("{differences}. Was anything written meanwhile, or here before, or evicted?"));
    }
    let mut reasons = Vec::new();
    if existed > 0 {
        reasons.push(format!("keys that exist already, and stay as they are: {existed}. --replace replaces them"));
    }
    if libraries_existed > 0 {
        reasons.push(format!(
            "function libraries that exist already, and stay: {libraries_existed}. --replace replaces them"
        ));
    }
    if libraries_failed > 0 {
        reasons.push(format!("function libraries that do not load here: {libraries_failed}"));
    }
    if let Some(missing) = missing.filter(|missing| *missing > 0) {
        reasons.push(format!(
            "keys that are gone again: {missing}. Unless clients have deleted them, maxmemory is too small for the data, and \
             maxmemory-policy has keys evicted"
        ));
    } else {
        reasons.extend(Evictions::reason(evicted));
    }
    if refused > 0 {
        reasons.push(format!("commands that could not be replayed: {refused}"));
    }
    if lost > 0 {
        reasons.push(format!("keys that could not be stored: {lost}"));
    }
    reasons.extend(stats.left_out_reason());
    if reasons.is_empty() { Ok(()) } else { Err(failed(reasons.join("; "))) }
}

/// Copies the keys of each primary, by SCAN and DUMP.
async fn from_servers(
    remote: &Remote,
    origin: &Origin,
    only: Option<u64>,
    target: &mut Target,
    progress: &Progress,
) -> Result<Findings, ExitError> {
    let primaries = origin.primaries().await?;
    let servers = primaries.servers();
    // Nothing is copied unless all primaries answer.
    let total = survey_source(remote, &servers, only, &mut target.stats).await?;
    let mut libraries = BTreeSet::new();
    for server in &servers {
        libraries.extend(connect(server).await?.all_libraries().await?);
    }
    for code in libraries {
        target.add_library(&code).await?;
    }
    let mut indexes = Direct::list_all(&servers).await?;
    indexes.all.retain(|index| only.is_none_or(|only| only == u64::from(index.database)));
    target.add_indexes(&indexes).await?;
    let mut read = 0;
    for server in &servers {
        let mut source = connect(server).await?;
        for (database, _) in databases(&mut source, only).await? {
            import_database(&mut source, database, target, |count, stored| {
                read += count;
                progress.show_bar("copying", read, total, format_args!("{stored} keys"));
            })
            .await?;
        }
    }
    target.send().await?;
    progress.end();
    primaries.check_slots().await?;
    Ok(Findings { compared: if_compared(compare::run(&servers, &remote.server(), only).await), ..Findings::default() })
}

async fn connect(server: &Server) -> Result<Source, ExitError> {
    Source::connect(server.clone(), "redis://:PASSWORD@HOST:PORT").await
}

/// Warns of the source's users, and records in `stats` what its modules keep outside keys. Returns its number of keys.
pub(super) async fn survey_source(
    remote: &Remote,
    servers: &[Server],
    only: Option<u64>,
    stats: &mut ImportStats,
) -> Result<u64, ExitError> {
    let mut total = 0;
    for server in servers {
        let databases = databases(&mut connect(server).await?, only).await?;
        total += databases.iter().map(|(_, keys)| keys).sum::<u64>();
        let found = survey::module_data(server, report_warning).await;
        stats.left_out.extend(found.map_err(|error| failed(format!("{}: {error}", server.address)))?);
    }
    if let Some(source) = servers.first() {
        survey::warn_of_users(source, &remote.server(), report_warning).await;
    }
    Ok(total)
}

/// The databases to copy, and how many keys each has.
async fn databases(source: &mut Source, only: Option<u64>) -> Result<Vec<(u64, u64)>, ExitError> {
    let mut databases = source.databases().await?;
    databases.retain(|(database, _)| only.is_none_or(|only| only == *database));
    if let (Some(only), true) = (only, databases.is_empty()) {
        // It is empty, or the source has no such database and says so.
        source.select(only).await?;
    }
    Ok(databases)
}

/// Copies one database. `on_progress` is called with the number of keys just read and the total stored.
async fn import_database(
    source: &mut Source,
    database: u64,
    target: &mut Target,
    mut on_progress: impl FnMut(u64, u64),
) -> Outcome {
    source.select(database).await?;
    target.select(database).await?;
    let (mut more, mut seen) = (true, HashSet::new());
    while more {
        let items;
        (items, more) = source.next().await?;
        let count = items.len() as u64;
        for item in items {
            if !seen.insert(SipHasher13::new().hash(&item.key)) {
                target.again.insert(item.key.clone());
            }
            target.stats.with_metadata += u64::from(item.payload.first() == Some(&KEY_METADATA));
            let value = FileValue::Payload(rewrite::portable(&item.payload).unwrap_or(item.payload));
            target
                .store(FileItem { key: item.key, value, deadline_ms: item.deadline_ms, ..FileItem::default() })
                .await?;
        }
        on_progress(count, target.stats.stored);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_were_evicted_are_missed() {
        let mut stats = ImportStats { stored: 100, ..ImportStats::default() };
        (0..10).for_each(|_| stats.expiry_times.add(9000, 0));
        (0..90).for_each(|_| stats.expiry_times.add(86_400_000, 0));
        assert_eq!(missing(0, 0, 100, false, &stats, 9000), 0);
        assert_eq!(missing(0, 0, 40, false, &stats, 9000), 50, "ten may have expired");
        assert_eq!(missing(0, 0, 40, false, &stats, 5000), 60, "none has expired yet");
        assert_eq!(missing(30, 5, 70, false, &stats, 9000), 45);
        assert_eq!(missing(30, 5, 100, true, &stats, 9000), 0, "the same names");
    }
}
