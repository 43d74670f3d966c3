//! Shows how far a mirror is: on its terminal, and in the status of its source.

use super::Progress;
use crate::endpoint::Endpoint;
use crate::endpoint::model::Error;
use crate::mirror::copier::{Mirror, Report};
use crate::{Outcome, report_warning, say};
use larder_base::clock;
use serde_json::json;
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio::time::sleep;

pub(super) const SHOW_PERIOD: Duration = Duration::from_millis(100);
pub(super) const REPORT_PERIOD: Duration = Duration::from_secs(1);
/// A mirror is *in step* up to this lag.
pub(super) const IN_STEP_MS: u64 = 1000;

pub(super) fn lag_ms(report: &Report) -> Option<u64> {
    report.synced_ns.map(|ns| clock::boot_ns().saturating_sub(ns).div_ceil(1_000_000))
}

pub(super) fn refusal(report: &Report) -> Option<String> {
    report
        .first_refused
        .as_ref()
        .map(|first| format!("the target cannot hold {} of the values; {first}", report.refused))
}

/// The most urgent problem that needs an operator's attention.
fn problem(report: &Report) -> Option<String> {
    report.trouble.clone().or_else(|| report.drift.clone()).or_else(|| refusal(report))
}

pub(super) struct Display {
    pub follows: bool,
    pub is_incomplete: bool,
    pub json: bool,
    /// The keys of both sides, which the first scan visits.
    pub keys_to_scan: u64,
}

impl Display {
    /// A terminal shows the present line. A log gets one when the state changes, and one each minute.
    pub async fn show(self, mirror: &Mirror, progress: &Progress) -> Infallible {
        let Self { follows, is_incomplete, json, keys_to_scan } = self;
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
            if state == "copying" && remark.is_none() && *scans <= 1 {
                progress.show_bar("copying", report.scanned, keys_to_scan, format_args!("{copied} keys"));
            } else {
                progress.show_often(&line);
            }
            sleep(SHOW_PERIOD).await;
        }
    }
}

/// Tells the source about a mirror that has a name.
pub(super) struct Reporter {
    pub source: Endpoint,
    pub name: Option<String>,
    pub target: String,
}

impl Reporter {
    async fn send(&mut self, report: &Report, trouble: &str) -> Result<(), Error> {
        let Some(name) = &self.name else { return Ok(()) };
        let numbers = [lag_ms(report).map_or(-1, |ms| ms as i64), report.pending as i64, report.refused as i64];
        let [lag, pending, refused] = &numbers.map(|number| number.to_string());
        let words = ["LARDER", "MIRROR", "REPORT", name, &self.target, lag, pending, refused, trouble];
        self.source.call(&words).await.map(drop)
    }

    pub async fn run(&mut self, mirror: &Mirror) -> Infallible {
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

    /// Removes a finished mirror from the source's status. A failed one stays there, with its reason.
    pub async fn end(&mut self, mirror: &Mirror, outcome: &Outcome) -> Result<(), Error> {
        match (outcome, &self.name) {
            (Err(error), _) => self.send(&mirror.report(), &error.reason).await,
            (Ok(()), Some(name)) => self.source.call(&["LARDER", "MIRROR", "FORGET", name]).await.map(drop),
            (Ok(()), None) => Ok(()),
        }
    }
}
