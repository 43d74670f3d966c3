//! `larder events`: prints the cluster's event log.

use super::screen::Screen;
use super::{Remote, WATCH_PERIOD};
use crate::app::{Failure, Outcome, failed, say};
use larder_commands::cluster::larder::events::line;
use larder_engine::node::{Event, Events};
use std::collections::BTreeSet;
use std::io::Write;

async fn fetch(remote: &mut Remote) -> Result<Events, (Failure, String)> {
    let text = remote.call(&["LARDER", "EVENTS", "JSON"]).await.map_err(|(failure, reason)| {
        match reason.starts_with("unknown subcommand") {
            true => failed(format!("{} runs an older version, which has no event log", remote.address)),
            false => (failure, reason),
        }
    })?;
    serde_json::from_str(&text).map_err(|error| failed(format!("{}: {error}", remote.address)))
}

pub(super) async fn print(remote: &mut Remote) -> Outcome {
    let events = fetch(remote).await?;
    match remote.json {
        true => say(serde_json::to_string_pretty(&events).map_err(failed)?),
        false => events.events.iter().for_each(|event| say(line(event))),
    }
    Ok(())
}

/// Prints the log, and then each new event. It waits for a node that goes away, and ends when its output is closed.
pub(super) async fn follow(remote: &mut Remote) -> Outcome {
    let (screen, mut printed) = (Screen::new(true), Printed::default());
    let (mut events, mut is_lost) = (fetch(remote).await?.events, false);
    loop {
        for event in printed.add(events) {
            let text = if remote.json { serde_json::to_string(&event).map_err(failed)? } else { line(&event) };
            if screen.show(&text).is_err() {
                return Ok(());
            }
        }
        tokio::time::sleep(WATCH_PERIOD).await;
        (events, is_lost) = match fetch(remote).await {
            Ok(log) => (log.events, false),
            Err((failure, reason)) if failure == Failure::Unreachable || reason.contains("not joined") => {
                if !is_lost {
                    let _ = writeln!(std::io::stderr(), "larder: waiting for {} to come back", remote.address);
                }
                (Vec::new(), true)
            }
            Err(refused) => return Err(refused),
        };
    }
}

/// The ids of the events that were printed. They are kept, since a restarted node lacks older events for a moment.
#[derive(Default)]
struct Printed(BTreeSet<String>);

impl Printed {
    /// Returns those that are new.
    fn add(&mut self, mut events: Vec<Event>) -> Vec<Event> {
        events.retain(|event| self.0.insert(event.id.clone()));
        events
    }
}
