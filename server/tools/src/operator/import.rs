//! `larder import`: imports an RDB file, an AOF, or the keys of running servers.

use super::comparison::sampling::{self, Comparison};
use super::signals::Signals;
use super::{Progress, Remote, follow, url};
use crate::endpoint::Endpoint;
use crate::endpoint::model::{Attributes, Item, Key, Read, Scope, Store};
use crate::endpoint::origin::Origin;
use crate::endpoint::server::Server;
use crate::import::{Evictions, Files, Hold, ImportStats, LoadProgress, Sample, Target, holds_only_first_load, survey};
use crate::replies::retry;
use crate::{ExitError, Outcome, failed, misconfigured, report_warning, say};
use clap::ArgMatches;
use larder_base::clock;
use larder_rdb::file::{FileItem, FileValue};
use larder_rdb::{KEY_METADATA, rewrite};
use serde_json::json;
use siphasher::sip::SipHasher13;
use std::collections::{BTreeSet, HashSet};
use std::path::Path;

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
    /// Why the source may have been outdated, or seen only in part.
    doubt: Option<String>,
}

/// Runs the command.
pub(super) async fn run(remote: &Remote, matches: &ArgMatches) -> Outcome {
    let from = matches.get_one::<String>("SOURCE").map_or("", String::as_str);
    let (replace, follow) = (matches.get_flag("replace"), matches.get_flag("follow"));
    let progress = Progress::new(remote.json);
    let is_url = from.contains("://");
    let server = is_url.then(|| url::origin_of(matches, from).and_then(|it| Ok((it, url::scope_of(matches, from)?))));
    let server = server.transpose()?;
    if follow && !is_url {
        return Err(misconfigured("--follow needs a running server: redis://HOST:PORT"));
    }
    if matches.contains_id("master-name") && !is_url {
        return Err(misconfigured("--master-name needs a Sentinel: redis://HOST:PORT"));
    }
    let replace = replace || follow && holds_only_first_load(&remote.server()).await;
    let target = Target::connect(remote.server(), replace, report_warning).await;
    let mut target = target.map_err(|error| remote.explain(error))?;
    if matches.get_flag("finish") {
        return finish(remote, &progress).await;
    }
    if matches.get_flag("fast") {
        target.use_large_batches();
    }
    let before = keys(remote).await.ok();
    let evictions = Evictions::watch(&mut target).await;
    let found = match server {
        Some((origin, scope)) if follow => {
            if let Some(only) = scope.database {
                url::check_database(&mut Endpoint::connect(origin.clone()).await?, only, "").await?;
            }
            return follow::run(remote, matches, origin, target, &evictions, &progress).await;
        }
        Some((origin, scope)) => {
            if scope.database.is_some()
                && let Ok(source) = &mut Endpoint::connect(origin.clone()).await
            {
                url::warn_of_other_databases(source, &scope).await;
            }
            let copying = from_servers(remote, &origin, &scope, &mut target, &progress);
            Signals::new()?.interrupt(copying, INTERRUPTED).await
        }
        None => from_files(remote, from, &mut target, &progress).await,
    };
    progress.end();
    let mut found = found?;
    // Commands create and delete keys, so the number of keys says nothing after an AOF.
    if found.commands == 0 {
        let counts = before.zip(keys(remote).await.ok());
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
        let from = url::without_password(from);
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
        let compared = sampling::with_file(target.sample.take().unwrap_or_default(), &remote.server()).await;
        Ok(Findings { compared: if_compared(compared), ..Findings::default() })
    };
    Signals::new()?.interrupt(storing, INTERRUPTED).await
}

/// Imports files into an empty node that nobody else uses, as a node does at its first start. Returns the number of
/// keys.
///
/// # Errors
/// Whenever `larder import` would fail.
pub async fn load_files(
    server: &Server,
    path: &Path,
    report_warning: fn(String),
    on_progress: impl Fn(LoadProgress),
) -> Result<u64, ExitError> {
    let files = Files::check(path, report_warning).await?;
    let mut target = Target::connect(server.clone(), false, report_warning).await.map_err(failed)?;
    target.use_large_batches();
    let (evictions, hold) = (Evictions::watch(&mut target).await, Hold::of_import(server.clone()));
    if files.commands > 0 {
        target.begin_hold(&hold).await?;
    }
    files.store(&mut target, on_progress).await?;
    if files.commands > 0 {
        hold.check().await?;
        hold.release(|_| {}).await?;
    }
    target.stats.notes().for_each(report_warning);
    verdict(&target.stats, &Findings { evicted: evictions.count().await, ..Findings::default() })?;
    Ok(Endpoint::direct(server.clone()).await?.key_count(&Scope::default()).await?)
}

