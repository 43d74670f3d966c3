//! Measures the throughput of one TCP connection, which bounds that of log replication.

use cluster_harness::process::late;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

const BYTES: usize = 2 << 30;
const WRITE_BYTES: usize = 1 << 20;

/// Megabytes per second over loopback, if all bytes arrive `delay` late.
///
/// # Errors
/// If the connection fails.
pub fn megabytes_a_second(delay: Duration) -> io::Result<f64> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut sender = TcpStream::connect(late(Ipv4Addr::LOCALHOST.into(), listener.local_addr()?, delay)?)?;
    let (mut receiver, _) = listener.accept()?;
    let start = Instant::now();
    let sending = thread::spawn(move || -> io::Result<()> {
        let bytes = vec![b'v'; WRITE_BYTES];
        (0..BYTES / WRITE_BYTES).try_for_each(|_| sender.write_all(&bytes))
    });
    let (mut received, mut buffer) = (0, vec![0; WRITE_BYTES]);
    while received < BYTES {
        match receiver.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            length => received += length,
        }
    }
    let elapsed = start.elapsed();
    sending.join().map_err(|_| io::Error::other("the sender panicked"))??;
    Ok(BYTES as f64 / 1e6 / elapsed.as_secs_f64())
}
