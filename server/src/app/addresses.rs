//! The addresses where a node listens, and those that it advertises.

use super::socket_only;
use futures::FutureExt;
use larder_base::topology::{HostPort, PEER_PORT_OFFSET};
use larder_cluster::rpc::own_address::Listening;
use larder_config::{SettingName, Settings, parse_host_port, setting};
use larder_frontend::net;
use larder_tools::{ExitError, failed, misconfigured};
use parking_lot::Mutex;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::Instant;

/// An address of the setting `bind`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Bind {
    address: IpAddr,
    /// Written with a leading `-`: it may be missing on this machine.
    optional: bool,
}

/// The ports and the sockets bound to them.
#[derive(Default)]
pub(super) struct BoundSockets {
    pub addresses: Vec<IpAddr>,
    pub client: Vec<TcpListener>,
    /// Listeners of `tls-port`.
    pub secure: Vec<TcpListener>,
    pub memcached: Vec<TcpListener>,
    pub cluster: Vec<TcpListener>,
    pub peer: Vec<TcpListener>,
    pub http: Vec<TcpListener>,
    /// The Unix socket. It is bound after the data directory was created, where it may be.
    pub unix: Option<net::Listener>,
}

/// The addresses that other nodes and clients are given.
#[derive(Debug, Clone)]
pub(super) struct AdvertisedAddresses {
    pub client: HostPort,
    pub cluster: HostPort,
    pub peer: HostPort,
}

/// Grace period before the warning: Kubernetes and similar systems publish a container's name some seconds after its
/// start.
const NAMING_TIME: Duration = Duration::from_secs(10);
const CHECK_PERIOD: Duration = Duration::from_secs(1);
/// Check interval once an address has been reported as unreachable.
const RECHECK_PERIOD: Duration = Duration::from_secs(10);

/// Advertised addresses at which the node cannot reach itself.
#[derive(Clone, Default)]
pub(super) struct Unreachable(Arc<Mutex<Vec<String>>>);

impl Unreachable {
    /// Checks that the node can connect to itself at the addresses that it advertises. This runs as soon as its sockets
    /// listen, before the node has joined a cluster: a wrong peer address may be why it cannot join.
    pub fn watch(advertised: AdvertisedAddresses, core: &Handle) -> Self {
        let this = Self::default();
        core.spawn(this.clone().check(advertised).boxed());
        this
    }

    async fn check(self, advertised: AdvertisedAddresses) {
        let AdvertisedAddresses { client, cluster, peer } = advertised;
        tokio::join!(
            self.check_one("advertise-client", client),
            self.check_one("advertise-cluster", cluster),
            self.check_one("advertise-peer", peer)
        );
    }

    /// Returns once the node has reached itself at this address.
    async fn check_one(&self, setting: &str, address: HostPort) {
        if address.port == 0 {
            // The node serves only its Unix socket.
            return;
        }
        let name = format!("{address} ({setting})");
        let begun = Instant::now();
        let mut is_reported = false;
        while let Err(reason) = larder_peer::connect(&address).await {
            if !is_reported && begun.elapsed() >= NAMING_TIME {
                is_reported = true;
                tracing::warn!(
                    setting,
                    %address,
                    %reason,
                    "this node cannot reach itself at an address that it advertises: others may not either"
                );
                self.0.lock().push(name.clone());
            }
            tokio::time::sleep(if is_reported { RECHECK_PERIOD } else { CHECK_PERIOD }).await;
        }
        if is_reported {
            tracing::info!(setting, %address, "this node reaches itself at the address that it advertises now");
            self.0.lock().retain(|other| *other != name);
        }
    }

    /// Names the addresses that failed, for the node's status.
    pub fn reason(&self) -> Option<String> {
        let addresses = self.0.lock();
        let all = addresses.join(", ");
        (!addresses.is_empty()).then(|| format!("it cannot reach itself at the advertised address {all}"))
    }
}

/// Distances of the other ports from the client port.
pub(super) const OFFSETS: [(SettingName, u16); 3] =
    [(setting!("cluster-port"), 1000), (setting!("peer-port"), PEER_PORT_OFFSET), (setting!("http-port"), 2000)];

