//! TLS handshakes with clients.
//!
//! A handshake costs as much CPU as some hundred commands, and thousands of clients may reconnect at once. Established
//! clients must not wait for them, so handshakes are computed on separate threads of lower priority:
//!
//! ```text
//! core:             takes a permit and reads records ─┐              ┌─► sends records, reads the next ones
//! handshake thread:                                   └─► computes ──┘
//! ```

use super::certificates::Certificates;
use super::client_certificates::take_refused;
use super::tls::Tls;
use futures::FutureExt;
use larder_engine::client::address::Address;
use larder_telemetry::{Stats, WarningLimiter};
use parking_lot::Mutex;
use socket2::SockRef;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::Shutdown;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, oneshot};

/// Maximum concurrent handshakes, since each may take 64 KiB. Further clients wait.
const PERMITS: usize = 1024;
/// Time limit for the client's side of a handshake. Time spent waiting for this node does not count.
const CLIENT_TIME: Duration = Duration::from_secs(10);
/// How long a refused client may take to read the alert.
const PARTING_TIME: Duration = Duration::from_millis(200);
/// Bytes that are read at once. They may contain the first commands, for which rustls has room for 16 KiB.
const READ_BYTES: usize = 4096;
/// The nice(2) value of the handshake threads.
const NICENESS: i32 = 5;

/// The limit of handshakes, and the threads that compute them.
pub(super) struct Handshakes {
    places: Semaphore,
    /// Clients that are in a handshake or wait for a permit.
    under_way: AtomicUsize,
    /// The job queue, created at the first handshake.
    jobs: OnceLock<mpsc::Sender<Job>>,
}

/// Records received from a client, and the TLS state that they advance.
struct Job {
    tls: Box<Tls>,
    records: Vec<u8>,
    done: oneshot::Sender<(Box<Tls>, io::Result<()>)>,
}

/// A client's certificate that was refused.
#[derive(Debug, thiserror::Error)]
#[error("{error} ({subject})")]
struct RefusedCertificate {
    subject: String,
    error: io::Error,
}

/// Counts a client in `under_way` until it is dropped.
struct UnderWay<'a>(&'a AtomicUsize);

