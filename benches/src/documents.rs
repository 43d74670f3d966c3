//! What a change of one field costs in JSON documents of growing size, their memory, and the error rate of Bloom
//! filters.

use crate::cpu::cpu_time;
use crate::machine::Machine;
use crate::target::Target;
use cluster_harness::process::{Client, Value};
use std::fmt::Write;
use std::io;
use std::time::Duration;

const OPERATIONS: usize = 200_000;
const PIPELINE: usize = 100;

/// Sends the commands for the numbers below `count`, and counts the replies that are 1.
fn pipeline(client: &mut Client, count: usize, command: impl Fn(usize) -> String) -> io::Result<usize> {
    let mut ones = 0;
    for first in (0..count).step_by(PIPELINE) {
        for number in first..first + PIPELINE {
            client.queue(&command(number).split(' ').map(str::as_bytes).collect::<Vec<_>>());
        }
        client.flush()?;
        for _ in 0..PIPELINE {
            match client.read()? {
                Value::Error(error) => return Err(io::Error::other(error)),
                reply => ones += usize::from(reply == Value::Integer(1)),
            }
        }
    }
    Ok(ones)
}

/// # Errors
/// If the node cannot be measured.
pub fn report() -> io::Result<String> {
    let target = Target::spawn_larder_with(&["--save", ""])?;
    let (mut client, pid) = (Client::connect(target.address, Duration::from_secs(60))?, target.pids[0]);
    let mut table = format!("{}\n\n| text | memory | µs: GET field | SET field | NUMINCRBY |\n", Machine::here());
    table += "|-|-|-|-|-|\n";
    for records in [10, 1000, 100_000, 1_000_000] {
        let record = |at| format!(r#""u{at}":{{"name":"user-{at}","visits":0,"tags":["a","b"],"score":{at}.5}}"#);
        let text = format!("{{{}}}", (0..records).map(record).collect::<Vec<_>>().join(","));
        client.words(&format!("JSON.SET doc $ {text}"))?;
        let ratio = client.words("MEMORY USAGE doc")?.integer() as f64 / text.len() as f64;
        _ = write!(table, "| {} B | {ratio:.2} x |", text.len());
        for (name, rest) in [("GET", "name"), ("SET", r#"name "renamed""#), ("NUMINCRBY", "visits 1")] {
            let before = cpu_time(pid)?;
            pipeline(&mut client, OPERATIONS, |at| format!("JSON.{name} doc $.u{}.{rest}", at * 7919 % records))?;
            _ = write!(table, " {:.1} |", (cpu_time(pid)? - before).as_secs_f64() * 1e6 / OPERATIONS as f64);
        }
        table.push('\n');
    }
    table += "\n| BF.RESERVE | false positives after 1,000,000 items |\n|-|-|\n";
    for options in ["0.01 1000", "0.001 1000", "0.01 1000000", "0.01 1000000 NONSCALING"] {
        client.words("DEL filter").and_then(|_| client.words(&format!("BF.RESERVE filter {options}")))?;
        pipeline(&mut client, 1_000_000, |at| format!("BF.ADD filter in{at}"))?;
        let wrong = pipeline(&mut client, 1_000_000, |at| format!("BF.EXISTS filter out{at}"))?;
        _ = writeln!(table, "| {options} | {:.5} |", wrong as f64 / 1e6);
    }
    Ok(table)
}
