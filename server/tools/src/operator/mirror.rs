//! Runs a mirror for `larder export URL` and `larder import URL --follow`: its checks and its end.

use super::mirror_progress::{Display, IN_STEP_MS, REPORT_PERIOD, Reporter, SHOW_PERIOD, lag_ms, refusal};
use super::replace::Losses;
use super::signals::{Signals, Stop};
use super::url::{check_database, origin_of, scope_of};
use super::{Progress, Remote, STATUS, comparison};
use crate::endpoint::model::{Error, Feed, Scope};
use crate::endpoint::origin::Origin;
use crate::endpoint::wire::ChangeFeed;
use crate::endpoint::{Endpoint, View, info};
use crate::mirror::copier::{Mirror, Report, check_echo};
use crate::mirror::target::fitness::memory_warnings;
use crate::mirror::target::{Claim, MirrorTarget};
use crate::replies::retry;
use crate::{Failure, Outcome, failed, report_warning, say, unreachable};
use clap::ArgMatches;
use larder_base::clock;
use larder_base::env::Env;
use larder_commands::cluster::larder::Status;
use larder_config::protection::SETTING;
use serde_json::json;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// How long a finishing mirror may make no progress: with an error, and without one.
const TROUBLE_MAX: Duration = Duration::from_secs(30);
const STALL_MAX: Duration = Duration::from_secs(300);
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);
const SKEW_MS_MAX: u64 = 1000;
const RESUMES: &str = "The same command resumes the copy";

pub(super) struct Job {
    pub source: Endpoint,
    pub target: Endpoint,
    pub claim: Claim,
    /// The mirror's name in the source's status.
    pub name: Option<String>,
    pub follows: bool,
    pub is_import: bool,
    /// Whether the source has data outside keys, which is not copied.
    pub is_incomplete: bool,
    pub is_dry_run: bool,
}

/// Builds a mirror's claim on its target from the command's flags, and pins `source`.
pub(super) async fn claim_of(source: &mut Endpoint, scope: Scope, matches: &ArgMatches) -> Result<Claim, Error> {
    let [replace, accept_loss] = ["replace", "accept-loss"].map(|flag| matches.get_flag(flag));
    let uptime = source.instance().field::<u64>("uptime_in_seconds");
    let source_started_ms = uptime.map(|seconds| clock::unix_ms().saturating_sub(1000 * (seconds + 1)));
    let is_protected_only = source.view.omits_unprotected;
    Ok(Claim { source: source.pin().await?, source_started_ms, scope, is_protected_only, replace, accept_loss })
}

/// `larder export URL`.
pub(super) async fn export(remote: &Remote, matches: &ArgMatches, url: &str) -> Outcome {
    let (origin, scope) = (origin_of(matches, url)?, scope_of(matches, url)?);
    let name = matches.get_one::<String>("name").cloned().unwrap_or_else(|| origin.server.address.to_string());
    let mut connection = remote.connect().await.map_err(|error| remote.explain(error))?;
    connection.call(&[b"LARDER", b"CHANGES", b"READ"]).await.map_err(|error| remote.explain(error))?;
    let replication = info::section(&mut connection, "replication").await.map_err(|error| match error {
        larder_client::Error::Reply(_) => failed("the user needs +info, by which a running import is detected"),
        error => remote.explain(error),
    })?;
    if info::is_following(&replication) {
        return Err(failed("an import or REPLICAOF writes to this cluster, so changes could echo: finish that first"));
    }
    drop(connection);
    let mut source = Endpoint::connect(Origin { server: remote.server(), master_name: None }).await?;
    source.view = View { has_true_times: true, omits_unprotected: matches.get_flag("protected-only") };
    let (claim, target) = (claim_of(&mut source, scope.clone(), matches).await?, Endpoint::connect(origin).await?);
    if source.view.omits_unprotected && !has_protection(&mut source).await {
        return Err(failed("--protected-only needs maxmemory-protect or blessed keys"));
    }
    if let Some(only) = scope.database.filter(|_| !matches.contains_id("database")) {
        check_database(&mut source, only, &format!(", or confirm with --database {only}")).await?;
    }
    let feed = ChangeFeed::new(source.another(), claim.source.clone());
    let [follows, is_dry_run] = ["follow", "dry-run"].map(|flag| matches.get_flag(flag));
    let name = follows.then_some(name);
    run(remote, Job { source, target, claim, name, follows, is_import: false, is_incomplete: false, is_dry_run }, feed)
        .await
}

