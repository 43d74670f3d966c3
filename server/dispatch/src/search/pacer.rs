//! Shares a core between searches and everything else.
//!
//! If each search merely yielded after a slice, a GET would wait for a slice of every running search. So the searches
//! of a core take turns, and the one that yields keeps the turn meanwhile.

use futures::FutureExt;
use larder_base::env::Env;
use larder_base::per_core::PerCore;
use tokio::sync::Mutex;

/// After this much work, the core polls its sockets.
const YIELD_AFTER_NS: u64 = 100_000;
/// Maximum yields between two slices. A write takes about this many turns of the event loop, and would otherwise wait
/// for a slice in each.
const YIELDS_MAX: u32 = 8;
/// The minimum time charged for a slice, since simulated time stands still during work.
const SLICE_NS_MIN: u64 = 1000;

/// For each core, the nanoseconds of work since it last yielded.
#[derive(Default)]
pub(super) struct Pacer(PerCore<Mutex<u64>>);

impl Pacer {
    /// Runs a slice when it gets the core's turn. A slice that has to wait releases the turn.
    pub async fn run<T>(&self, env: &Env, slice: impl Future<Output = T>) -> T {
        let mut spent_ns = self.0.here().lock().await;
        if *spent_ns >= YIELD_AFTER_NS {
            // A busy core leaves a third of its time to searches.
            let resume_ns = (env.boot_ns)() + 2 * *spent_ns;
            for _ in 0..YIELDS_MAX {
                tokio::task::yield_now().await;
                if (env.boot_ns)() >= resume_ns {
                    break;
                }
            }
            *spent_ns = 0;
        }
        let mut slice = std::pin::pin!(slice);
        let begun_ns = (env.boot_ns)();
        let result = slice.as_mut().now_or_never();
        *spent_ns += (env.boot_ns)().saturating_sub(begun_ns).max(SLICE_NS_MIN);
        drop(spent_ns);
        match result {
            Some(result) => result,
            None => slice.await,
        }
    }
}
