//! Runs a mirror for `larder export URL` and `larder import URL --follow`: its checks, its progress and its end.

use super::signals::{Signals, Stop};
use super::url::{check_database, origin_of, scope_of};
use super::{Progress, Remote, comparison};
use crate::endpoint::Endpoint;
use crate::import::{HOLDING, Origin, RELEASING};
use crate::mirror::copier::{Mirror, Report, check_echo};
use crate::mirror::model::{Error, Feed};
use crate::mirror::target::{Claim, Target};
use crate::mirror::wire::ChangeFeed;
use crate::report_warning;
use crate::{Failure, Outcome, failed, say, unreachable};
use clap::ArgMatches;
use larder_base::clock;
use larder_base::env::Env;
use serde_json::json;
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

const SHOW_PERIOD: Duration = Duration::from_millis(100);
const REPORT_PERIOD: Duration = Duration::from_secs(1);
/// A mirror is *in step* up to this lag.
const IN_STEP_MS: u64 = 1000;
/// How long a mirror that is finishing may be in trouble, or do nothing.
const TROUBLE_MAX: Duration = Duration::from_secs(30);
const STALL_MAX: Duration = Duration::from_secs(300);
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);
const SKEW_MS_MAX: u64 = 1000;
const RESUMES: &str = "The same command resumes the copy";

pub(super) struct Job {
    pub source: Endpoint,
    pub target: Endpoint,
    pub claim: Claim,
    /// The name in the source's status.
    pub name: Option<String>,
    pub follows: bool,
    pub is_import: bool,
    /// Whether the source has data outside keys, which is not copied.
    pub is_incomplete: bool,
}

/// `larder export URL`.
pub(super) async fn export(remote: &Remote, matches: &ArgMatches, url: &str) -> Outcome {
    let (origin, scope) = (origin_of(matches, url)?, scope_of(matches, url)?);
    let name = matches.get_one::<String>("name").cloned().unwrap_or_else(|| origin.server.address.to_string());
    let mut connection = remote.connect().await.map_err(|error| remote.explain(error))?;
    connection.call(&[b"LARDER", b"CHANGES", b"READ"]).await.map_err(|error| match error {
        larder_client::Error::Reply(text) if text.starts_with("ERR unknown subcommand") => {
            failed(format!("{} has no change feed: upgrade the cluster to version 0.4", remote.address))
        }
        error => remote.explain(error),
    })?;
    let holders = connection.call(&[b"PUBSUB", b"NUMSUB", HOLDING.as_bytes(), RELEASING.as_bytes()]).await;
    if matches!(&holders, Err(larder_client::Error::Reply(text)) if text.starts_with("NOPERM")) {
        return Err(failed("the user needs +pubsub|numsub, by which a running import is detected"));
    }
    if holders.is_ok_and(|all| [HOLDING, RELEASING].iter().any(|it| all.get(it).and_then(|it| it.as_i64()) > Some(0))) {
        return Err(failed("an import or REPLICAOF writes to this cluster, so changes could echo: finish that first"));
    }
    drop(connection);
    let mut source = Endpoint::connect(Origin { server: remote.server(), master_name: None }).await?;
    let (identity, target) = (source.pin().await?, Endpoint::connect(origin).await?);
    if let Some(only) = scope.database.filter(|_| !matches.contains_id("database")) {
        check_database(&mut source, only, &format!(", or confirm with --database {only}")).await?;
    }
    let feed = ChangeFeed::new(source.another(), identity.clone());
    let [replace, accept_loss, follows] = ["replace", "accept-loss", "follow"].map(|flag| matches.get_flag(flag));
    let claim = Claim { source: identity, scope, replace, accept_loss };
    let name = follows.then_some(name);
    run(remote, Job { source, target, claim, name, follows, is_import: false, is_incomplete: false }, feed).await
}

