//! Compare-and-set updates of cluster-wide state: the metadata group accepts the next version, or reports a conflict.

use super::UpdateError;
use crate::CommandError;
use std::collections::hash_map::RandomState;
use std::future::Future;
use std::hash::BuildHasher;
use std::time::Duration;
use tokio::sync::Mutex;

/// Maximum number of attempts when updates from other nodes conflict.
const TRIES: u64 = 50;

/// Builds the next version and proposes it to the metadata group. `what` names the state in errors. `turn` serializes
/// the updates of one node.
///
/// # Errors
/// Those of `next`, or if the metadata group cannot decide.
pub async fn agree<T: Clone, F: Future<Output = Result<(), UpdateError>>>(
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
            // A random backoff keeps the nodes from colliding again.
            Err(UpdateError::Outdated) => {
                tokio::time::sleep(Duration::from_millis(random_backoff(attempt) % (attempt + 2))).await
            }
            Err(why) => return Err(unchanged(what, why)),
        }
    }
    Err(unchanged(what, UpdateError::Outdated))
}

/// The error for a change of `what` that the metadata group has not confirmed.
pub fn unchanged(what: &str, why: UpdateError) -> CommandError {
    failed(match why {
        UpdateError::Outdated => format!("ERR the {what} were not changed: too many concurrent changes"),
        UpdateError::Refused(why) => format!("ERR the {what} were not changed: {why}"),
        UpdateError::Undecided(why) => format!("UNCERTAIN the {what} may or may not have been changed: {why}"),
    })
}

fn failed(text: String) -> CommandError {
    CommandError::Repeating(text.into_bytes())
}

fn random_backoff(attempt: u64) -> u64 {
    RandomState::new().hash_one(attempt)
}
