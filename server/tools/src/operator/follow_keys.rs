//! `larder import --follow` for a source that refuses PSYNC: a mirror from that source into the cluster.

use super::import::{release, survey_source};
use super::mirror::{self, Job};
use super::signals::Signals;
use super::{Progress, Remote};
use crate::endpoint::Endpoint;
use crate::endpoint::markers::LEASE_KEY;
use crate::endpoint::model::{Key, Read, Scope, Store};
use crate::endpoint::origin::Origin;
use crate::endpoint::wire::ChangeFeed;
use crate::import::{Evictions, Hold, ImportStats, holds_only_first_load};
use crate::mirror::copier::check_echo;
use crate::mirror::notifications::{NotificationFeed, REQUIREMENT};
use crate::{Outcome, failed, report_warning, say};
use clap::ArgMatches;
use serde_json::json;

/// Follows `origin` until a signal comes, and compares both then.
pub(super) async fn run(
    remote: &Remote,
    matches: &ArgMatches,
    origin: Origin,
    hold: &Hold,
    evictions: &Evictions,
) -> Outcome {
    hold.begin().await?;
    let followed = follow(remote, matches, origin, hold, evictions).await;
    release(followed, hold, &mut Signals::new()?, &Progress::new(remote.json)).await.map(drop)
}

async fn follow(remote: &Remote, matches: &ArgMatches, origin: Origin, hold: &Hold, evictions: &Evictions) -> Outcome {
    let mut stats = ImportStats::default();
    let preparing = async {
        let mut source = Endpoint::connect(origin.clone()).await?;
        let mut claim = mirror::claim_of(&mut source, Scope::default(), matches).await?;
        claim.replace |= holds_only_first_load(&remote.server()).await;
        if let [Read::Unreadable(reason)] = &source.read(&[Key::new(0, LEASE_KEY.as_bytes())]).await?[..] {
            return Err(failed(format!(
                "{source} must permit MULTI, EXEC, DUMP and reading TTLs on all keys: {reason}"
            )));
        }
        check_echo(&mut source).await?;
        source.unlisted_databases(&claim.scope).await?.map_or(Ok(()), |reason| Err(failed(reason)))?;
        survey_source(remote, &source.servers(), &mut stats).await?;
        source.indexes().await?.caveat().into_iter().for_each(report_warning);
        let notifications = if source.is_larder() { None } else { Some(NotificationFeed::open(origin).await?) };
        let target = Endpoint::connect(Origin { server: hold.target.clone(), master_name: None }).await?;
        let is_incomplete = !stats.left_out.is_empty();
        Ok((
            Job { source, target, claim, name: None, follows: true, is_import: true, is_incomplete, is_dry_run: false },
            notifications,
        ))
    };
    let (job, notifications) = Signals::new()?.interrupt(preparing, "interrupted before anything was copied").await?;
    match stats.left_out_reason() {
        Some(missing) if remote.json => say(json!({ "incomplete": missing })),
        Some(missing) => report_warning(format!("the copy is incomplete: {missing}")),
        None => {}
    }
    let outcome = if let Some(feed) = notifications {
        if !feed.is_setting_known() {
            report_warning(format!("{REQUIREMENT}. CONFIG GET does not show it, so check it with your provider"));
        }
        mirror::run(remote, job, feed).await
    } else {
        let feed = ChangeFeed::new(job.source.another(), job.claim.source.clone());
        mirror::run(remote, job, feed).await
    };
    let reasons = stats.left_out_reason().into_iter().chain(Evictions::reason(evictions.count().await));
    reasons.fold(outcome, |outcome, reason| match outcome {
        Ok(()) => Err(failed(reason)),
        Err(first) => Err(first.and(reason)),
    })
}