/// Replays an AOF. A later command may renew any key, so expiry times count only at the end.
async fn replay(remote: &Remote, files: &Files, target: &mut Target, progress: &Progress) -> Outcome {
    if keys(remote).await?.0 > 0 {
        return Err(failed(format!(
            "{} has keys, which the commands of an AOF would change or delete. It needs an empty cluster, also with --replace",
            remote.address
        )));
    }
    let (hold, mut signals) = (Hold::of_import(remote.server()), Signals::new()?);
    target.begin_hold(&hold).await?;
    let storing = files.store(target, |loaded| show_loaded(progress, loaded));
    let stored = signals
        .interrupt(storing, "interrupted before the end of the AOF: delete what was imported, and begin again")
        .await;
    let stored = async {
        stored?;
        hold.check().await
    }
    .await;
    let before = keys(remote).await;
    release(stored, &hold, &mut signals, progress).await?;
    if let (Ok((before, _)), Ok((here, _))) = (before, keys(remote).await) {
        (target.stats.stored, target.stats.expired) = (here, before.saturating_sub(here));
    }
    Ok(())
}

/// `larder import --finish`.
async fn finish(remote: &Remote, progress: &Progress) -> Outcome {
    let before = keys(remote).await?.0;
    let restored = release(Ok(()), &Hold::of_import(remote.server()), &mut Signals::new()?, progress).await?;
    let expired = before.saturating_sub(keys(remote).await?.0);
    match remote.json {
        true => say(json!({ "restored": restored, "expired": expired })),
        false => say(format_args!("TTLs restored: {restored}; keys that had expired: {expired}")),
    }
    Ok(())
}

/// Ends a hold, whatever the `outcome` of the work under it was. Fails if either does. Returns how many TTLs were held.
pub(super) async fn release(
    outcome: Outcome,
    hold: &Hold,
    signals: &mut Signals,
    progress: &Progress,
) -> Result<u64, ExitError> {
    progress.end();
    signals.ignore_hangups();
    let releasing = hold.release(|keys| progress.show_often(&format!("restoring TTLs, {keys} to go")));
    let released = signals.interrupt(releasing, "interrupted: the cluster restores the remaining TTLs by itself").await;
    progress.end();
    match (outcome, released) {
        (Ok(()), released) => released,
        (Err(failure), Ok(_)) => Err(failure),
        (Err(first), Err(more)) => Err(first.and(more)),
    }
}

fn if_compared(compared: crate::replies::Result<Comparison>) -> Option<Comparison> {
    compared.map_err(ExitError::from).map_err(|why| report_warning(format!("values cannot be compared: {why}"))).ok()
}

pub(super) fn show_loaded(progress: &Progress, LoadProgress { bytes, total_bytes, keys }: LoadProgress) {
    progress.show_bar("storing", bytes, total_bytes, format_args!("{keys} keys"));
}

/// How many keys the cluster has, and how many of them expire.
pub(super) async fn keys(remote: &Remote) -> Result<(u64, u64), ExitError> {
    let databases = retry(async || Endpoint::direct(remote.server()).await?.databases_without_markers().await).await?;
    Ok(databases.iter().fold((0, 0), |(keys, expiring), one| (keys + one.keys, expiring + one.expiring)))
}

/// A lower bound on the imported keys that are gone. Keys that expire by `by_ms` are not counted.
fn missing(before: u64, expiring: u64, here: u64, replaces: bool, stats: &ImportStats, by_ms: u64) -> u64 {
    let expected = if replaces { before.max(stats.stored) } else { before + stats.stored };
    expected.saturating_sub(here + expiring + stats.expiry_times.passed(by_ms))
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
    // Differences are only a warning, since the source may be in use.
    if let Some(differences) = compared.and_then(Comparison::differences) {
        report_warning(format!("{differences}. Was anything written meanwhile, or here before, or evicted?"));
    }
    verdict(stats, found)
}

/// Fails, with all reasons, unless everything has arrived.
fn verdict(stats: &ImportStats, found: &Findings) -> Outcome {
    let Findings { missing, evicted, .. } = *found;
    let ImportStats { existed, libraries_existed, libraries_failed, failed: lost, refused, .. } = *stats;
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
    reasons.extend(found.doubt.iter().map(|reason| format!("the copy may be incomplete: {reason}")));
    if reasons.is_empty() { Ok(()) } else { Err(failed(reasons.join("; "))) }
}

