//! The soak test of the simulation: fresh seeds and the rare planted bugs, for a given time.

use super::{Focus, Report, Search, planted};
use std::time::{Duration, Instant};

/// Failures and progress are printed at least this often.
const ROUND: Duration = Duration::from_secs(60);
/// The rare bugs get at most this part of the time.
const RARE_DIVISOR: u32 = 4;

/// Runs seeds from `first_seed` on, and passes each line of its output to `print`. Returns whether all went well.
pub fn run(time: Duration, first_seed: u64, threads: usize, print: impl Fn(&str) + Sync) -> bool {
    let (begun, focus) = (Instant::now(), Focus::default());
    let is_ok = find_rare_bugs(time / RARE_DIVISOR, first_seed, threads, &print);
    let mut total = Report::default();
    while begun.elapsed() < time {
        let (next, deadline) = (first_seed + total.seeds, Some((begun + time).min(Instant::now() + ROUND)));
        let round = Search { threads, deadline, failures_max: usize::MAX, ..Search::new(next..u64::MAX, focus) }.run();
        for (seed, violation) in &round.failed {
            print(&format!("seed {seed}: {violation}\nreplay: {}", focus.replay_command(*seed)));
        }
        total.take(round);
        let (seeds, failed) = (first_seed..first_seed + total.seeds, total.failed.len());
        print(&format!("{} seeds after {} s, {seeds:?}: {failed} failed", total.seeds, begun.elapsed().as_secs()));
    }
    print(&format!("{}{}", total.counters, total.coverage));
    is_ok && total.failed.is_empty()
}

/// Searches for each rare bug, in an equal share of `time`.
fn find_rare_bugs(time: Duration, first_seed: u64, threads: usize, print: &(impl Fn(&str) + Sync)) -> bool {
    let per_thread = planted::RARE.len().div_ceil(threads.max(1)).max(1);
    let find = |(bug, ..): &planted::Row| {
        let result = planted::find(*bug, first_seed, Some(Instant::now() + time / per_thread as u32));
        print(&match &result {
            Ok(Some((seed, found))) => format!("{}: {} seeds; {}", bug.name(), seed - first_seed + 1, found.invariant),
            Ok(None) => format!("{}: not found in its share of the time", bug.name()),
            Err(reason) => reason.clone(),
        });
        result.is_err()
    };
    std::thread::scope(|scope| {
        let search = |rows| scope.spawn(move || <[_]>::iter(rows).filter(|row| find(row)).count());
        let searches: Vec<_> = planted::RARE.chunks(per_thread).map(search).collect();
        searches.into_iter().all(|search| search.join().is_ok_and(|errors| errors == 0))
    })
}
