//! Distinguishes real differences from replication lag, by reading mismatches again.
//!
//! A mismatch is a difference if neither side changes for `max_lag`, or one side for three times as long: a write would
//! have arrived by then, in either direction. A key that keeps changing on both sides is undecided.

use crate::endpoint::model::Result;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Rounds of reads per `max_lag`. With few, a key that alternates between two values might seem unchanged.
const ROUNDS: u32 = 10;
/// Rounds to wait for a key that is being written. A mirror copies a large key less often than others.
const ROUNDS_IF_WRITTEN: u32 = 3 * ROUNDS;
/// Maximum rounds. The wait is extended while mismatches disappear, since a backlog is then being copied.
const ROUNDS_MAX: u32 = 5 * ROUNDS;

/// How the target differs from the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Missing,
    Extra,
    Value,
    Ttl,
    Tagged,
    Unreadable,
    /// Never seen equal, but both sides keep changing.
    Changing,
}

/// One observation of a key, library or reply. A key may have a second one for its TTL.
pub(super) struct Mismatch<T> {
    pub subject: T,
    pub kind: Kind,
    /// Digests of the source's and the target's state.
    pub digests: [u64; 2],
}

/// Consecutive mismatches.
struct Streak {
    kind: Kind,
    digests: [u64; 2],
    /// For how many rounds each side has not changed.
    unchanged: [u32; 2],
}

/// The subjects that were never seen equal.
pub(super) struct Verdicts<T> {
    pub kinds: BTreeMap<T, Kind>,
    pub saw_writes: bool,
}

/// Calls `look` with the subjects that have mismatched so far, until each is equal or decided.
pub(super) async fn recheck<T: Ord + Clone>(
    mut suspects: BTreeSet<T>,
    max_lag: Duration,
    mut look: impl AsyncFnMut(Vec<T>) -> Result<Vec<Mismatch<T>>>,
) -> Result<Verdicts<T>> {
    let mut verdicts = Verdicts { kinds: BTreeMap::new(), saw_writes: false };
    let (mut streaks, mut last_resolved) = (BTreeMap::<(T, bool), Streak>::new(), 0);
    for round in 0..=ROUNDS_MAX {
        let (before, count, begun) = (std::mem::take(&mut streaks), suspects.len(), Instant::now());
        verdicts.kinds.clear();
        for Mismatch { subject, kind, digests } in look(Vec::from_iter(suspects)).await? {
            let aspect = (subject, kind == Kind::Ttl);
            let last = before.get(&aspect);
            verdicts.saw_writes |= last.is_some_and(|last| last.digests != digests);
            let unchanged = [0, 1].map(|side| {
                last.filter(|last| last.digests[side] == digests[side]).map_or(0, |last| last.unchanged[side] + 1)
            });
            streaks.insert(aspect, Streak { kind, digests, unchanged });
        }
        for ((subject, _), streak) in &streaks {
            let verdict = verdicts.kinds.entry(subject.clone()).or_insert(Kind::Changing);
            let [one, other] = streak.unchanged;
            if one.min(other) >= ROUNDS || one.max(other) >= ROUNDS_IF_WRITTEN {
                *verdict = streak.kind.min(*verdict);
            }
        }
        suspects = verdicts.kinds.keys().cloned().collect();
        if suspects.len() < count {
            last_resolved = round;
        }
        let is_decided = round >= ROUNDS_IF_WRITTEN || verdicts.kinds.values().all(|kind| *kind != Kind::Changing);
        if suspects.is_empty() || is_decided && round >= last_resolved + ROUNDS {
            break;
        }
        // Sleep at least as long as the round took, so that large values get at most half of the servers' time.
        sleep(begun.elapsed().max(max_lag / ROUNDS)).await;
    }
    Ok(verdicts)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict on a key whose two values are a function of the round.
    async fn verdict(values: fn(u64) -> [u64; 2], has_other_ttl: bool) -> Option<Kind> {
        let mut round = 0;
        let look = async |_| {
            round += 1;
            let aspects = [(Kind::Value, values(round)), (Kind::Ttl, [0, has_other_ttl.into()])].into_iter();
            let differing = aspects.filter(|(_, [one, other])| one != other);
            Ok(differing.map(|(kind, digests)| Mismatch { subject: "key", kind, digests }).collect())
        };
        recheck(BTreeSet::from(["key"]), Duration::ZERO, look).await.unwrap().kinds.remove("key")
    }

    #[tokio::test]
    async fn only_what_lag_cannot_explain_is_a_difference() {
        assert_eq!(verdict(|round| [9, round], false).await, None, "it catches up");
        assert_eq!(verdict(|round| [round + 1, round], false).await, Some(Kind::Changing));
        assert_eq!(verdict(|round| [round + 1, round], true).await, Some(Kind::Ttl));
        assert_eq!(verdict(|round| [round, 0], false).await, Some(Kind::Value));
        assert_eq!(verdict(|round| [0, round], false).await, Some(Kind::Value));
        assert_eq!(verdict(|round| [round.min(5) + 1, round.min(5)], false).await, Some(Kind::Value), "both stop");
    }
}
