//! `larder import`: takes over the items of an RDB file, or of a running server.

use super::super::takeover::{Figures, Loaded, Sample, Server, Target};
use super::super::{Outcome, failed, misconfigured, say};
use super::compare::Compared;
use super::remote_keys::Source;
use super::{Progress, Remote, compare, follow, tls};
use crate::rdb::file::{FileItem, FileValue};
use clap::ArgMatches;
use larder_client::Url;
use serde_json::json;
use siphasher::sip::SipHasher13;
use std::collections::HashSet;
use std::fs::File;
use std::io::Write;

/// Carries out the command.
pub(super) async fn run(remote: &Remote, matches: &ArgMatches) -> Outcome {
    let from = matches.get_one::<String>("SOURCE").map_or("", String::as_str);
    let (replace, follow) = (matches.get_flag("replace"), matches.get_flag("follow"));
    let progress = Progress::new(remote.json);
    let url = from.parse::<Url>().ok();
    if follow && url.as_ref().is_none_or(|url| url.database.is_some()) {
        return Err(misconfigured("--follow wants a running server with all its databases: redis://HOST:PORT"));
    }
    let target = Target::connect(remote.server(), replace, complain).await;
    let mut target = target.map_err(|error| remote.explain(error))?;
    if matches.get_flag("fast") {
        target.hurry();
    }
    let before = keys(&mut target).await;
    let mut compared = None;
    match url {
        Some(url) => {
            let tls = if url.is_secure { Some(tls::from_files(matches).map_err(misconfigured)?) } else { None };
            let server = Server { address: url.address, options: url.options, tls };
            if follow {
                return follow::run(remote, server, target, &progress).await;
            }
            let mut source = Source::connect(server.clone(), "redis://:PASSWORD@HOST:PORT").await?;
            from_server(&mut source, url.database, &mut target, &progress).await?;
            progress.end();
            match compare::run(&server, &remote.server(), url.database).await {
                Ok(found) => compared = Some(found),
                Err((_, why)) => complain(format!("values cannot be compared: {why}")),
            }
        }
        None if from.contains("://") => {
            return Err(misconfigured(format!("{from}: give a file, redis://HOST:PORT or rediss://HOST:PORT")));
        }
        None => {
            let has_port = from.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
            let hint = if has_port { format!(". A running server is redis://{from}") } else { String::new() };
            let file = File::open(from).map_err(|error| failed(format!("{from}: {error}{hint}")))?;
            target.sample = Some(Sample::default());
            progress.show_often("checking the file");
            let loaded = target.load(from, file, |loaded| show_loaded(&progress, loaded)).await;
            progress.end();
            loaded?;
            match compare::with_sample(target.sample.take().unwrap_or_default(), &remote.server()).await {
                Ok(found) => compared = Some(found),
                Err((_, why)) => complain(format!("values cannot be compared: {why}")),
            }
        }
    }
    progress.end();
    let after = keys(&mut target).await;
    let missing = before.zip(after).map(|(before, (here, _))| missing(before, here, (target.replace, &target.figures)));
    report(&target.figures, missing, compared.as_ref(), remote.json)
}

pub(super) fn show_loaded(progress: &Progress, Loaded { bytes, total_bytes, keys }: Loaded) {
    progress.show_bar("storing", (bytes, total_bytes), format_args!("{keys} keys"));
}

/// How many keys a node has, and how many of them expire. `None` if it does not say: the user need not have the right to ask.
async fn keys(target: &mut Target) -> Option<(u64, u64)> {
    let databases = compare::databases(&mut target.connection).await.ok()?;
    Some(databases.iter().fold((0, 0), |(keys, expiring), one| (keys + one.keys, expiring + one.expiring)))
}

