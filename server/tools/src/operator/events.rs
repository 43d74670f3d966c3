//! `larder events`: prints the cluster's event log.

use super::screen::Screen;
use super::{Remote, WATCH_PERIOD};
use crate::{ExitError, Failure, Outcome, failed, say};
use larder_base::clock::UnixMs;
use larder_commands::cluster::larder::events::line;
use larder_engine::node::{Event, Events};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

async fn fetch(remote: &mut Remote) -> Result<Events, ExitError> {
    let text = remote.call(&["LARDER", "EVENTS", "JSON"]).await?;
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
            Err(ExitError { failure, reason }) if failure == Failure::Unreachable || reason.contains("not joined") => {
                if !is_lost {
                    let _ = writeln!(std::io::stderr(), "larder: waiting for {} to come back", remote.address);
                }
                (Vec::new(), true)
            }
            Err(refused) => return Err(refused),
        };
    }
}

/// How many printed events are remembered: several times what a log holds.
const PRINTED_MAX: usize = 10_000;

/// The ids and times of the events that were printed. They are kept, since a restarted node lacks older events for a
/// moment.
#[derive(Default)]
struct Printed(BTreeMap<String, UnixMs>);

impl Printed {
    /// Returns the unprinted events. A known id with an earlier time is another node's view of the same event. With a
    /// later time it is a new event: ids are reused once the log has lost them, as when all nodes restart.
    fn add(&mut self, mut events: Vec<Event>) -> Vec<Event> {
        if self.0.len() > PRINTED_MAX && !events.is_empty() {
            let present: BTreeSet<&String> = events.iter().map(|event| &event.id).collect();
            self.0.retain(|id, _| present.contains(id));
        }
        events.retain(|event| self.0.get(&event.id).is_none_or(|printed_ms| event.time_ms > *printed_ms));
        self.0.extend(events.iter().map(|event| (event.id.clone(), event.time_ms)));
        events
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(id: impl ToString, time_ms: UnixMs) -> Vec<Event> {
        let (kind, severity, message) = Default::default();
        vec![Event { id: id.to_string(), time_ms, kind, severity, node: None, message }]
    }

    #[test]
    fn an_id_that_is_used_again_is_printed_again() {
        let mut printed = Printed::default();
        assert_eq!([20, 20, 10, 900, 900].map(|time_ms| printed.add(event("users#1", time_ms)).len()), [1, 0, 0, 1, 0]);
        assert!((0..2 * PRINTED_MAX).all(|id| printed.add(event(id, 1000)).len() == 1));
        assert!(printed.0.len() <= PRINTED_MAX);
    }
}