/// Binds all ports, and records in the settings which they are.
pub(super) fn bind(settings: &Settings) -> Result<BoundSockets, ExitError> {
    if settings.is_socket_only() {
        return socket_only::bind(settings);
    }
    let binds = resolve(&settings.words(setting!("bind"))).map_err(misconfigured)?;
    let (addresses, client) =
        bind_port(&binds, setting!("port"), settings.number(setting!("port")) as u16).map_err(failed)?;
    note(settings, setting!("port"), &client).map_err(failed)?;
    let mut others = Vec::new();
    for (name, offset) in OFFSETS {
        let port = match settings.text(name) {
            Some(port) => port.parse().unwrap_or(0),
            // The system picked the client port, so ports at fixed distances from it need not be free.
            None if settings.was_picked(setting!("port")) => 0,
            None => (settings.number(setting!("port")) as u16)
                .checked_add(offset)
                .ok_or_else(|| {
                    format!("{name}: {} + {offset} is no port; set --{name}", settings.number(setting!("port")))
                })
                .map_err(misconfigured)?,
        };
        let (_, sockets) = bind_port(&binds, name, port).map_err(failed)?;
        note(settings, name, &sockets).map_err(failed)?;
        others.push(sockets);
    }
    let optional = |name| match settings.number(name) as u16 {
        0 => Ok(Vec::new()),
        port => bind_port(&binds, name, port).map(|(_, sockets)| sockets).map_err(failed),
    };
    let (secure, memcached) = (optional(setting!("tls-port"))?, optional(setting!("memcached-port"))?);
    let [cluster, peer, http] = others.try_into().map_err(|_| failed("three other ports"))?;
    Ok(BoundSockets { addresses, client, secure, memcached, cluster, peer, http, unix: None })
}

pub(super) fn note(settings: &Settings, name: SettingName, sockets: &[TcpListener]) -> Result<(), String> {
    let port = sockets.first().ok_or("nothing to bind")?.local_addr().map_err(|error| error.to_string())?.port();
    settings.record_actual(name, &port.to_string());
    Ok(())
}

pub(super) fn resolve(words: &[String]) -> Result<Vec<Bind>, String> {
    let mut binds = Vec::new();
    for word in words {
        let (name, optional) = word.strip_prefix('-').map_or((word.as_str(), false), |rest| (rest, true));
        let name = name.trim_start_matches('[').trim_end_matches(']');
        let addresses: Vec<IpAddr> = match name {
            "*" => vec![Ipv4Addr::UNSPECIFIED.into()],
            "::*" => vec![Ipv6Addr::UNSPECIFIED.into()],
            // The system would take `3` for 0.0.0.3.
            name if name.bytes().all(|byte| byte.is_ascii_digit()) => {
                return Err(format!("bind {name}: a number is no address"));
            }
            name => match name.parse() {
                Ok(address) => vec![address],
                Err(_) => match (name, 0).to_socket_addrs() {
                    Ok(found) => found.map(|address| address.ip()).collect(),
                    Err(_) if optional => Vec::new(),
                    Err(error) => return Err(format!("bind {name}: {error}")),
                },
            },
        };
        binds.extend(addresses.into_iter().map(|address| Bind { address, optional }));
    }
    binds.dedup();
    if binds.is_empty() {
        return Err("bind: no address to listen on".into());
    }
    Ok(binds)
}

/// Attempts to find an ephemeral port that is free on all bind addresses.
const PICKS_MAX: u32 = 100;

/// Binds `port` on every address; port 0 picks one that is then the same on all of them.
pub(super) fn bind_port(
    binds: &[Bind],
    name: impl std::fmt::Display,
    port: u16,
) -> Result<(Vec<IpAddr>, Vec<TcpListener>), String> {
    let mut picks = 1;
    loop {
        match bind_all(binds, port) {
            Err((_, error)) if port == 0 && error.kind() == io::ErrorKind::AddrInUse && picks < PICKS_MAX => picks += 1,
            Err((address, error)) => return Err(format!("cannot listen on {address} ({name}): {error}")),
            Ok((_, sockets)) if sockets.is_empty() => {
                return Err(format!(
                    "cannot listen on port {port} ({name}): this machine has none of the addresses of bind"
                ));
            }
            Ok(bound) => return Ok(bound),
        }
    }
}

/// Binds `port` on every address, except for optional ones that this machine does not have. On failure, returns the
/// address too.
fn bind_all(binds: &[Bind], mut port: u16) -> Result<(Vec<IpAddr>, Vec<TcpListener>), (SocketAddr, io::Error)> {
    let (mut addresses, mut sockets) = (Vec::new(), Vec::new());
    for bind in binds {
        let address = SocketAddr::new(bind.address, port);
        match net::bind(address).and_then(|socket| Ok((socket.local_addr()?.port(), socket))) {
            Ok((bound, socket)) => {
                port = bound;
                addresses.push(bind.address);
                sockets.push(socket);
            }
            Err(error) if bind.optional && is_missing(&error) => {}
            Err(error) => return Err((address, error)),
        }
    }
    Ok((addresses, sockets))
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::AddrNotAvailable | io::ErrorKind::Unsupported)
        || error.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error())
}

