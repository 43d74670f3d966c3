//! Client handoff: a node notifies its clients before it shuts down.

use cluster_tests::process::Cluster;
use larder_client::{Connection, Larder, Options};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(60);
/// Tasks that share one connection.
const TASKS: usize = 16;

/// A connection that many tasks share has commands under way at every moment, so one that its server closes always
/// loses some.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shared_connection_loses_nothing_when_nodes_restart() {
    let mut cluster = tokio::task::block_in_place(|| Cluster::start(3, &["--client-maint-notifications", "yes"]));
    let addresses: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
    let larder = Larder::connect(&addresses).await.unwrap();
    static ANSWERED: AtomicU64 = AtomicU64::new(0);
    static IS_OVER: AtomicBool = AtomicBool::new(false);
    let tasks: Vec<_> = (0..TASKS)
        .map(|_| {
            let larder = larder.clone();
            tokio::spawn(async move {
                while !IS_OVER.load(Ordering::Relaxed) {
                    larder.call::<u64>(("INCR", "n")).await.unwrap();
                    ANSWERED.fetch_add(1, Ordering::Relaxed);
                }
            })
        })
        .collect();
    for (node, address) in addresses.iter().enumerate() {
        let enough = ANSWERED.load(Ordering::Relaxed) + 2000;
        while ANSWERED.load(Ordering::Relaxed) < enough && !tasks.iter().any(|task| task.is_finished()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        // A client that asks where to reconnect.
        let mut guest = Connection::connect(&address.parse().unwrap(), &Options::default()).await.unwrap();
        guest.query::<String>(("CLIENT", "MAINT_NOTIFICATIONS", "ON")).await.unwrap();
        tokio::task::block_in_place(|| {
            cluster[node].stop(LIMIT);
            cluster[node].start_again();
            cluster.wait_ready();
        });
        let told = guest.receive_push().await.unwrap();
        let [kind, _, seconds, other] = told.as_slice().unwrap() else { panic!("{told:?}") };
        assert_eq!((kind.as_str(), seconds.as_i64()), (Some("MOVING"), Some(30)));
        let other = other.as_str().unwrap();
        assert!(other != address && addresses.iter().any(|address| address == other), "{other}");
    }
    IS_OVER.store(true, Ordering::Relaxed);
    for task in tasks {
        task.await.unwrap();
    }
    assert_eq!(larder.call::<u64>(("GET", "n")).await.unwrap(), ANSWERED.load(Ordering::Relaxed));
}
