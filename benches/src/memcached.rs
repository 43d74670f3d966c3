//! CPU per key in memcached's text protocol, on one node beside memcached.

use crate::cpu::cpu_time;
use crate::figures::median;
use crate::machine::Machine;
use crate::target::Target;
use cluster_harness::process::{free_ports, wait_until};
use std::fmt::Write as _;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

const CONNECTIONS: usize = 50;
const KEYS: usize = 100_000;
const VALUE: &str = concat!("0123456789abcdefghijklmnopqrstuv", "0123456789abcdefghijklmnopqrstuv");

/// A name, whether it stores, the keys of a request, and the requests that a connection sends at once.
const WORKLOADS: [(&str, bool, usize, usize); 6] = [
    ("set", true, 1, 1),
    ("set, pipeline 16", true, 1, 16),
    ("get", false, 1, 1),
    ("get, pipeline 16", false, 1, 16),
    ("get of 10 keys", false, 10, 1),
    ("get of 100 keys", false, 100, 1),
];

/// Sends `count` keys in all, and returns the server's microseconds of CPU for each. Every key must be a hit.
fn run((port, pid): (u16, u32), stores: bool, keys: usize, depth: usize, count: usize) -> io::Result<f64> {
    let connect =
        || wait_until("the port is open", Duration::from_secs(10), || TcpStream::connect(("127.0.0.1", port)));
    let mut streams: Vec<_> = (0..CONNECTIONS).map(|_| connect().0).collect();
    for stream in &streams {
        stream.set_nodelay(true).and_then(|()| stream.set_read_timeout(Some(Duration::from_secs(10))))?;
    }
    let hit_bytes = format!("VALUE {:016} 1 {}\r\n{VALUE}\r\n", 0, VALUE.len()).len();
    let mut response = vec![0; depth * if stores { "STORED\r\n".len() } else { keys * hit_bytes + "END\r\n".len() }];
    let (before, mut sent, mut request) = (cpu_time(pid)?, 0, String::new());
    while sent < count {
        for stream in &mut streams {
            request.clear();
            for _ in 0..depth {
                request += if stores { "set" } else { "get" };
                // A prime step visits all keys, in an order that defeats the hardware's prefetching.
                (sent..sent + keys).for_each(|number| _ = write!(request, " {:016}", number * 7919 % KEYS));
                _ = if stores {
                    write!(request, " 1 0 {}\r\n{VALUE}\r\n", VALUE.len())
                } else {
                    write!(request, "\r\n")
                };
                sent += keys;
            }
            stream.write_all(request.as_bytes())?;
        }
        streams.iter_mut().try_for_each(|stream| stream.read_exact(&mut response))?;
    }
    Ok((cpu_time(pid)? - before).as_secs_f64() * 1e6 / sent as f64)
}

/// Runs every workload on both servers, in turns, and returns a table of the medians.
///
/// # Errors
/// If a server cannot be measured.
pub fn report(rounds: usize) -> io::Result<String> {
    let (port, machine) = (free_ports(1)[0], Machine::here());
    let larder = Target::spawn_larder_with(&["--save", "", "--memcached-port", &port.to_string()])?;
    let memcached = Target::spawn_memcached("memcached")?;
    let servers = [(port, larder.pids[0]), (memcached.address.port(), memcached.pids[0])];
    let mut table = format!("{machine}\n\n| µs of CPU per key | Larder | memcached | ratio |\n|-|-|-|-|\n");
    servers.iter().try_for_each(|server| run(*server, true, 1, 16, KEYS).map(drop))?;
    for (name, stores, keys, depth) in WORKLOADS {
        let (mut runs, count) = ([Vec::new(), Vec::new()], if keys * depth == 1 { 3 * KEYS } else { 20 * KEYS });
        for _ in 0..rounds {
            for (server, runs) in servers.iter().zip(&mut runs) {
                runs.push(run(*server, stores, keys, depth, count)?);
            }
        }
        let [own, other] = runs.map(median);
        _ = writeln!(table, "| {name} | {own:.2} | {other:.2} | {:.2} |", own / other);
    }
    Ok(table)
}
