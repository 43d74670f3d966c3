//! `larder import --follow`: copies a running server, then replicates its writes until the operator has switched the
//! clients over.

use super::comparison::sampling;
use super::import::{keys, release, show_loaded};
use super::replace::Losses;
use super::signals::{Signals, Stop};
use super::{Progress, Remote, follow_keys};
use crate::endpoint::info;
use crate::endpoint::markers::MARKER_KEY;
use crate::endpoint::origin::Origin;
use crate::endpoint::server::Server;
use crate::import::sentinels::pause_warning;
use crate::import::{Evictions, Hold, Phase, SourceFollower, Status, Target, holds_only_first_load};
use crate::{Outcome, failed, report_warning, say};
use clap::ArgMatches;
use serde_json::json;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often progress is shown.
const PERIOD: Duration = Duration::from_millis(200);
/// How often the nodes are asked whether they have evicted keys.
const EVICTIONS_PERIOD: Duration = Duration::from_secs(2);

/// Follows `origin` until a signal comes, and compares both then.
pub(super) async fn run(
    remote: &Remote,
    matches: &ArgMatches,
    origin: Origin,
    mut target: Target,
    evictions: &Evictions,
    progress: &Progress,
) -> Outcome {
    if let Ok(primary) = origin.first_primary().await {
        pause_warning(&primary).await.into_iter().for_each(report_warning);
    }
    let hold = Hold::of_import(remote.server());
    let marker = target.connection.call(&[b"EXISTS", MARKER_KEY.as_bytes()]).await;
    if !target.replace && marker.is_ok_and(|count| count.as_i64() == Some(1)) {
        report_warning(format!("{} has a copy that was made without PSYNC: resuming it", remote.address));
        return follow_keys::run(remote, matches, origin, &hold, evictions).await;
    }
    let (present, is_dry_run) = (keys(remote).await?.0, matches.get_flag("dry-run"));
    if target.replace {
        Losses { keys: present, deleted: present }.announce(&remote.address, is_dry_run, remote.json);
    }
    if is_dry_run {
        return Ok(());
    }
    require_empty(remote, &mut target).await?;
    let follower = SourceFollower {
        origin,
        hold,
        directory: std::env::temp_dir(),
        may_begin_again: target.replace,
        report_warning,
        status: Arc::default(),
    };
    let mut signals = Signals::new()?;
    follower.hold.begin().await?;
    let following = async {
        // A client may have written just before the hold.
        target.replace = matches.get_flag("replace") || holds_only_first_load(&remote.server()).await;
        require_empty(remote, &mut target).await?;
        drop(target);
        follow_until_signal(&follower, evictions, remote.json, &mut signals, progress).await?;
        follower.hold.check().await
    };
    let followed = following.await;
    if let Some(refusal) = follower.status.psync_refusal() {
        progress.end();
        let name = &follower.origin.server.address;
        report_warning(format!("{name} refuses PSYNC ({}): copying keys as they change instead", refusal.trim()));
        return follow_keys::run(remote, matches, follower.origin, &follower.hold, evictions).await;
    }
    release(followed, &follower.hold, &mut signals, progress).await?;
    verify(remote, &follower, evictions, progress).await
}

/// Fails if the full sync would delete data without `--replace`.
async fn require_empty(remote: &Remote, target: &mut Target) -> Outcome {
    if target.replace {
        return Ok(());
    }
    let search = info::section(&mut target.connection, "search").await.unwrap_or_default();
    let what = match keys(remote).await?.0 {
        0 if info::field(&search, "search_number_of_indexes") > Some(0u64) => "search indexes",
        0 => return Ok(()),
        _ => "keys",
    };
    Err(failed(format!("{} has {what}. --replace deletes them all first", remote.address)))
}

/// Compares the cluster with the source that it has followed.
async fn verify(remote: &Remote, follower: &SourceFollower, evictions: &Evictions, progress: &Progress) -> Outcome {
    progress.show("comparing");
    let primaries = follower.status.primaries().ok_or_else(|| failed("nothing was copied"))?;
    primaries.check_slots().await?;
    let servers = primaries.servers();
    let compared = sampling::with_servers(&servers, &remote.server(), None).await?;
    let evicted = evictions.count().await;
    progress.end();
    let refused = follower.status.refused();
    let total: u64 = compared.counts.iter().map(|count| count.here).sum();
    if remote.json {
        say(json!({
            "keys": total,
            "compared": compared.values,
            "different": compared.different.len(),
            "refused": refused,
            "evicted": evicted,
        }));
    } else {
        say(format_args!("keys: {total}; values compared: {}", compared.values));
    }
    compared.benign_differences().for_each(report_warning);
    let mut wrong = compared.reasons();
    wrong.extend(follower.status.missing());
    for (primary, copied) in primaries.all.iter().zip(servers) {
        if primary.locate().await.address != copied.address {
            wrong.push(format!("{} has failed over meanwhile, so writes may be missing here", copied.address));
        }
    }
    pause_warning(&primaries.all[0]).await.into_iter().for_each(report_warning);
    wrong.extend(Evictions::reason(evicted));
    if wrong.is_empty() { Ok(()) } else { Err(failed(wrong.join("; "))) }
}

