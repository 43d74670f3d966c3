//! What a listener does after `accept` has failed.

use crate::WarningLimiter;
use rustix::io::Errno;
use std::io;
use std::time::Duration;

/// The pause after an error of the listener, such as a lack of file descriptors. An immediate retry would fail, too.
const PAUSE: Duration = Duration::from_millis(100);

/// The errors that belong to one connection, by accept(2). The next one in the backlog is not affected.
const OF_ONE_CONNECTION: &[Errno] = &[
    Errno::CONNABORTED,
    Errno::CONNRESET,
    Errno::HOSTDOWN,
    Errno::HOSTUNREACH,
    Errno::NETDOWN,
    Errno::NETUNREACH,
    #[cfg(target_os = "linux")]
    Errno::NONET,
    Errno::NOPROTOOPT,
    Errno::OPNOTSUPP,
    Errno::PROTO,
    Errno::TIMEDOUT,
];

/// Returns when the listener of `port` should accept again.
pub async fn after_failed_accept(port: &str, error: &io::Error) {
    static FAILED: WarningLimiter = WarningLimiter::new();
    if Errno::from_io_error(error).is_some_and(|errno| OF_ONE_CONNECTION.contains(&errno)) {
        larder_base::debug!(port, %error, "a connection was lost before it was accepted");
        return;
    }
    if let Some(silent) = FAILED.may_repeat() {
        tracing::warn!(port, %error, silent, "accepting a connection failed");
    }
    tokio::time::sleep(PAUSE).await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn only_an_error_of_the_listener_pauses_it() {
        for (errno, pauses) in [(Errno::CONNABORTED, false), (Errno::PROTO, false), (Errno::MFILE, true)] {
            assert_eq!(after_failed_accept("client", &errno.into()).now_or_never().is_none(), pauses, "{errno}");
        }
    }
}
