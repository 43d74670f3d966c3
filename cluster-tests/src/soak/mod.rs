//! Long runs of a cluster of real nodes, with mixed and checked work, kills, restarts and drains. A node must use no
//! more memory and descriptors at the end than when it was warm.
//!
//! The work is done in rounds of a bounded number of operations, so that each history can be checked and discarded. The
//! cluster has one kind of fault in each round. The first node is never touched: its memory and descriptors are
//! measured, and its latencies while nothing else runs between two rounds.

mod sample;

use crate::process::{Cluster, Load, Node, Value, run_larder, wait_until};
pub use sample::{Findings, Sample};
use std::time::Duration;
use std::{fmt, io};

/// Number of nodes, except while one is being replaced.
const NODES: usize = 3;
const CLIENTS: u32 = 6;
/// Operations of a round, at least.
pub const ROUND_OPERATIONS: u64 = 3_000;
/// The longest wait for any change of the cluster.
const LIMIT: Duration = Duration::from_secs(120);

/// What happens to the cluster in a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Nothing,
    /// A node is killed and started again.
    Kill,
    /// A node is stopped with SIGTERM and started again.
    Restart,
    /// Another node joins, and one is drained and stopped.
    Replace,
}

impl Fault {
    /// The number of kinds.
    const KINDS: u64 = 4;

    /// The kinds take turns.
    fn of(round: u64) -> Self {
        [Self::Nothing, Self::Kill, Self::Restart, Self::Replace][(round % Self::KINDS) as usize]
    }
}

/// Runs at least this many operations, and each kind of fault once. Calls `say` after each round with its measurements.
///
/// # Panics
/// If an invariant is violated, or if a node cannot be started, stopped or drained.
pub fn run(operations: u64, mut say: impl FnMut(&Round)) -> Findings {
    let mut cluster = Cluster::start(NODES, &["--loglevel", "notice", "--split-after", "30"]);
    // The members besides the first one.
    let mut others = vec![1, 2];
    let mut findings = Findings::default();
    let mut done = 0;
    for number in 0.. {
        let trouble = Fault::of(number);
        let load = Load::start(cluster.addresses(), CLIENTS);
        load.progress(ROUND_OPERATIONS / 3);
        let turn = (number / Fault::KINDS) as usize % others.len();
        apply(trouble, &mut cluster, &load, &mut others, turn);
        load.progress(ROUND_OPERATIONS / 3);
        cluster.wait_ready();
        load.set_addresses(cluster.addresses());
        load.progress(ROUND_OPERATIONS / 3);
        let report = load.stop();
        report.verify(cluster[0].address());
        done += report.history.outcomes().0 as u64;
        forget(&cluster[0]);
        let sample = Sample::take(&cluster[0]).expect("the first node runs");
        let round = Round { number, trouble, operations: done, sample };
        say(&round);
        findings.add(round.sample);
        if done >= operations && number + 1 >= Fault::KINDS {
            break;
        }
    }
    findings
}

/// Deletes all keys, so that memory is comparable. This may take several attempts while leaders still move.
fn forget(node: &Node) {
    wait_until("all keys are deleted", LIMIT, || match node.connect()?.words("FLUSHALL")? {
        Value::Simple(_) => Ok(()),
        other => Err(io::Error::other(format!("{other:?}"))),
    });
}

fn apply(trouble: Fault, cluster: &mut Cluster, load: &Load, others: &mut [usize], turn: usize) {
    let node = others[turn];
    let without = |cluster: &Cluster| {
        let gone = cluster[node].address();
        cluster.addresses().into_iter().filter(|address| *address != gone).collect::<Vec<_>>()
    };
    match trouble {
        Fault::Nothing => {}
        Fault::Kill => {
            cluster[node].kill();
            load.set_addresses(cluster.addresses());
            load.progress(ROUND_OPERATIONS / 10);
            cluster[node].start_again();
        }
        Fault::Restart => {
            load.set_addresses(without(cluster));
            cluster[node].stop(LIMIT);
            load.progress(ROUND_OPERATIONS / 10);
            cluster[node].start_again();
        }
        Fault::Replace => {
            let added = cluster.add();
            cluster[added].wait_ready(LIMIT);
            load.set_addresses(without(cluster));
            let (drained, asked) = (cluster[node].address().to_string(), cluster[0].address().to_string());
            let output = run_larder(&["drain", &drained, "--node", &asked]).expect("larder runs");
            assert!(output.status.success(), "{output:?}");
            cluster[node].stop(LIMIT);
            others[turn] = added;
        }
    }
}

/// The result of a round.
pub struct Round {
    number: u64,
    trouble: Fault,
    /// Acknowledged operations of all rounds so far.
    operations: u64,
    sample: Sample,
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { number, trouble, operations, sample } = self;
        write!(f, "round {number} ({}): {operations} operations; {sample}", format!("{trouble:?}").to_lowercase())
    }
}
