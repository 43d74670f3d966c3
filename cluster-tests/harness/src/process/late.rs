//! A TCP proxy that adds latency.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

/// Bytes that are read at once.
const CHUNK_BYTES: usize = 64 * 1024;
/// Chunks that may be under way in one direction.
const CHUNKS: usize = 4096;

/// Listens at `host` and proxies connections to `to`, delaying both directions by `delay`. Returns the proxy's address,
/// which is valid until this process ends.
///
/// # Errors
/// If it cannot listen.
pub fn late(host: IpAddr, to: SocketAddr, delay: Duration) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind((host, 0))?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            // The target is not listening, so the connection is closed at once.
            let Ok(far) = TcpStream::connect(to) else { continue };
            let _ = pass_on(&near, &far, delay).and_then(|()| pass_on(&far, &near, delay));
        }
    });
    Ok(address)
}

/// Forwards one direction until it is closed.
fn pass_on(from: &TcpStream, to: &TcpStream, delay: Duration) -> io::Result<()> {
    let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
    to.set_nodelay(true)?;
    let (sender, receiver): (SyncSender<(Instant, Vec<u8>)>, Receiver<_>) = sync_channel(CHUNKS);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (due, bytes) in receiver {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&bytes).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn bytes_arrive_in_order_and_not_before_their_time() {
        let echo = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = echo.local_addr().unwrap();
        thread::spawn(move || {
            let (stream, _) = echo.accept().unwrap();
            io::copy(&mut &stream, &mut &stream)
        });
        let delay = Duration::from_millis(5);
        let mut client = TcpStream::connect(late(address.ip(), address, delay).unwrap()).unwrap();
        for round in 0..3 {
            let sent: Vec<u8> = (0..100_000u32).map(|number| (number % 251 + round) as u8).collect();
            let start = Instant::now();
            client.write_all(&sent).unwrap();
            let mut received = vec![0; sent.len()];
            client.read_exact(&mut received).unwrap();
            assert!(received == sent && start.elapsed() >= 2 * delay);
        }
        client.shutdown(Shutdown::Write).unwrap();
        assert_eq!(client.read(&mut [0; 1]).unwrap(), 0, "the end is passed on, too");
    }
}