impl<'a> UnderWay<'a> {
    fn enter(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(count)
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Default for Handshakes {
    fn default() -> Self {
        Self { places: Semaphore::new(PERMITS), under_way: AtomicUsize::new(0), jobs: OnceLock::new() }
    }
}

impl Handshakes {
    /// How many clients are in a handshake or wait for one.
    pub fn under_way(&self) -> usize {
        self.under_way.load(Ordering::Relaxed)
    }

    /// Performs the handshake with a client that has sent `records` so far, and counts the outcome.
    pub async fn handshake(
        &self,
        tcp: &TcpStream,
        records: Vec<u8>,
        certificates: &Certificates,
        peer: &Address,
        stats: &Stats,
    ) -> io::Result<Box<Tls>> {
        let _under_way = UnderWay::enter(&self.under_way);
        let agreed = self.agree(tcp, records, certificates).await;
        match &agreed {
            Ok(_) => drop(stats.tls_handshakes.add(1)),
            Err(error) => {
                report(error, peer, stats);
                let _ = tokio::time::timeout(PARTING_TIME, part(tcp)).await;
            }
        }
        agreed
    }

    async fn agree(&self, tcp: &TcpStream, mut records: Vec<u8>, certificates: &Certificates) -> io::Result<Box<Tls>> {
        let _place = self.places.acquire().await.map_err(io::Error::other)?;
        // Skip the computation for clients that have already disconnected.
        if tcp.ready(Interest::READABLE).now_or_never().is_some_and(|ready| ready.is_ok_and(|it| it.is_read_closed())) {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let (mut tls, mut left) = (certificates.begin()?, CLIENT_TIME);
        while tls.is_handshaking() {
            if records.is_empty() {
                within(&mut left, read(tcp, &mut records)).await?;
            }
            let computed;
            (tls, computed) = self.compute(tls, std::mem::take(&mut records)).await?;
            // Flush after a failure too, so that the client gets the alert.
            let sent = within(&mut left, poll_fn(|context| tls.poll_flush(tcp, context))).await;
            computed.and(sent)?;
        }
        Ok(tls)
    }

    async fn compute(&self, tls: Box<Tls>, records: Vec<u8>) -> io::Result<(Box<Tls>, io::Result<()>)> {
        let (done, computed) = oneshot::channel();
        let sent = self.jobs.get_or_init(start_threads).send(Job { tls, records, done });
        sent.map_err(|_| io::Error::other("no thread computes handshakes"))?;
        computed.await.map_err(io::Error::other)
    }
}

/// Starts one thread per CPU. The threads end when the sender is dropped.
fn start_threads() -> mpsc::Sender<Job> {
    let (sender, jobs) = mpsc::channel::<Job>();
    let jobs = Arc::new(Mutex::new(jobs));
    for number in 0..larder_base::cpus::count() {
        let jobs = Arc::clone(&jobs);
        let work = move || {
            // If this fails, established clients merely wait a little longer during handshakes.
            larder_base::os::lower_thread_priority(NICENESS);
            // One thread waits for the next job while it holds the lock; the others wait for the lock.
            while let Ok(Job { mut tls, records, done }) = { jobs.lock().recv() } {
                let computed = tls.feed(&records).map_err(|error| match take_refused() {
                    Some(subject) => io::Error::other(RefusedCertificate { subject, error }),
                    None => error,
                });
                // The client may have gone.
                let _ = done.send((tls, computed));
            }
        };
        if let Err(error) = std::thread::Builder::new().name(format!("handshake-{number}")).spawn(work) {
            tracing::error!(%error, "cannot start a thread for handshakes");
        }
    }
    sender
}

/// Waits for input, and reads it.
async fn read(tcp: &TcpStream, records: &mut Vec<u8>) -> io::Result<()> {
    records.resize(READ_BYTES, 0);
    loop {
        tcp.readable().await?;
        match tcp.try_read(records) {
            Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
            Ok(length) => {
                records.truncate(length);
                return Ok(());
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

/// Discards a refused client's remaining input. Closing with unread input would send a reset, and the client would lose
/// the alert.
async fn part(tcp: &TcpStream) -> io::Result<()> {
    SockRef::from(tcp).shutdown(Shutdown::Write)?;
    let mut rest = Vec::new();
    loop {
        read(tcp, &mut rest).await?;
    }
}

/// Runs `work` within the time budget `left`, and subtracts the time taken.
async fn within<T>(left: &mut Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let begun = Instant::now();
    let done = tokio::time::timeout(*left, work).await;
    *left = left.saturating_sub(begun.elapsed());
    done?
}

/// Counts and logs a failed handshake. Operators must see whose certificates are refused, but clients must not be able
/// to flood the log.
fn report(error: &io::Error, peer: &Address, stats: &Stats) {
    static REFUSED: WarningLimiter = WarningLimiter::new();
    static DISTRUSTED: WarningLimiter = WarningLimiter::new();
    let address = peer.host();
    let cause = error.get_ref();
    let of_tls = cause.and_then(|cause| cause.downcast_ref::<rustls::Error>());
    let refused = cause.and_then(|cause| cause.downcast_ref::<RefusedCertificate>());
    if refused.is_some() || of_tls == Some(&rustls::Error::NoCertificatesPresented) {
        stats.tls_refused_certificates.add(1);
        // The error text may contain the time, so it cannot serve as the key of the rate limiter.
        let who = format!("{address} {}", refused.map_or("", |refused| &refused.subject));
        if let Some(silent) = REFUSED.may_warn(&who, Instant::now()) {
            tracing::warn!(%address, reason = %error, silent, "refused a client for its certificate (tls-auth-clients)");
        }
        return;
    }
    stats.tls_failed_handshakes.add(1);
    if let Some(rustls::Error::AlertReceived(alert)) = of_tls {
        if let Some(silent) = DISTRUSTED.may_warn(&format!("{address} {alert:?}"), Instant::now()) {
            tracing::warn!(%address, alert = ?alert, silent,
                "a client aborted the TLS handshake: it may not trust this node's certificate");
        }
        return;
    }
    larder_base::debug!(%peer, %error, "a TLS handshake with a client failed");
}
