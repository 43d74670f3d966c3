//! Opens a connection: tries each host, each of its addresses, and the transports that `sslmode` allows.

use super::login::Channel;
use super::source::{Host, Source, Target};
use super::tls::SslMode;
use super::{Connection, SETTINGS, Socket, password_file};
use crate::Error;
use crate::verification::certificate::Certificate;
use bytes::BytesMut;
use postgres_protocol::message::frontend;
use rustls::pki_types::ServerName;
use socket2::SockRef;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Once};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// The SQLSTATE with which `pg_hba.conf` rejects a connection.
const NOT_ADMITTED: &str = "28000";

pub(super) async fn open(source: &Source, settings: &[(&str, &str)]) -> Result<Connection, Error> {
    let first = source.last_host.load(Ordering::Relaxed);
    let mut errors = Vec::new();
    for index in (first..source.hosts.len()).chain(0..first) {
        let host = &source.hosts[index];
        match (Attempt { source, host, settings }).run().await {
            Ok(connection) => {
                source.last_host.store(index, Ordering::Relaxed);
                return Ok(connection);
            }
            Err(error) if source.hosts.len() == 1 || matches!(error, Error::Unreachable(_)) => errors.push(error),
            Err(error) => errors.push(annotate(error, &format!("at {host}"))),
        }
    }
    Err(combine(errors))
}

/// The attempt to connect to one host.
struct Attempt<'a> {
    source: &'a Source,
    host: &'a Host,
    settings: &'a [(&'a str, &'a str)],
}

/// The answer to a request for TLS.
enum Negotiated {
    Tls(Box<dyn Socket>, Channel),
    Declined(TcpStream),
    Failed(Error),
}

impl Attempt<'_> {
    async fn run(&self) -> Result<Connection, Error> {
        let Host { name, address, port } = self.host;
        let addresses = match address {
            Some(address) => vec![SocketAddr::new(*address, *port)],
            None if name.starts_with('/') => return self.limit(self.over_unix_socket()).await,
            None => {
                let lookup = async { lookup_host((&**name, *port)).await.map_err(|error| self.unreachable(error)) };
                self.limit(lookup).await?.collect()
            }
        };
        let mut errors = Vec::new();
        for address in addresses {
            match self.limit(self.over_tcp(address)).await {
                Ok(connection) => return Ok(connection),
                Err(error) => errors.push(error),
            }
        }
        Err(combine(errors))
    }

    async fn limit<T>(&self, step: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        timeout(self.source.connect_timeout, step).await.unwrap_or_else(|_| Err(self.unreachable("no answer")))
    }

    async fn over_unix_socket(&self) -> Result<Connection, Error> {
        let socket = UnixStream::connect(format!("{}/.s.PGSQL.{}", self.host.name, self.host.port)).await;
        self.start(Box::new(socket.map_err(|error| self.unreachable(error))?), Channel::Local).await
    }

    async fn over_tcp(&self, address: SocketAddr) -> Result<Connection, Error> {
        match self.source.tls.mode {
            SslMode::Disable => self.without_tls(address).await,
            SslMode::Allow => match self.without_tls(address).await {
                Err(first) if first.has_code(NOT_ADMITTED) || matches!(first, Error::Refused(_)) => {
                    self.with_tls(address, false).await.map_err(|second| combine(vec![second, first]))
                }
                result => result,
            },
            mode => self.with_tls(address, mode == SslMode::Prefer && !self.source.login.must_bind).await,
        }
    }

    async fn without_tls(&self, address: SocketAddr) -> Result<Connection, Error> {
        let tcp = dial(self.source, address).await.map_err(|error| self.unreachable(error))?;
        self.start(Box::new(tcp), Channel::Plain).await
    }

    async fn with_tls(&self, address: SocketAddr, is_optional: bool) -> Result<Connection, Error> {
        static WARNING: Once = Once::new();
        let first = match self.negotiate(address).await? {
            Negotiated::Tls(socket, channel) => match self.start(socket, channel).await {
                Err(error) if error.has_code(NOT_ADMITTED) => error,
                result => return result,
            },
            Negotiated::Declined(tcp) if is_optional => return self.start(Box::new(tcp), Channel::Plain).await,
            Negotiated::Declined(_) => {
                let parameter = if self.source.login.must_bind { "channel_binding" } else { "sslmode" };
                Error::Refused(format!("Postgres offers no TLS: set ssl = on there, or change {parameter}"))
            }
            Negotiated::Failed(error) => error,
        };
        if !is_optional {
            return Err(first);
        }
        let result = self.without_tls(address).await;
        if result.is_ok() {
            WARNING.call_once(|| tracing::warn!("connected without TLS, as sslmode=prefer allows, after: {first}"));
        }
        result.map_err(|second| combine(vec![second, first]))
    }

    async fn negotiate(&self, address: SocketAddr) -> Result<Negotiated, Error> {
        let (policy, failed) = (&self.source.tls, |error: io::Error| self.unreachable(error));
        let mut tcp = dial(self.source, address).await.map_err(failed)?;
        if !policy.is_direct {
            let mut request = BytesMut::new();
            frontend::ssl_request(&mut request);
            tcp.write_all(&request).await.map_err(failed)?;
            match tcp.read_u8().await.map_err(failed)? {
                b'S' => {}
                b'N' => return Ok(Negotiated::Declined(tcp)),
                _ => return Err(Error::malformed()),
            }
        }
        let config = policy.config(&self.host.name).map_err(Error::Refused)?;
        // This name is only for SNI. The verifier has its own.
        let name = ServerName::try_from(self.host.name.clone()).unwrap_or_else(|_| address.ip().into());
        let stream = match TlsConnector::from(Arc::new(config)).connect(name, tcp).await {
            Ok(stream) => stream,
            Err(error) => {
                let reason = match error.downcast().map_err(failed)? {
                    rustls::Error::General(reason) => reason,
                    other => other.to_string(),
                };
                let text = format!("TLS with Postgres: {reason}. Check sslmode and sslrootcert");
                return Ok(Negotiated::Failed(Error::Refused(text)));
            }
        };
        let session = stream.get_ref().1;
        if policy.is_direct && session.alpn_protocol().is_none() {
            return Err(Error::malformed());
        }
        let hash = session.peer_certificates().and_then(|chain| Certificate::parse(chain.first()?)?.binding_hash());
        Ok(Negotiated::Tls(Box::new(stream), Channel::Tls(hash)))
    }

    /// Logs in, and checks that the server is of the wanted kind.
    async fn start(&self, socket: Box<dyn Socket>, channel: Channel) -> Result<Connection, Error> {
        let Source { user, database, options, login, target, .. } = self.source;
        let mut connection = Connection { socket, input: BytesMut::new() };
        let mut parameters = vec![("user", &**user), ("database", &**database)];
        // Postgres applies the options first, so that they cannot change the settings.
        parameters.extend(options.as_deref().map(|options| ("options", options)));
        parameters.extend(SETTINGS.iter().chain(self.settings));
        connection.send(|out| frontend::startup_message(parameters, out)).await?;
        login.log_in(&mut connection, &channel, user, self.password().as_deref()).await?;
        connection.rows().await?;
        if *target != Target::Any {
            let row = connection.row("SELECT pg_is_in_recovery(), current_setting('transaction_read_only')").await?;
            if row.get::<String>(0)? == "t" {
                return Err(self.unreachable("it is a replica, not the primary"));
            }
            if *target == Target::ReadWrite && row.get::<String>(1)? == "on" {
                return Err(self.unreachable("it is read-only"));
            }
        }
        Ok(connection)
    }

    fn password(&self) -> Option<String> {
        let Source { password, password_file: path, database, user, .. } = self.source;
        let port = self.host.port.to_string();
        password.clone().or_else(|| password_file::read(path.as_ref()?, [&self.host.name, &port, database, user]))
    }

    fn unreachable(&self, reason: impl std::fmt::Display) -> Error {
        Error::Unreachable(format!("cannot connect to Postgres at {}/{}: {reason}", self.host, self.source.database))
    }
}

