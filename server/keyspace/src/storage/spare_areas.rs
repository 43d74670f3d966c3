//! A pool of areas with prefaulted huge pages.
//!
//! The first write to a huge page waits until the kernel has cleared 2 MiB. That takes a millisecond or two and stalls
//! all connections on the core. So while the data grows, a background thread prefaults the next areas. Correctness does
//! not depend on it keeping up.

use crate::memory::Area;
use parking_lot::{Condvar, Mutex};
use std::sync::LazyLock;
use std::time::Duration;

/// The size of the pool, which all partitions share.
const READY_MAX: usize = 2;
/// The pool is released after this long without demand.
const KEPT: Duration = Duration::from_secs(10);

#[derive(Default)]
struct Spares {
    ready: Mutex<Vec<Area>>,
    taken: Condvar,
}

static SPARES: Spares = Spares { ready: Mutex::new(Vec::new()), taken: Condvar::new() };

/// Whether the background thread is running. It is started on first use.
static IS_STARTED: LazyLock<bool> =
    LazyLock::new(|| std::thread::Builder::new().name("huge-pages".into()).spawn(|| SPARES.provide()).is_ok());

/// Returns an area that prefers huge pages, prefaulted if the pool had one.
pub(super) fn take() -> Area {
    let ready = if *IS_STARTED { SPARES.take() } else { None };
    ready.unwrap_or_else(new)
}

fn new() -> Area {
    let area = Area::new();
    area.prefer_huge_pages();
    area
}

impl Spares {
    fn take(&self) -> Option<Area> {
        let area = self.ready.lock().pop();
        self.taken.notify_one();
        area
    }

    fn provide(&self) -> ! {
        loop {
            let mut area = new();
            // Without huge pages, this takes no more than one small page.
            area.bytes_mut(0, 1).fill(0);
            let mut ready = self.ready.lock();
            ready.push(area);
            while ready.len() >= READY_MAX {
                if self.taken.wait_for(&mut ready, KEPT).timed_out() {
                    ready.clear();
                    self.taken.wait(&mut ready);
                }
            }
        }
    }
}