/// Copies the keys of each primary, by SCAN and DUMP.
async fn from_servers(
    remote: &Remote,
    origin: &Origin,
    scope: &Scope,
    target: &mut Target,
    progress: &Progress,
) -> Result<Findings, ExitError> {
    let primaries = origin.primaries().await?;
    let servers = primaries.servers();
    // Nothing is copied unless all primaries answer.
    let (mut sources, mut libraries, mut total) = (Vec::new(), BTreeSet::new(), 0);
    for server in &servers {
        let mut source = Endpoint::direct(server.clone()).await?;
        if let Some(only) = scope.database
            && !source.has_database(only).await?
        {
            return Err(failed(format!("{source}: DB index is out of range")));
        }
        total += source.key_count(scope).await?;
        let unread = |error| ExitError::from(error).context("the source's functions cannot be read");
        libraries.extend(source.libraries().await.map_err(unread)?);
        sources.push(source);
    }
    survey_source(remote, &servers, &mut target.stats).await?;
    for code in libraries {
        target.add_library(&code).await?;
    }
    let mut indexes = Endpoint::indexes_of_all(&servers).await?;
    indexes.all.retain(|index| scope.database.is_none_or(|only| only == index.database));
    target.add_indexes(&indexes).await?;
    let (mut read, mut doubt) = (0, None);
    for mut source in sources {
        doubt = doubt.or(source.doubt(scope).await?);
        copy_keys(&mut source, scope, target, |count, stored| {
            read += count;
            progress.show_bar("copying", read, total, format_args!("{stored} keys"));
        })
        .await?;
        doubt = doubt.or(source.doubt(scope).await?);
    }
    target.send().await?;
    progress.end();
    primaries.check_slots().await?;
    let compared = if_compared(sampling::with_servers(&servers, &remote.server(), scope.database).await);
    Ok(Findings { compared, doubt, ..Findings::default() })
}

/// Warns of the source's users, and records in `stats` what its modules keep outside keys.
pub(super) async fn survey_source(remote: &Remote, servers: &[Server], stats: &mut ImportStats) -> Outcome {
    for server in servers {
        let found = survey::module_data(server, report_warning).await;
        stats.left_out.extend(found.map_err(|error| failed(format!("{}: {error}", server.address)))?);
    }
    if let Some(source) = servers.first() {
        survey::warn_of_users(source, &remote.server(), report_warning).await;
    }
    Ok(())
}

/// Copies the keys of one primary. `on_progress` is called with the number of keys just read and the total stored.
async fn copy_keys(
    source: &mut Endpoint,
    scope: &Scope,
    target: &mut Target,
    mut on_progress: impl FnMut(u64, u64),
) -> Outcome {
    let (mut cursor, mut has_more, mut seen, mut omitted) = (Default::default(), true, HashSet::new(), 0);
    while has_more {
        let mut keys;
        (keys, has_more) = source.scan(scope, &mut cursor).await?;
        let count = keys.len() as u64;
        while !keys.is_empty() {
            for (key, read) in source.read_some(&mut keys).await? {
                match read {
                    Read::Present(item) => {
                        let is_repeated = !seen.insert((key.database, SipHasher13::new().hash(&key.name)));
                        store(target, &key, item, is_repeated).await?;
                    }
                    Read::Unreadable(reason) => {
                        let what = if reason.contains("pttl") { "TTLs".to_owned() } else { format!("the key {key}") };
                        return Err(failed(format!("{source}: {what} cannot be read: {reason}")));
                    }
                    read => omitted += u64::from(read == Read::Omitted),
                }
            }
        }
        if source.generation > 0 {
            return Err(failed(format!("{source} has restarted or failed over. Import again with --replace")));
        }
        on_progress(count, target.stats.stored);
    }
    if omitted > 0 {
        report_warning(format!("{omitted} tagged keys are omitted, since a copy would miss their invalidations"));
    }
    Ok(())
}

/// Stores one key. `is_repeated` marks a key that SCAN has returned before, so that it is counted once.
async fn store(target: &mut Target, key: &Key, item: Item, is_repeated: bool) -> Outcome {
    if target.database != u64::from(key.database) {
        target.select(key.database.into()).await?;
    }
    if is_repeated {
        target.again.insert(key.name.to_vec());
    }
    target.stats.with_metadata += u64::from(item.payload.first() == Some(&KEY_METADATA));
    let value = FileValue::Payload(rewrite::portable(&item.payload).unwrap_or_else(|| item.payload.into()));
    let Attributes { memcached_flags: flags, is_blessed } = item.attributes.unwrap_or_default();
    let (key, deadline_ms) = (key.name.to_vec(), item.deadline_ms);
    target.store(FileItem { key, value, deadline_ms, flags, is_blessed, ..FileItem::default() }).await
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
