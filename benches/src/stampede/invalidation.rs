//! The latency of CACHE.INVALIDATE on a full cache.

use super::{Result, milliseconds};
use cluster_harness::process::{Client, Cluster, Value, wait_until};
use std::time::{Duration, Instant};

/// How often all keys are stored and invalidated, and how many single keys are invalidated each time.
const FILLS: usize = 3;
const SINGLES: usize = 100;
const PIPELINE: usize = 1000;
const LIMIT: Duration = Duration::from_secs(60);

#[derive(serde::Serialize)]
pub(super) struct Row {
    pub target: &'static str,
    pub nodes: usize,
    /// The argument of LARDER KEYS: `spread` over all partitions, or `together` in one.
    pub place: &'static str,
    /// The median and the maximum for an invalidation that covers all keys.
    pub all_ms: [f64; 2],
    /// The median and the 99th percentile for one that covers one key.
    pub one_ms: [f64; 2],
}

pub(super) fn measure(nodes: usize, place: &'static str, keys: usize) -> Result<Vec<Row>> {
    let cluster = Cluster::start(nodes, &[]);
    let mut client = Client::connect(cluster[0].address(), LIMIT)?;
    // The time depends on the number of partitions, and a cluster would merge them under this load.
    expect_ok(client.words(&format!("LARDER KEYS {place}"))?)?;
    wait_until("the keys are in place", LIMIT, || -> Result<()> {
        let status: serde_json::Value = serde_json::from_str(&client.words("LARDER STATUS JSON")?.text())?;
        if status["together"] == (place == "together") { Ok(()) } else { Err("not yet".into()) }
    });
    let mut rows = Vec::new();
    for (target, words) in [("TAGS", "TAGS 1"), ("PREFIX", "PREFIX")] {
        let (mut all, mut one) = (Vec::new(), Vec::new());
        for _ in 0..FILLS {
            fill(&mut client, keys)?;
            let mut time = |name: &str| -> Result<f64> {
                let start = Instant::now();
                expect_ok(client.words(&format!("CACHE.INVALIDATE {words} {name}"))?)?;
                Ok(milliseconds(start.elapsed()))
            };
            for number in 0..SINGLES {
                one.push(time(&key(number))?);
            }
            all.push(time("item:")?);
            if client.words(&format!("EXISTS {}", key(keys - 1)))? != Value::Integer(0) {
                return Err("a key has survived its invalidation".into());
            }
        }
        rows.push(Row { target, nodes, place, all_ms: median_and(all, 100), one_ms: median_and(one, 99) });
    }
    Ok(rows)
}

fn key(number: usize) -> String {
    format!("item:{number:010}")
}

/// Stores keys that have two tags: their name, and their common prefix.
fn fill(client: &mut Client, keys: usize) -> Result<()> {
    for first in (0..keys).step_by(PIPELINE) {
        let numbers = first..keys.min(first + PIPELINE);
        for key in numbers.clone().map(key) {
            client.queue(&[b"CACHE.SET", key.as_bytes(), &[b'v'; 64], b"TAGS", b"2", key.as_bytes(), b"item:"]);
        }
        client.flush()?;
        for _ in numbers {
            expect_ok(client.read()?)?;
        }
    }
    Ok(())
}

fn expect_ok(reply: Value) -> Result<()> {
    if reply.text() == "OK" { Ok(()) } else { Err(format!("unexpected reply: {reply:?}").into()) }
}

fn median_and(mut times: Vec<f64>, percentile: usize) -> [f64; 2] {
    times.sort_by(f64::total_cmp);
    [50, percentile].map(|percentile| times[(times.len() - 1) * percentile / 100])
}