pub(super) async fn run(remote: &Remote, job: Job, mut feed: impl Feed) -> Outcome {
    let Job { mut source, mut target, claim, name, follows, is_import, is_incomplete } = job;
    if target.is_larder() && target.another().pin().await.is_ok_and(|it| it.id == claim.source.id) {
        return Err(failed(format!("{source} and {target} are the same cluster")));
    }
    check_echo(&mut source).await?;
    if let Some((here, there)) = clock_of(&mut source).await.zip(clock_of(&mut target).await)
        && here.abs_diff(there) > SKEW_MS_MAX
    {
        let ms = here.abs_diff(there);
        report_warning(format!(
            "the clocks of {source} and {target} differ by {ms} ms, and so will the expiry of keys"
        ));
    }
    let (scope, address, progress) = (claim.scope.clone(), target.to_string(), Progress::new(remote.json));
    let mirror = Mirror::new(Env::default(), scope.clone(), !source.is_larder());
    let mut reporter = Reporter { source: source.another(), name, target: address };
    let mut target = Target::claim(target, claim).await?;
    target.warnings().into_iter().for_each(report_warning);
    let mut signals = Signals::new()?;
    let copied = tokio::select! {
        reason = mirror.run(&mut feed, &mut source, &mut target) => Err(failed(reason)),
        outcome = until_finished(&mirror, follows, is_import, &mut signals) => outcome,
        never = show(&mirror, follows, is_incomplete, remote.json, &progress) => match never {},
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

async fn release(target: &mut Target, keeps_marker: bool) -> Outcome {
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
        // A long scan leaves a backlog of its own.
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
        // During trouble, other keys may still be copied.
        let now = (synced_ns.filter(|_| trouble.is_none()), scanned, if trouble.is_none() { copied } else { 0 });
        if last.replace(now) != Some(now) {
            advanced = Instant::now();
        } else if advanced.elapsed() > if trouble.is_some() { TROUBLE_MAX } else { STALL_MAX } {
            return trouble.unwrap_or_else(|| "some keys cannot be read".into());
        }
        sleep(REPORT_PERIOD).await;
    }
}

fn lag_ms(report: &Report) -> Option<u64> {
    report.synced_ns.map(|ns| clock::boot_ns().saturating_sub(ns).div_ceil(1_000_000))
}

fn refusal(report: &Report) -> Option<String> {
    report
        .first_refused
        .as_ref()
        .map(|first| format!("the target cannot hold {} of the values; {first}", report.refused))
}

/// What needs an operator.
fn problem(report: &Report) -> Option<String> {
    report.trouble.clone().or_else(|| report.drift.clone()).or_else(|| refusal(report))
}

/// A terminal shows the present line. A log gets one when the state changes, and one each minute.
async fn show(mirror: &Mirror, follows: bool, is_incomplete: bool, json: bool, progress: &Progress) -> Infallible {
    let (mut was_in_step, mut last, mut logged) = (false, None, Instant::now());
    loop {
        let report @ Report { pending, copied, scans, refused, .. } = &mirror.report();
        let slowest = report.slowest.as_ref().map(|key| format!("the large key {key} dominates the lag"));
        let (lag_ms, remark) = (lag_ms(report), problem(report).or(slowest));
        let state = match lag_ms.filter(|_| follows) {
            None => "copying",
            Some(ms) if ms > IN_STEP_MS || report.trouble.is_some() => "following, behind",
            Some(_) if is_incomplete || *refused > 0 || report.drift.is_some() => "following, incomplete",
            Some(_) => "following, in step",
        };
        if json && state.ends_with("in step") && !std::mem::replace(&mut was_in_step, true) {
            say(json!({ "in_step": true }));
        }
        let amount = lag_ms.filter(|_| follows).map_or(format!("{copied} keys"), |ms| format!("lag {ms} ms"));
        let line = format!("{state}, {amount}{}", remark.as_ref().map_or(String::new(), |it| format!("; {it}")));
        let kind = Some((state, remark.is_some(), report.trouble.is_some()));
        let is_due = logged.elapsed() >= REPORT_PERIOD * if json { 1 } else { 60 };
        if is_due || !json && std::mem::replace(&mut last, kind) != kind {
            logged = Instant::now();
            progress.show(&line);
            if json && follows {
                say(json!({
                    "lag_ms": lag_ms, "pending": pending, "copied": copied, "scans": scans, "refused": refused,
                    "trouble": remark,
                }));
            }
        }
        progress.show_often(&line);
        sleep(SHOW_PERIOD).await;
    }
}

/// Tells the source about a mirror that has a name.
struct Reporter {
    source: Endpoint,
    name: Option<String>,
    target: String,
}

impl Reporter {
    async fn send(&mut self, report: &Report, trouble: &str) -> Result<(), Error> {
        let Some(name) = &self.name else { return Ok(()) };
        let numbers = [lag_ms(report).map_or(-1, |ms| ms as i64), report.pending as i64, report.refused as i64];
        let [lag, pending, refused] = &numbers.map(|number| number.to_string());
        let words = ["LARDER", "MIRROR", "REPORT", name, &self.target, lag, pending, refused, trouble];
        self.source.call(&words).await.map(drop)
    }

    async fn run(&mut self, mirror: &Mirror) -> Infallible {
        let mut has_warned = false;
        loop {
            let report = mirror.report();
            if let Err(Error::Fatal(reason)) = self.send(&report, &problem(&report).unwrap_or_default()).await
                && !std::mem::replace(&mut has_warned, true)
            {
                report_warning(format!("status and metrics do not show this mirror: {reason}"));
            }
            sleep(REPORT_PERIOD).await;
        }
    }

    /// A mirror that has not finished stays in the status, with its reason.
    async fn end(&mut self, mirror: &Mirror, outcome: &Outcome) -> Result<(), Error> {
        match (outcome, &self.name) {
            (Err(error), _) => self.send(&mirror.report(), &error.reason).await,
            (Ok(()), Some(name)) => self.source.call(&["LARDER", "MIRROR", "FORGET", name]).await.map(drop),
            (Ok(()), None) => Ok(()),
        }
    }
}
