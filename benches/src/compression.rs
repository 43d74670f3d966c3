//! Measures how many more keys a full node holds with compression, and what that costs.

use crate::cpu::{cpu_time, resident_bytes};
use crate::machine::Machine;

use crate::target::Target;
use cluster_harness::process::{Client, Value};
use cluster_harness::values::Shape;
use std::io;
use std::time::Duration;

const LIMIT_BYTES: usize = 64 << 20;
/// The bytes that are written, and those of distinct values among them.
const WRITTEN_BYTES: usize = 8 * LIMIT_BYTES;
const DISTINCT_BYTES: usize = LIMIT_BYTES / 2;
const PIPELINE: usize = 64;
const HOT_KEYS: usize = 32;

/// Runs SET or GET on keys, and returns the server's CPU time for each in microseconds.
fn run(target: &Target, client: &mut Client, keys: &[usize], values: Option<&[Vec<u8>]>) -> io::Result<f64> {
    let before = cpu_time(target.pids[0])?;
    for batch in keys.chunks(PIPELINE) {
        for number in batch {
            let key = format!("key:{number:012}");
            match values {
                Some(values) => client.queue(&[b"SET", key.as_bytes(), &values[number % values.len()]]),
                None => client.queue(&[b"GET", key.as_bytes()]),
            }
        }
        client.flush()?;
        for _ in batch {
            if let Value::Error(error) = client.read()? {
                return Err(io::Error::other(error));
            }
        }
    }
    Ok((cpu_time(target.pids[0])? - before).as_secs_f64() * 1e6 / keys.len() as f64)
}

/// Keys after writing at full speed, CPU time of SET, a cold GET and a hot GET, and resident MiB.
fn measure(mode: &str, values: &[Vec<u8>]) -> io::Result<[f64; 5]> {
    let target = Target::spawn_larder_with(&["--maxmemory", &LIMIT_BYTES.to_string(), "--compression", mode])?;
    let mut client = Client::connect(target.address, Duration::from_secs(30))?;
    let written: Vec<usize> = (0..values.len() * (WRITTEN_BYTES / DISTINCT_BYTES)).collect();
    let set = run(&target, &mut client, &written, Some(values))?;
    let (keys, resident) = (client.words("DBSIZE")?.integer(), resident_bytes(target.pids[0])?);
    // Values count as hot for a second.
    std::thread::sleep(Duration::from_secs(2));
    let latest = &written[written.len() - values.len()..];
    let cold = run(&target, &mut client, latest, None)?;
    let hot = latest[..HOT_KEYS].repeat(4 * values.len() / HOT_KEYS);
    for _ in 0..10 {
        run(&target, &mut client, &hot[..64 * HOT_KEYS], None)?;
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok([keys as f64, set, cold, run(&target, &mut client, &hot, None)?, resident as f64 / f64::from(1 << 20)])
}

/// The table of all shapes, each figure without and with compression, as the median of `rounds`.
///
/// # Errors
/// If a node does not start, or fails.
pub fn report(rounds: usize) -> io::Result<String> {
    let mut table = format!("{}\n\n", Machine::here());
    table += "| values | bytes | keys | SET us | cold GET us | hot GET us | RSS MiB |\n|-|-|-|-|-|-|-|\n";
    for shape in [Shape::Row, Shape::Record, Shape::Page, Shape::Random] {
        let mean = (0..100).map(|number| shape.value(number).len()).sum::<usize>() / 100;
        let values: Vec<_> = (0..(DISTINCT_BYTES / mean) as u64).map(|number| shape.value(number)).collect();
        let runs = (0..rounds).map(|_| Ok([measure("no", &values)?, measure("auto", &values)?]));
        let runs = runs.collect::<io::Result<Vec<_>>>()?;
        let [keys, rest @ ..] = [0, 1, 2, 3, 4]
            .map(|at| [0, 1].map(|mode| crate::figures::median(runs.iter().map(|run| run[mode][at]).collect())));
        let rest = rest.map(|[without, with]| format!("{without:.2} / {with:.2}")).join(" | ");
        table += &format!("| {shape:?} | {mean} | {:.2} x | {rest} |\n", keys[1] / keys[0]);
    }
    Ok(table)
}
