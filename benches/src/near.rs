//! Shows what a near cache saves: readers with and without one, while some of the keys change.

use crate::cpu::cpu_time;
use crate::target::Target;
use larder_client::{Address, Client, NearCache, Options};
use std::time::{Duration, Instant};
use std::{fmt, io};
use tokio::task::JoinSet;

const READERS: usize = 16;
const KEYS: u64 = 100_000;
/// Bytes of a value.
const VALUE: usize = 100;
/// Memory for the near cache: a tenth of the keys.
const BYTES_MAX: usize = 3_000_000;
/// Writes per second.
const WRITES: u64 = 200;

/// One way to read.
#[derive(Debug, serde::Serialize)]
pub struct Row {
    name: &'static str,
    reads: u64,
    seconds: f64,
    /// CPU time of the server.
    server_cpu_us: f64,
    /// The part of the reads that the near cache answered.
    hits: f64,
}

#[derive(Debug, serde::Serialize)]
pub struct Report {
    rows: Vec<Row>,
}

/// The key of a read: some are read much more often than others.
fn key(rng: &mut u64) -> String {
    *rng = rng.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    let random = (*rng >> 11) as f64 / (1u64 << 53) as f64;
    format!("key:{}", (random.powi(6) * KEYS as f64) as u64)
}

/// Reads for `time` without a near cache, and for as long with one.
///
/// # Errors
/// If the server cannot be measured.
pub fn measure(target: &Target, time: Duration) -> io::Result<Report> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let address: Address = target.address.to_string().parse().map_err(io::Error::other)?;
    runtime.block_on(async {
        let mut writer = Client::new(address.clone(), Options::default());
        let value = vec![b'v'; VALUE];
        for number in 0..KEYS {
            writer.call(&[b"SET", format!("key:{number}").as_bytes(), &value]).await.map_err(io::Error::other)?;
        }
        let mut rows = Vec::new();
        for name in ["GET", "near cache"] {
            let (cache, connection) = NearCache::new(address.clone(), Options::default(), BYTES_MAX);
            let connection = tokio::spawn(connection);
            let cpu = || target.pids.iter().map(|pid| cpu_time(*pid)).sum::<io::Result<Duration>>();
            let (begun, cpu_before) = (Instant::now(), cpu()?);
            let mut readers = JoinSet::new();
            for reader in 0..READERS {
                let (cache, mut client) = (cache.clone(), Client::new(address.clone(), Options::default()));
                let mut rng = reader as u64;
                readers.spawn(async move {
                    let mut reads = 0;
                    while begun.elapsed() < time {
                        let key = key(&mut rng);
                        let read = match name {
                            "GET" => client.call(&[b"GET", key.as_bytes()]).await.map(drop),
                            _ => cache.get(key.as_bytes()).await.map(drop),
                        };
                        read.map_err(io::Error::other)?;
                        reads += 1;
                        if reads % 64 == 0 {
                            tokio::task::yield_now().await;
                        }
                    }
                    Ok::<u64, io::Error>(reads)
                });
            }
            let mut rng = 99;
            while begun.elapsed() < time {
                writer.call(&[b"SET", key(&mut rng).as_bytes(), &value]).await.map_err(io::Error::other)?;
                tokio::time::sleep(Duration::from_secs(1) / WRITES as u32).await;
            }
            let mut reads = 0;
            while let Some(read) = readers.join_next().await {
                reads += read.map_err(io::Error::other)??;
            }
            let (seconds, cpu) = (begun.elapsed().as_secs_f64(), cpu()?.saturating_sub(cpu_before));
            let figures = cache.figures();
            let hits = figures.hits as f64 / (figures.hits + figures.misses).max(1) as f64;
            rows.push(Row { name, reads, seconds, server_cpu_us: cpu.as_secs_f64() * 1e6 / reads.max(1) as f64, hits });
            connection.abort();
        }
        Ok(Report { rows })
    })
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{READERS} readers in one thread, {KEYS} keys of {VALUE} bytes, {WRITES} writes a second")?;
        writeln!(f, "{:<12} {:>14} {:>24} {:>8}", "", "reads a second", "server CPU, us a read", "hits")?;
        for Row { name, reads, seconds, server_cpu_us, hits } in &self.rows {
            let (rate, percent) = (*reads as f64 / seconds, hits * 100.0);
            writeln!(f, "{name:<12} {rate:>14.0} {server_cpu_us:>24.2} {percent:>6.1} %")?;
        }
        Ok(())
    }
}
