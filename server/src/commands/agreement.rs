//! How a command changes what all nodes share: the directory takes the next version, or says that others were faster.

use super::CommandError;
use super::port::Unset;
use std::collections::hash_map::RandomState;
use std::future::Future;
use std::hash::BuildHasher;
use std::time::Duration;
use tokio::sync::Mutex;

/// How often a change is tried again because another node's came between.
const TRIES: u64 = 50;

/// Makes the next version and has the directory take it. `what` names it in errors. Changes of one node wait for each other in
/// `turn`.
///
/// # Errors
/// Those of `next`, or if the directory cannot decide.
pub async fn agree<T: Clone, F: Future<Output = Result<(), Unset>>>(
    what: &str,
    turn: &Mutex<()>,
    next: impl Fn() -> Result<T, CommandError>,
    set: impl Fn(T) -> F,
) -> Result<T, CommandError> {
    let _turn = turn.lock().await;
    for attempt in 0..TRIES {
        let wanted = next()?;
        match set(wanted.clone()).await {
            Ok(()) => return Ok(wanted),
            // Nodes that begin again at different moments do not meet again.
            Err(Unset::Outdated) => tokio::time::sleep(Duration::from_millis(dice(attempt) % (attempt + 2))).await,
            Err(why) => return Err(unchanged(what, why)),
        }
    }
    Err(unchanged(what, Unset::Outdated))
}

/// The error for a change of `what` that the metadata group has not confirmed.
pub fn unchanged(what: &str, why: Unset) -> CommandError {
    failed(match why {
        Unset::Outdated => format!("ERR the {what} were not changed: others change them all the time"),
        Unset::Refused(why) => format!("ERR the {what} were not changed: {why}"),
        Unset::Undecided(why) => format!("UNCERTAIN the {what} may or may not have been changed: {why}"),
    })
}

fn failed(text: String) -> CommandError {
    CommandError::Repeating(text.into_bytes())
}

fn dice(attempt: u64) -> u64 {
    RandomState::new().hash_one(attempt)
}
