//! One single-threaded runtime per core. A task stays on the runtime that it was spawned on.

use super::core_balancer::CoreBalancer;
use larder_base::clock::until_timer_tick;
use larder_keyspace::ThreadCache;
use std::io;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

/// How long the tasks of a core may take to end.
const STOP_TIMEOUT: Duration = Duration::from_millis(200);
/// How often a core returns its cached blocks to the allocator.
const FLUSH_PERIOD: Duration = Duration::from_secs(1);

/// The threads that serve connections and drive Raft groups.
pub struct Cores {
    cores: Vec<Core>,
    core_balancer: Arc<CoreBalancer>,
}

struct Core {
    handle: Handle,
    thread_id: i32,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl Cores {
    /// Starts `count` threads; 0: as many as the process uses CPUs.
    pub fn start(count: usize) -> io::Result<Self> {
        let count = if count == 0 { larder_base::cpus::count() } else { count };
        let cores = (0..count).map(Self::start_one).collect::<io::Result<Vec<_>>>()?;
        let core_balancer = CoreBalancer::new(cores.iter().map(|core| (core.handle.clone(), core.thread_id)).collect());
        Ok(Self { cores, core_balancer })
    }

    fn start_one(number: usize) -> io::Result<Core> {
        let runtime =
            Builder::new_current_thread().enable_all().on_thread_unpark(super::time_slices::note_idle).build()?;
        let handle = runtime.handle().clone();
        let (stop, stopped) = oneshot::channel();
        let (started, starting) = mpsc::channel();
        let thread = std::thread::Builder::new().name(format!("core-{number}")).spawn(move || {
            let _ = started.send(larder_base::os::thread_id());
            larder_base::per_core::set_core(number);
            let _cache = ThreadCache::enable();
            runtime.spawn(async {
                loop {
                    tokio::time::sleep(until_timer_tick(FLUSH_PERIOD)).await;
                    ThreadCache::flush();
                }
            });
            let _ = runtime.block_on(stopped);
            runtime.shutdown_timeout(STOP_TIMEOUT);
        })?;
        let thread_id = starting.recv().map_err(io::Error::other)?;
        Ok(Core { handle, thread_id, stop: Some(stop), thread: Some(thread) })
    }

    pub fn len(&self) -> usize {
        self.cores.len()
    }

    pub fn is_empty(&self) -> bool {
        self.cores.is_empty()
    }

    /// The runtime of core `number`, modulo their count.
    pub fn handle(&self, number: usize) -> &Handle {
        &self.cores[number % self.cores.len()].handle
    }

    pub(super) fn core_balancer(&self) -> &Arc<CoreBalancer> {
        &self.core_balancer
    }

    /// Ends all threads and waits for them. Tasks that still run are dropped. Must not be called from one of the cores.
    pub fn stop(&mut self) {
        for core in &mut self.cores {
            core.stop.take();
        }
        for core in &mut self.cores {
            if let Some(thread) = core.thread.take() {
                let _ = thread.join();
            }
        }
    }
}

impl Drop for Cores {
    fn drop(&mut self) {
        for core in &mut self.cores {
            core.stop.take();
        }
    }
}