/// Follows until a signal comes, and then until the writes up to that moment are applied.
async fn follow_until_signal(
    follower: &SourceFollower,
    evictions: &Evictions,
    json: bool,
    signals: &mut Signals,
    progress: &Progress,
) -> Outcome {
    let status = &follower.status;
    let mut work = pin!(follower.run());
    tokio::select! {
        ended = &mut work => return ended.map(|never| match never {}),
        stop = signals.next() => if stop == Stop::Hangup {
            return Err(failed("stopped by SIGHUP, so later writes are missing here. Begin again with --replace"));
        },
        never = report(follower, evictions, json, progress) => match never {},
    }
    if status.phase() != Phase::Following {
        return Err(failed(
            "interrupted before everything was copied. What has been copied is there: begin again with --replace",
        ));
    }
    progress.show("applying the last writes");
    tokio::select! {
        ended = &mut work => ended.map(|never| match never {}),
        _ = signals.next() => Err(failed("interrupted before the last writes were applied")),
        caught_up = status.catch_up() => caught_up,
    }
}

/// Shows the progress. The follower is *in step* if it has caught up and nothing is missing.
async fn report(follower: &SourceFollower, evictions: &Evictions, json: bool, progress: &Progress) -> Infallible {
    let status = &follower.status;
    let (mut evicted, mut counted, mut announced) = (0, None::<Instant>, None);
    let mut before = u64::MAX;
    loop {
        let has_caught_up =
            || status.phase() == Phase::Following && status.trouble().is_none() && status.repeated() >= before;
        if status.phase() != Phase::Following {
            counted = None;
        } else if has_caught_up() && evicted == 0 && counted.is_none_or(|at| at.elapsed() >= EVICTIONS_PERIOD) {
            (evicted, counted) = (evictions.count().await, Some(Instant::now()));
        }
        let missing = status.missing().or_else(|| Evictions::reason(evicted));
        let is_complete = has_caught_up().then_some(missing.is_none());
        if is_complete.is_some() && std::mem::replace(&mut announced, is_complete) != is_complete {
            match missing {
                None if json => say(json!({ "in_step": true })),
                Some(missing) if json => say(json!({ "incomplete": missing })),
                None => {}
                Some(missing) => {
                    progress.end();
                    report_warning(format!("the copy is incomplete: {missing}"));
                }
            }
        }
        show(&follower.origin.server, status, is_complete, progress);
        before = status.received();
        tokio::time::sleep(PERIOD).await;
    }
}

/// `is_complete` is `None` until the follower has caught up.
fn show(source: &Server, status: &Status, is_complete: Option<bool>, progress: &Progress) {
    let name = &source.address;
    match (status.phase(), status.trouble()) {
        (Phase::Waiting, None) => progress.show(&format!("{name} is preparing its snapshot")),
        (Phase::Waiting, Some(trouble)) => progress.show(&format!("{name} is not ready: {trouble}")),
        (Phase::Receiving(read, Some(total)), _) => {
            progress.show_bar("receiving", read, total, format_args!("{} MiB", read >> 20));
        }
        (Phase::Receiving(read, None), _) => progress.show_often(&format!("receiving, {} MiB", read >> 20)),
        (Phase::Storing(loaded), _) => show_loaded(progress, loaded),
        (Phase::Following, Some(trouble)) => progress.show(&format!("following, behind: {trouble}")),
        (Phase::Following, None) if is_complete == Some(false) => {
            progress.show("following, caught up but incomplete. Ctrl-C when no client writes any more");
        }
        (Phase::Following, None) if is_complete == Some(true) => {
            progress.show("following, in step. Ctrl-C when no client writes any more");
        }
        (Phase::Following, None) => {
            let behind = status.received().saturating_sub(status.repeated());
            progress.show_often(&format!("following, {} KiB behind", behind.div_ceil(1024)));
        }
    }
}