/// How many keys are gone again, at least. Those that expire may be, without a fault.
fn missing((before, expiring): (u64, u64), here: u64, (replaces, figures): (bool, &Figures)) -> u64 {
    let expected = if replaces { before.max(figures.stored) } else { before + figures.stored };
    expected.saturating_sub(here + expiring + figures.expiring)
}

/// Says what goes wrong on the way.
pub(super) fn complain(text: String) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

fn report(figures: &Figures, missing: Option<u64>, compared: Option<&Compared>, json: bool) -> Outcome {
    let Figures { stored, expired, existed, libraries_existed, libraries_failed, failed: lost, .. } = *figures;
    if json {
        say(json!({
            "imported": stored, "expired": expired, "existed": existed, "libraries_existed": libraries_existed,
            "libraries_failed": libraries_failed, "failed": lost,
            "missing": missing, "compared": compared.map(|found| found.values),
            "different": compared.map(|found| found.different.len()),
        }));
    } else {
        say(format_args!("keys imported: {stored}; expired, and left out: {expired}"));
        compared.inspect(|found| say(format_args!("values compared: {}", found.values)));
    }
    // No failure: the source may be in use.
    if let Some(differences) = compared.and_then(Compared::differences) {
        complain(format!("{differences}. Was anything written meanwhile, or here before, or evicted?"));
    }
    let mut reasons = Vec::new();
    if existed > 0 {
        reasons.push(format!("keys that exist already, and stay as they are: {existed}. --replace replaces them"));
    }
    if libraries_existed > 0 {
        reasons.push(format!(
            "libraries of functions that exist already, and stay: {libraries_existed}. --replace replaces them"
        ));
    }
    if libraries_failed > 0 {
        reasons.push(format!("libraries of functions that do not load here: {libraries_failed}"));
    }
    if let Some(missing) = missing.filter(|missing| *missing > 0) {
        reasons.push(format!(
            "keys that are gone again: {missing}. Unless clients have deleted them, maxmemory is too small for the data, and \
             maxmemory-policy has keys evicted"
        ));
    }
    if lost > 0 {
        reasons.push(format!("keys that could not be stored: {lost}"));
    }
    if reasons.is_empty() { Ok(()) } else { Err(failed(reasons.join("; "))) }
}

async fn from_server(source: &mut Source, only: Option<u64>, target: &mut Target, progress: &Progress) -> Outcome {
    let mut databases = source.databases().await?;
    databases.retain(|(database, _)| only.is_none_or(|only| only == *database));
    if let (Some(only), true) = (only, databases.is_empty()) {
        // It is empty, or the source has no such database and says so.
        source.select(only).await?;
    }
    let total: u64 = databases.iter().map(|(_, keys)| keys).sum();
    let mut read = 0;
    for code in source.libraries().await {
        target.add_library(&code).await?;
    }
    for (database, _) in databases {
        source.select(database).await?;
        target.select(database).await?;
        let (mut more, mut seen) = (true, HashSet::new());
        while more {
            let items;
            (items, more) = source.next().await?;
            let items_read = items.len() as u64;
            for item in items {
                if !seen.insert(SipHasher13::new().hash(&item.key)) {
                    target.again.insert(item.key.clone());
                }
                let (key, deadline_ms, value) = (item.key, item.deadline_ms, FileValue::Payload(item.payload));
                target.store(FileItem { key, value, deadline_ms, ..FileItem::default() }).await?;
            }
            read += items_read;
            progress.show_bar("copying", (read, total), format_args!("{} keys", target.figures.stored));
        }
    }
    target.send().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_were_evicted_are_missed() {
        let figures = Figures { stored: 100, expiring: 10, ..Figures::default() };
        assert_eq!(missing((0, 0), 100, (false, &figures)), 0);
        assert_eq!(missing((0, 0), 40, (false, &figures)), 50, "ten may have expired");
        assert_eq!(missing((30, 5), 70, (false, &figures)), 45);
        assert_eq!(missing((30, 5), 100, (true, &figures)), 0, "the same names");
    }
}