/// Where the node listens. Without a cluster secret no other machine can join, so nothing corrects the first guess.
pub(super) fn listening(settings: &Settings, addresses: &[IpAddr], has_secret: bool) -> Listening {
    let ports = [setting!("port"), setting!("cluster-port"), setting!("peer-port")];
    let advertised = [setting!("advertise-client"), setting!("advertise-cluster"), setting!("advertise-peer")];
    Listening {
        addresses: addresses.to_vec(),
        ports: ports.map(|name| settings.number(name) as u16).to_vec(),
        detects: advertised.map(|name| has_secret && settings.text(name).is_none()),
    }
}

/// The addresses to advertise at first: those that were set, else a guess, which other nodes may correct.
pub(super) fn advertise(settings: &Settings, addresses: &[IpAddr]) -> AdvertisedAddresses {
    let host = Listening { addresses: addresses.to_vec(), ..Listening::default() }.guess().to_string();
    let one = |name: SettingName, port: SettingName| {
        let port = settings.number(port) as u16;
        settings
            .text(name)
            .and_then(|text| parse_host_port(&text))
            .unwrap_or_else(|| HostPort { host: host.clone(), port })
    };
    AdvertisedAddresses {
        client: one(setting!("advertise-client"), setting!("port")),
        cluster: one(setting!("advertise-cluster"), setting!("cluster-port")),
        peer: one(setting!("advertise-peer"), setting!("peer-port")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> Settings {
        let pairs: Vec<_> = pairs.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        Settings::load(None, &pairs).unwrap()
    }

    #[test]
    fn picked_ports_are_recorded_and_advertised() {
        let settings = settings(&[("port", "0"), ("bind", "127.0.0.1 -2001:db8::77")]);
        let bound = bind(&settings).unwrap();
        assert_eq!((bound.addresses.len(), bound.client.len(), bound.peer.len()), (1, 1, 1));
        let port = bound.client[0].local_addr().unwrap().port();
        assert_eq!(settings.number(setting!("port")), u64::from(port));
        assert_ne!(settings.number(setting!("cluster-port")), 0);
        let advertised = advertise(&settings, &bound.addresses);
        assert_eq!(advertised.client, HostPort { host: "127.0.0.1".into(), port });
        let taken = self::settings(&[("port", &port.to_string())]);
        let error = bind(&taken).err().unwrap();
        assert!(error.reason.contains(&format!("cannot listen on 127.0.0.1:{port} (port)")), "{}", error.reason);
    }

    /// `localhost` may resolve to either of the two.
    #[test]
    fn both_loopback_addresses_are_bound_unless_one_is_missing() {
        let has_ipv6 = TcpListener::bind("[::1]:0").is_ok();
        let settings = settings(&[("port", "0")]);
        let bound = bind(&settings).unwrap();
        assert_eq!(bound.addresses.len(), 1 + usize::from(has_ipv6));
        assert_eq!(advertise(&settings, &bound.addresses).client.host, "127.0.0.1");
        for sockets in [bound.client, bound.cluster, bound.peer, bound.http] {
            let ports: Vec<u16> = sockets.iter().map(|socket| socket.local_addr().unwrap().port()).collect();
            assert_eq!(ports.len(), bound.addresses.len());
            assert!(ports.iter().all(|port| *port == ports[0]), "{ports:?}");
        }
    }

    #[test]
    fn a_port_that_is_picked_is_free_on_all_addresses() {
        let binds = resolve(&["127.0.0.1".into(), "127.0.0.2".into()]).unwrap();
        // The system picks a port that is free on the first address; many of those are taken on the second.
        let _taken: Vec<_> = (0..500).filter_map(|_| TcpListener::bind("127.0.0.2:0").ok()).collect();
        for _ in 0..200 {
            assert_eq!(bind_port(&binds, setting!("port"), 0).unwrap().1.len(), 2);
        }
    }

    #[test]
    fn explicit_addresses_win_and_invalid_ones_are_refused() {
        let settings = settings(&[("advertise-cluster", "cache.example:7000"), ("port", "7777")]);
        let advertised = advertise(&settings, &["0.0.0.0".parse().unwrap()]);
        assert_eq!(advertised.cluster.to_string(), "cache.example:7000");
        assert!(!advertised.client.host.is_empty() && advertised.client.host != "0.0.0.0");
        assert!(resolve(&[]).is_err());
        assert_eq!(resolve(&["3".into()]), Err("bind 3: a number is no address".into()));
        assert_eq!(resolve(&["-nosuchhost.invalid".into(), "::1".into()]).unwrap().len(), 1);
    }
}