/// Whether a Larder has protected keys, or rules for them.
async fn has_protection(source: &mut Endpoint) -> bool {
    let reply = if source.is_larder() { source.call(&STATUS).await.ok() } else { None };
    let status = reply.and_then(|reply| serde_json::from_slice::<Status>(reply.as_bytes()?).ok());
    status.is_some_and(|status| {
        !status.protection.rules.is_empty()
            || status.settings.values.get(SETTING).is_some_and(|rules| !rules.is_empty())
    })
}

/// Checks both sides, and says what the mirror will do to its target. Writes nothing.
async fn prepare(job: &mut Job, json: bool, progress: &Progress) -> Outcome {
    let Job { source, target, claim, is_dry_run, .. } = job;
    if target.is_larder() && target.another().pin().await.is_ok_and(|it| it.id == claim.source.id) {
        return Err(failed(format!("{source} and {target} are the same cluster")));
    }
    check_echo(source).await?;
    if let Some((here, there)) = clock_of(source).await.zip(clock_of(target).await)
        && here.abs_diff(there) > SKEW_MS_MAX
    {
        let ms = here.abs_diff(there);
        report_warning(format!(
            "the clocks of {source} and {target} differ by {ms} ms, and so will the expiry of keys"
        ));
    }
    retry(async || memory_warnings(source, target, &claim.scope).await).await?.into_iter().for_each(report_warning);
    if claim.replace {
        retry(async || MirrorTarget::check(target.another(), claim.clone()).await).await?;
        Losses::count(source, target, &claim.scope, progress).await?.announce(&target, *is_dry_run, json);
    }
    Ok(())
}

pub(super) async fn run(remote: &Remote, mut job: Job, mut feed: impl Feed) -> Outcome {
    let progress = Progress::new(remote.json);
    let mut signals = Signals::new()?;
    signals.interrupt(prepare(&mut job, remote.json, &progress), "interrupted before anything was copied").await?;
    let Job { mut source, mut target, claim, name, follows, is_import, is_incomplete, is_dry_run } = job;
    if is_dry_run {
        return Ok(());
    }
    let (scope, address) = (claim.scope.clone(), target.to_string());
    let mirror = Mirror::new(Env::default(), scope.clone(), !source.is_larder());
    if has_protection(&mut source).await {
        mirror.expect_protected_keys();
    }
    let keys = retry(async || Ok(source.key_count(&scope).await? + target.key_count(&scope).await?)).await.unwrap_or(0);
    let display = Display { follows, is_incomplete, json: remote.json, keys_to_scan: keys };
    let (mut reporter, mut source_of_large) =
        (Reporter { source: source.another(), name, target: address }, source.another());
    let claiming = async { Ok(MirrorTarget::claim(target, claim).await?) };
    let mut target = signals.interrupt(claiming, "interrupted before anything was copied").await?;
    let copied = tokio::select! {
        reason = mirror.run(&mut feed, [&mut source, &mut source_of_large], &mut target) => Err(failed(reason)),
        outcome = until_finished(&mirror, follows, is_import, &mut signals) => outcome,
        never = display.show(&mirror, &progress) => match never {},
        never = reporter.run(&mirror) => match never {},
    };
    drop(feed);
    progress.end();
    let released = release(&mut target, copied.is_err()).await;
    let outcome = copied.and(released);
    let _ = timeout(REPORT_PERIOD, reporter.end(&mirror, &outcome)).await;
    outcome?;
    let report @ Report { copied, deleted, .. } = mirror.report();
    let (stored, address) = (copied - deleted, reporter.target);
    match remote.json {
        true => say(json!({ "caught_up": true })),
        false => {
            say(format_args!("caught up: nothing more is written to {address}. Stored: {stored}; deleted: {deleted}"))
        }
    }
    let others = report.refused_definitions.iter().filter(|it| Some(*it) != report.first_refused.as_ref());
    refusal(&report).into_iter().chain(others.map(|it| format!("also refused: {it}"))).for_each(report_warning);
    let mut target = target.into_endpoint();
    let comparing = comparison::verify(&mut source, &mut target, &scope, report, remote.json, &progress);
    signals.interrupt(comparing, "interrupted during the comparison: `larder compare` repeats it").await
}

