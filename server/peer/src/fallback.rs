//! Reaches a restarted peer at the IP address from which it has called, while its name does not lead there yet.
//! Resolvers cache the absence of a pod, and its former address, for up to half a minute.

use crate::names::resolve;
use larder_base::topology::HostPort;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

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

    /// The addresses of an advertised name, and then its fallback. The handshake decides who is there.
    pub async fn resolve(&self, advertised: &HostPort) -> io::Result<Vec<SocketAddr>> {
        let resolved = resolve(advertised).await;
        let known = self.0.lock().get(advertised).copied();
        let Some((caller, _)) = known.filter(|(_, since)| since.elapsed() < LIFETIME) else { return resolved };
        let (mut addresses, fallback) = (resolved.unwrap_or_default(), SocketAddr::new(caller, advertised.port));
        if !addresses.contains(&fallback) {
            addresses.push(fallback);
        }
        Ok(addresses)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_that_does_not_resolve_is_reached_at_its_callers_address() {
        let bound = SocketAddr::from(([127, 0, 0, 1], 7));
        // The resolver refuses a name with a null byte without asking a server.
        let (advertised, fallbacks) = (HostPort { host: "pod\0".into(), port: bound.port() }, Fallbacks::default());
        assert!(fallbacks.resolve(&advertised).await.is_err());
        fallbacks.note(&advertised, bound.ip());
        assert_eq!(fallbacks.resolve(&advertised).await.unwrap(), [bound]);
    }
}