async fn dial(source: &Source, address: SocketAddr) -> io::Result<TcpStream> {
    let tcp = TcpStream::connect(address).await?;
    tcp.set_nodelay(true)?;
    if let Some(keepalive) = &source.keepalive {
        let invalid = |error| io::Error::other(format!("cannot set the keepalives parameters: {error}"));
        SockRef::from(&tcp).set_tcp_keepalive(keepalive).map_err(invalid)?;
    }
    #[cfg(target_os = "linux")]
    if source.tcp_user_timeout.is_some() {
        SockRef::from(&tcp).set_tcp_user_timeout(source.tcp_user_timeout)?;
    }
    Ok(tcp)
}

/// One error with the texts of all. A refusal decides its kind, because it says what to change.
fn combine(mut errors: Vec<Error>) -> Error {
    errors.sort_by_key(|error| matches!(error, Error::Unreachable(_)));
    errors.dedup_by_key(|error| error.to_string());
    let combined = errors.into_iter().reduce(|all, mut next| annotate(all, &format!("also: {}", text(&mut next))));
    combined.unwrap_or_else(|| Error::Unreachable("the host of Postgres has no address".into()))
}

/// The same error, with its SQLSTATE, and a `note` in its text.
fn annotate(mut error: Error, note: &str) -> Error {
    text(&mut error).extend([" (", note, ")"]);
    error
}

fn text(error: &mut Error) -> &mut String {
    let (Error::Unreachable(text) | Error::Refused(text) | Error::Postgres { message: text, .. }) = error;
    text
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tcp_parameters_reach_the_socket() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let connect = async |query: &str| {
            let source = Source::parse(&format!("postgres://ada@db?{query}"), |_| None).unwrap();
            dial(&source, listener.local_addr().unwrap()).await.unwrap()
        };
        assert!(!SockRef::from(&connect("keepalives=0").await).keepalive().unwrap());
        let tcp = connect("keepalives_idle=7&keepalives_interval=8&keepalives_count=3&tcp_user_timeout=9000").await;
        let socket = SockRef::from(&tcp);
        assert_eq!((socket.keepalive().unwrap(), socket.tcp_keepalive_retries().unwrap()), (true, 3));
        let user_timeout = socket.tcp_user_timeout().map(Option::unwrap);
        let times = [socket.tcp_keepalive_time(), socket.tcp_keepalive_interval(), user_timeout];
        assert_eq!(times.map(|time| time.unwrap().as_secs()), [7, 8, 9]);
    }
}