/// How far a server's clock is ahead of this machine's, in milliseconds.
async fn clock_of(server: &mut Endpoint) -> Option<i64> {
    let reply = server.call(&["TIME"]).await.ok()?;
    let [seconds, micros] = reply.as_slice()? else { return None };
    Some(seconds.as_i64()?.checked_mul(1000)? + micros.as_i64()? / 1000 - clock::unix_ms() as i64)
}

async fn release(target: &mut MirrorTarget, keeps_marker: bool) -> Outcome {
    let releasing = async {
        loop {
            match target.release(keeps_marker).await {
                Err(Error::Transient(_)) if !keeps_marker => sleep(SHOW_PERIOD).await,
                released => return released.map_err(Into::into),
            }
        }
    };
    let silent = |_| Err(unreachable(format!("the target does not confirm the mirror's end. {RESUMES}")));
    timeout(CLEANUP_TIMEOUT, releasing).await.unwrap_or_else(silent)
}

/// Waits for the operator's signal, if the mirror `follows`, and then for the last changes.
async fn until_finished(mirror: &Mirror, follows: bool, is_import: bool, signals: &mut Signals) -> Outcome {
    match if follows { signals.next().await } else { Stop::Interrupt } {
        Stop::Terminate if !is_import => {
            return Err(Failure::Terminated.because(format!("stopped by SIGTERM. {RESUMES}")));
        }
        Stop::Hangup => return Err(failed(format!("stopped by SIGHUP. {RESUMES}"))),
        Stop::Interrupt | Stop::Terminate => {}
    }
    if follows && lag_ms(&mirror.report()).is_none_or(|ms| ms > IN_STEP_MS) {
        report_warning("finishing once the rest is copied. Another Ctrl-C stops at once".into());
    }
    let catching_up = async {
        // Wait for the first scan before catching up, since changes pile up while it runs.
        while mirror.report().synced_ns.is_none() {
            sleep(SHOW_PERIOD).await;
        }
        mirror.catch_up().await;
    };
    tokio::select! {
        () = catching_up => Ok(()),
        reason = stall(mirror) => Err(failed(format!("the target is incomplete: {}. {RESUMES}", reason.trim_end_matches('.')))),
        _ = signals.next() => Err(failed(format!("interrupted: the target is incomplete. {RESUMES}"))),
    }
}

/// Resolves with the reason if the mirror no longer advances.
async fn stall(mirror: &Mirror) -> String {
    let (mut last, mut advanced) = (None, Instant::now());
    loop {
        let Report { synced_ns, scanned, copied, trouble, .. } = mirror.report();
        // While there is an error, copying other keys does not count as progress.
        let now = (synced_ns.filter(|_| trouble.is_none()), scanned, if trouble.is_none() { copied } else { 0 });
        if last.replace(now) != Some(now) {
            advanced = Instant::now();
        } else if advanced.elapsed() > if trouble.is_some() { TROUBLE_MAX } else { STALL_MAX } {
            return trouble.unwrap_or_else(|| "some keys cannot be read".into());
        }
        sleep(REPORT_PERIOD).await;
    }
}
