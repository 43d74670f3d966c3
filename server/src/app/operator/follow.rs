//! `larder import --follow`: takes over a running server, and repeats its writes until the operator has switched its clients over.

use super::super::takeover::{Follower, Phase, Server, Status, Target};
use super::super::{Outcome, failed, say};
use super::import::{complain, show_loaded};
use super::{Progress, Remote, compare};
use serde_json::json;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// How often progress is shown.
const PERIOD: Duration = Duration::from_millis(200);
/// How long nothing may arrive at the end, although the server says that there is more.
const END_MAX: Duration = Duration::from_secs(30);

/// Follows `source` until a signal comes, and compares both then.
pub(super) async fn run(remote: &Remote, source: Server, mut target: Target, progress: &Progress) -> Outcome {
    let has_keys = compare::databases(&mut target.connection).await?.iter().any(|database| database.keys > 0);
    if has_keys && !target.replace {
        return Err(failed(format!("{} has keys. --replace deletes them all first", remote.address)));
    }
    let may_begin_again = target.replace;
    drop(target);
    let follower = Follower {
        source,
        target: remote.server(),
        directory: std::env::temp_dir(),
        may_begin_again,
        complain,
        status: Arc::default(),
    };
    let followed = until_told(&follower, remote.json, progress).await;
    progress.end();
    followed?;
    progress.show("comparing");
    let compared = compare::run(&follower.source, &follower.target, None).await?;
    progress.end();
    let refused = follower.status.refused.load(Ordering::Relaxed);
    let keys: u64 = compared.counts.iter().map(|count| count.here).sum();
    if remote.json {
        say(json!({
            "keys": keys,
            "compared": compared.values,
            "different": compared.different.len(),
            "refused": refused,
        }));
    } else {
        say(format_args!("keys: {keys}; values compared: {}", compared.values));
    }
    compared.doubts().for_each(complain);
    let mut wrong = compared.reasons();
    if refused > 0 {
        wrong.push(format!("writes that could not be repeated: {refused}"));
    }
    if wrong.is_empty() { Ok(()) } else { Err(failed(wrong.join("; "))) }
}

/// Follows until a signal comes, and then until the writes up to that moment are repeated.
async fn until_told(follower: &Follower, json: bool, progress: &Progress) -> Outcome {
    let status = &follower.status;
    let mut work = pin!(follower.run());
    let (mut shown, mut before, mut is_told) = (tokio::time::interval(PERIOD), u64::MAX, !json);
    let (mut interrupt, mut terminate) =
        (signal(SignalKind::interrupt()).map_err(failed)?, signal(SignalKind::terminate()).map_err(failed)?);
    loop {
        tokio::select! {
            ended = &mut work => return ended.map(|never| match never {}),
            _ = interrupt.recv() => break,
            _ = terminate.recv() => break,
            _ = shown.tick() => {
                let is_in_step = is_in_step(status, before);
                before = status.received.load(Ordering::Relaxed);
                show(&follower.source, status, is_in_step, progress);
                if is_in_step && !std::mem::replace(&mut is_told, true) {
                    say(json!({ "in_step": true }));
                }
            }
        }
    }
    if status.phase() != Phase::Following {
        return Err(failed(
            "interrupted before everything was copied. What has been copied is there: begin again with --replace",
        ));
    }
    progress.show("taking over the last writes");
    let goal = compare::offset(&follower.source).await?;
    let (mut last, mut moved) = (0, Instant::now());
    while last < goal {
        tokio::select! {
            ended = &mut work => return ended.map(|never| match never {}),
            _ = interrupt.recv() => return Err(failed("interrupted before the last writes were taken over")),
            _ = shown.tick() => {}
        }
        let now = status.repeated.load(Ordering::Relaxed);
        if now != last {
            (last, moved) = (now, Instant::now());
        } else if moved.elapsed() > END_MAX {
            let trouble = status.trouble().unwrap_or_else(|| "it sends nothing".into());
            return Err(failed(format!("{}: {trouble}. Its last writes are missing here", follower.source.address)));
        }
    }
    Ok(())
}

/// Whether all has been repeated that had arrived `before`.
fn is_in_step(status: &Status, before: u64) -> bool {
    status.phase() == Phase::Following
        && status.trouble().is_none()
        && status.repeated.load(Ordering::Relaxed) >= before
}

fn show(source: &Server, status: &Status, is_in_step: bool, progress: &Progress) {
    let name = &source.address;
    match (status.phase(), status.trouble()) {
        (Phase::Waiting, None) => progress.show(&format!("{name} prepares its items")),
        (Phase::Waiting, Some(trouble)) => progress.show(&format!("{name} is not ready: {trouble}")),
        (Phase::Receiving(read, Some(total)), _) => {
            progress.show_bar("receiving", (read, total), format_args!("{} MiB", read >> 20));
        }
        (Phase::Receiving(read, None), _) => progress.show_often(&format!("receiving, {} MiB", read >> 20)),
        (Phase::Storing(loaded), _) => show_loaded(progress, loaded),
        (Phase::Following, Some(trouble)) => progress.show(&format!("following; the connection is lost: {trouble}")),
        (Phase::Following, None) if is_in_step => {
            progress.show("following, in step. Ctrl-C when no client writes any more");
        }
        (Phase::Following, None) => {
            progress.show_often(&format!("following, {} KiB behind", status.behind().div_ceil(1024)));
        }
    }
}
