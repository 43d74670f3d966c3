//! Settings of connections and clients.

use std::fmt;
use std::time::Duration;

use larder_protocol::ProtocolVersion;

/// How to connect, and how long to retry.
///
/// ```
/// use larder_client::Options;
///
/// let options = Options { user: Some("shop".into()), password: Some("secret".into()), ..Options::default() };
/// assert!(!format!("{options:?}").contains("secret"), "logs do not show passwords");
/// ```
#[derive(Clone)]
pub struct Options {
    /// The user for AUTH: none by default, and `default` if only a password is set.
    pub user: Option<String>,
    /// The password for AUTH: none by default.
    pub password: Option<String>,
    /// The protocol to ask for: RESP3 by default. If the server does not know HELLO, RESP2 is used instead of RESP3.
    pub protocol: ProtocolVersion,
    /// The longest wait for a connection: 5 s by default. The HELLO and AUTH handshake gets the same time again.
    pub connect_timeout: Duration,
    /// The longest wait for a reply: 30 s by default; `None` for no limit. After that the connection is closed, and the
    /// outcome of its unanswered commands is unknown. Also the longest wait for the server to take more of a command.
    pub reply_timeout: Option<Duration>,
    /// How long clients retry commands that were refused or could not be sent: 10 s by default. A
    /// [`Connection`](crate::Connection) retries nothing.
    pub deadline: Duration,
    /// The first delay before a retry: 5 ms by default. It doubles each time.
    pub backoff_min: Duration,
    /// The longest delay before a retry: 500 ms by default.
    pub backoff_max: Duration,
    /// The shortest time between two updates of the topology: 100 ms by default.
    pub refresh_interval_min: Duration,
}

impl fmt::Debug for Options {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            user,
            password,
            protocol,
            connect_timeout,
            reply_timeout,
            deadline,
            backoff_min,
            backoff_max,
            refresh_interval_min,
        } = self;
        formatter
            .debug_struct("Options")
            .field("user", user)
            .field("password", &password.as_ref().map(|_| "..."))
            .field("protocol", protocol)
            .field("connect_timeout", connect_timeout)
            .field("reply_timeout", reply_timeout)
            .field("deadline", deadline)
            .field("backoff_min", backoff_min)
            .field("backoff_max", backoff_max)
            .field("refresh_interval_min", refresh_interval_min)
            .finish()
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            user: None,
            password: None,
            protocol: ProtocolVersion::Resp3,
            connect_timeout: Duration::from_secs(5),
            reply_timeout: Some(Duration::from_secs(30)),
            deadline: Duration::from_secs(10),
            backoff_min: Duration::from_millis(5),
            backoff_max: Duration::from_millis(500),
            refresh_interval_min: Duration::from_millis(100),
        }
    }
}
