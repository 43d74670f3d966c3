//! `larder compare`, and the comparisons at the end of a mirror and an import. None writes to a server.

mod data;
mod features;
mod reads;
mod recheck;
mod report;
pub(super) mod sampling;

use super::url::{origin_of, scope_of, warn_of_other_databases};
use super::{Progress, Remote};
use crate::endpoint::Endpoint;
use crate::endpoint::model::{Result, Scope, Store, Tolerance};
use crate::endpoint::origin::Origin;
use crate::import::ADVICE;
use crate::mirror::copier;
use crate::mirror::target::fitness::obstacles;
use crate::replies::retry;
use crate::{Outcome, failed};
use clap::ArgMatches;
use data::Pair;
use features::Unsupported;
use report::Report;
use std::time::Duration;

/// Nothing is copied after a mirror has finished, but a key may expire this much later on one side.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(1);

/// Compares the server at the URL, as the source, with the cluster.
pub(super) async fn run(remote: &mut Remote, matches: &ArgMatches) -> Outcome {
    let url = matches.get_one::<String>("URL").map_or("", String::as_str);
    let seconds = |name| matches.get_one::<u64>(name).copied().map(Duration::from_secs);
    let (origin, scope) = (origin_of(matches, url)?, &scope_of(matches, url)?);
    // PING first: the errors of `Remote` name the flags for the node's password and TLS.
    remote.call(&["PING"]).await?;
    let target = &mut Endpoint::connect(Origin { server: remote.server(), master_name: None }).await?;
    if !target.is_larder() {
        return Err(failed(format!("{target} is no Larder node")));
    }
    let source = &mut Endpoint::connect(origin).await?;
    if !matches.contains_id("database") {
        warn_of_other_databases(source, scope).await;
    }
    if source.is_larder()
        && let (Ok(one), Ok(other)) = (source.another().pin().await, target.another().pin().await)
        && one.id == other.id
    {
        return Err(failed(format!("{source} and {target} are the same cluster")));
    }
    let tolerance = if source.is_larder() { Tolerance::Exact } else { Tolerance::Replayed };
    let may_hold_ttls = source.is_larder() || target.instance().is_following();
    let (max_lag, progress) = (seconds("max-lag").unwrap_or_default(), Progress::new(remote.json));
    let pair = Pair { source, target, scope, tolerance, max_lag, is_mirror: false };
    let report = examine(pair, seconds("reads"), &progress).await;
    progress.end();
    let report = report?;
    report.print(remote.json);
    if report.different() > 0 {
        let hint = if report.saw_writes { ". Writes are going on; if one side lags, raise --max-lag" } else { "" };
        Err(failed(format!("{source} and {target} differ{hint}")))
    } else if let Some(reason) = retry(async || source.doubt(scope).await).await? {
        Err(failed(format!("the comparison may be incomplete: {reason}")))
    } else if report.ttls_on_hold && !may_hold_ttls {
        Err(failed(format!("TTLs at {target} are on hold, and no import is running. {ADVICE}")))
    } else if report.unsupported.as_ref().is_some_and(Unsupported::affects_applications) {
        Err(failed(format!("{source} uses features that Larder lacks. Calls count since its last CONFIG RESETSTAT")))
    } else {
        Ok(())
    }
}

/// Runs all comparisons. The keys come last, so that a missing permission shows before the longest step.
async fn examine(mut pair: Pair<'_>, watch: Option<Duration>, progress: &Progress) -> Result<Report> {
    let commands = retry(async || pair.target.call(&["COMMAND"]).await).await?;
    let mut reads = None;
    if let Some(period) = watch {
        progress.show(&format!("watching the reads at {} for {} s", pair.source, period.as_secs()));
        reads = Some(reads::compare(&mut pair, &commands, period).await?);
    }
    let servers = if pair.source.is_larder() { Vec::new() } else { pair.source.servers() };
    let unsupported = Some(Unsupported::find(&servers, &commands).await?);
    let way_back = retry(async || obstacles(pair.target, pair.source, pair.scope).await).await?;
    Ok(Report { unsupported, reads, way_back, ..pair.compare(progress).await? })
}

/// Prints how a mirror's target differs from its source. Succeeds only if everything was seen equal.
pub(super) async fn verify(
    source: &mut Endpoint,
    target: &mut Endpoint,
    scope: &Scope,
    copy: copier::Report,
    json: bool,
    progress: &Progress,
) -> Outcome {
    let tolerance = match target.tolerance() {
        Tolerance::Exact if !source.is_larder() || !target.is_larder() => Tolerance::Copied,
        tolerance => tolerance,
    };
    let report =
        Pair { source, target, scope, tolerance, max_lag: CLOCK_SKEW_MAX, is_mirror: true }.compare(progress).await;
    progress.end();
    let mut report = report?;
    report.copy = [("compared", report.keys), ("refused", copy.refused as u64), ("evicted", copy.evicted)].into();
    report.print(json);
    let cause = match report.saw_writes {
        false if report.is_equal() => return Ok(()),
        true => "may differ: writes are still going on. Stop the writers before finishing, as by CLIENT PAUSE WRITE",
        false => "differ: were keys refused or evicted, or written after the last copy?",
    };
    Err(failed(format!("{source} and {target} {cause}")))
}
