//! Reaches a restarted peer at the IP address from which it has called, while its name does not lead there yet.
//! Resolvers cache the absence of a pod, and its former address, for up to half a minute.

use crate::handshake::HandshakeError;
use larder_base::topology::HostPort;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};
use tokio::net::TcpStream;

/// How long a caller's address is tried.
const LIFETIME: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(crate) struct Fallbacks(Mutex<BTreeMap<HostPort, (IpAddr, Instant)>>);

impl Fallbacks {
    pub fn note(&self, advertised: &HostPort, caller: IpAddr) {
        let mut all = self.0.lock();
        all.retain(|_, (_, since)| since.elapsed() < LIFETIME);
        if advertised.host.parse::<IpAddr>().is_err() {
            all.insert(advertised.clone(), (caller, Instant::now()));
        }
    }

    /// Connects to an advertised address, or else to its fallback. The handshake decides who is there.
    pub async fn connect(&self, advertised: &HostPort) -> Result<TcpStream, HandshakeError> {
        let error = match crate::connect(advertised).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        let known = self.0.lock().get(advertised).copied();
        let Some((caller, _)) = known.filter(|(_, since)| since.elapsed() < LIFETIME) else { return Err(error) };
        crate::connect(&HostPort { host: caller.to_string(), port: advertised.port }).await.or(Err(error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_that_does_not_resolve_is_reached_at_its_callers_address() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let bound = listener.local_addr().unwrap();
        // The resolver refuses a name with a null byte without asking a server.
        let (advertised, fallbacks) = (HostPort { host: "pod\0".into(), port: bound.port() }, Fallbacks::default());
        assert!(fallbacks.connect(&advertised).await.is_err());
        fallbacks.note(&advertised, bound.ip());
        assert_eq!(fallbacks.connect(&advertised).await.unwrap().peer_addr().unwrap(), bound);
    }
}
