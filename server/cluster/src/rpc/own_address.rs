//! Finds the address at which other machines reach this node, unless `advertise-*` names it.
//!
//! | The node | advertises |
//! |-|-|
//! | joins | its end of the connection to the seed |
//! | founds a cluster | a guess, and then the address at which the first other machine reaches it |
//! | restarts | its recorded address if the machine still has it, else its end of the route to the others |
//!
//! The host name plays no part: many systems resolve it to a loopback address.

use if_addrs::Interface;
use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use larder_metadata::{MetadataState, NodeRecord};
use larder_peer::Route;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// Addresses reserved for documentation, to which only a default route leads.
const FAR_AWAY: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// Where a node listens.
#[derive(Debug, Clone, Default)]
pub struct Listening {
    /// The bound addresses, wildcards included.
    pub addresses: Vec<IpAddr>,
    /// The ports for clients and for peers.
    pub ports: Vec<u16>,
    /// Whether the node chooses the host of its client, cluster and peer address: false for one that is configured.
    pub detects: [bool; 3],
}

impl Listening {
    /// The host to advertise as long as no other node is known.
    pub fn guess(&self) -> IpAddr {
        let routed = FAR_AWAY.into_iter().filter_map(source_towards);
        let mut attached: Vec<IpAddr> = interfaces().iter().filter(|one| one.is_oper_up()).map(Interface::ip).collect();
        attached.sort_by_key(IpAddr::is_ipv6);
        self.choose(routed.chain(attached))
    }

    /// The first usable address among those that are bound and those of the `machine`; loopback if there is none.
    fn choose(&self, machine: impl Iterator<Item = IpAddr>) -> IpAddr {
        let usable = self.addresses.iter().copied().chain(machine).find(|address| self.can_advertise(*address));
        usable.unwrap_or_else(|| match self.addresses.first() {
            Some(address) if !address.is_unspecified() => *address,
            Some(IpAddr::V6(_)) => Ipv6Addr::LOCALHOST.into(),
            _ => Ipv4Addr::LOCALHOST.into(),
        })
    }

    /// Whether the node accepts connections at `address`, which is one of this machine.
    fn accepts_at(&self, address: IpAddr) -> bool {
        let covers = |bound: &IpAddr| bound.is_unspecified() && bound.is_ipv4() == address.is_ipv4();
        self.addresses.iter().any(|bound| *bound == address || covers(bound))
    }

    /// Whether other machines can reach the node at `address`, which is one of this machine.
    pub(crate) fn can_advertise(&self, address: IpAddr) -> bool {
        !address.is_loopback() && !address.is_unspecified() && !is_scoped(address) && self.accepts_at(address)
    }

    /// Puts `host` into those of the client, cluster and peer address that are not configured, if it is usable.
    pub(crate) fn adopt(&self, host: IpAddr, addresses: [&mut HostPort; 3]) {
        for (address, detects) in addresses.into_iter().zip(self.detects) {
            if detects && self.can_advertise(host) {
                address.host = host.to_string();
            }
        }
    }

    /// The host that the node has advertised so far, if it is still usable.
    pub(crate) fn kept(&self, record: &NodeRecord) -> Option<IpAddr> {
        let recorded = [&record.client, &record.cluster, &record.peer].into_iter().zip(self.detects);
        let mut hosts = recorded.rev().filter(|(_, detects)| *detects).filter_map(|(at, _)| at.host.parse().ok());
        hosts.find(|host| self.can_advertise(*host) && is_local(*host))
    }

    /// Whether this node is at `address`, which is one of those of `seed`.
    pub(crate) fn is_at(&self, seed: &HostPort, address: IpAddr) -> bool {
        // Debian resolves the machine's own name to 127.0.1.1, where a node need not listen.
        let is_own_name =
            address.is_loopback() && !is_loopback(seed) && !self.addresses.iter().any(IpAddr::is_loopback);
        self.ports.contains(&seed.port) && is_local(address) && (self.accepts_at(address) || is_own_name)
    }

    /// The addresses of a name at which a node like this one listens: those in its families, unless that leaves none.
    pub(crate) fn select_reachable(&self, mut resolved: Vec<SocketAddr>) -> Vec<SocketAddr> {
        let is_like_own = |address: &SocketAddr| {
            !is_scoped(address.ip()) && self.addresses.iter().any(|bound| bound.is_ipv4() == address.is_ipv4())
        };
        if resolved.iter().any(is_like_own) {
            resolved.retain(is_like_own);
        }
        resolved.sort_unstable();
        resolved.dedup();
        resolved
    }
}

/// Whether an address means nothing without the name of an interface.
fn is_scoped(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

fn interfaces() -> Vec<Interface> {
    if_addrs::get_if_addrs().unwrap_or_default()
}

/// Whether `address` is one of this machine.
pub(crate) fn is_local(address: IpAddr) -> bool {
    address.is_loopback()
        || source_towards(address) == Some(address)
        || interfaces().iter().any(|interface| interface.ip() == address)
}

/// The address from which this machine reaches `target`. Nothing is sent: connecting a datagram socket only chooses a
/// route.
pub(crate) fn source_towards(target: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect((target, 9)).ok()?;
    socket.local_addr().ok().map(|address| address.ip())
}

/// Whether `address` leads every machine to itself.
pub(crate) fn is_loopback(address: &HostPort) -> bool {
    let literal = address.host.parse::<IpAddr>().map(|host| host.to_canonical());
    literal.map_or(address.host.eq_ignore_ascii_case("localhost"), |host| host.is_loopback() || host.is_unspecified())
}

/// Fails if this node advertises a loopback `peer` address, and `route` leads to another machine.
pub(crate) fn check_reachable(peer: &HostPort, route: Route) -> Result<(), String> {
    if !is_loopback(peer) || is_local(route.remote) {
        return Ok(());
    }
    let (Route { local, remote }, any) = (route, if route.local.is_ipv4() { "0.0.0.0" } else { "::" });
    Err(format!(
        "this node would advertise the loopback address {peer} to {remote}, which is another machine. Start it with \
         --bind {any} or --bind {local} and the cluster secret, and with no loopback address in --advertise-peer"
    ))
}

/// The members that have not left.
fn members(state: &MetadataState) -> impl Iterator<Item = &NodeRecord> {
    state.nodes.values().filter(|node| !node.state.is_gone())
}

/// Whether all members are known to run on the machine of this one, `me`.
pub(crate) fn is_on_one_machine(state: &MetadataState, me: NodeNo) -> bool {
    members(state).all(|node| node.no == me || is_loopback(&node.peer) || node.peer.host.parse().is_ok_and(is_local))
}

/// Fails if admitting a new node, which connects from `origin` and advertises `peer`, would give a loopback address to
/// another machine.
pub(crate) fn check_newcomer(state: &MetadataState, peer: &HostPort, origin: IpAddr) -> Result<(), String> {
    let peers: Vec<&HostPort> = members(state).map(|node| &node.peer).collect();
    judge_newcomer(&peers, peer, origin, &is_local)
}

fn judge_newcomer(
    members: &[&HostPort],
    peer: &HostPort,
    origin: IpAddr,
    is_local: &dyn Fn(IpAddr) -> bool,
) -> Result<(), String> {
    if let Some(member) = members.iter().find(|member| is_loopback(member) && !is_local(origin)) {
        return Err(format!(
            "a member advertises the loopback address {member}, which another machine cannot reach. Restart that \
             member with --bind 0.0.0.0, or remove it"
        ));
    }
    let is_elsewhere = |member: &HostPort| member.host.parse().is_ok_and(|host| !is_local(host));
    match members.iter().find(|member| is_loopback(peer) && is_elsewhere(member)) {
        Some(member) => Err(format!(
            "it advertises the loopback address {peer}, which the member at {member} cannot reach. Start it with \
             --bind 0.0.0.0"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ips(words: &str) -> Vec<IpAddr> {
        words.split_whitespace().map(|word| word.parse().unwrap()).collect()
    }

    fn listening(bind: &str) -> Listening {
        Listening { addresses: ips(bind), ports: vec![1], detects: [true, false, true] }
    }

    fn at(host: &str) -> HostPort {
        HostPort { host: host.into(), port: 1 }
    }

    #[test]
    fn loopback_is_the_last_choice() {
        for (bind, machine, expected) in [
            ("127.0.0.1 ::1", "10.0.0.1", "127.0.0.1"),
            ("127.0.0.1 10.0.0.2", "10.0.0.1 10.0.0.2", "10.0.0.2"),
            ("0.0.0.0", "127.0.0.1 fd00::1 10.0.0.1", "10.0.0.1"),
            ("::", "10.0.0.1 fe80::1 fd00::1", "fd00::1"),
            ("0.0.0.0 ::", "", "127.0.0.1"),
            ("::", "10.0.0.1", "::1"),
        ] {
            assert_eq!(listening(bind).choose(ips(machine).into_iter()).to_string(), expected, "{bind}");
        }
    }

    #[test]
    fn only_usable_hosts_replace_only_detected_ones() {
        let [mut client, mut cluster, mut peer] = ["a", "b", "c"].map(at);
        for host in ips("10.0.0.2 127.0.0.1 10.0.0.3") {
            listening("127.0.0.1 10.0.0.2").adopt(host, [&mut client, &mut cluster, &mut peer]);
        }
        assert_eq!([client, cluster, peer], ["10.0.0.2", "b", "10.0.0.2"].map(at));
    }

    #[test]
    fn a_node_recognizes_itself_among_the_seeds() {
        assert!(listening("0.0.0.0").is_at(&at("cache-1"), ips("127.0.1.1")[0]));
        assert!(listening("10.0.0.1").is_at(&at("cache-1"), ips("127.0.1.1")[0]));
        assert!(!listening("127.0.0.2").is_at(&at("cache-1"), ips("127.0.0.3")[0]));
        assert!(!listening("10.0.0.1").is_at(&at("localhost"), ips("127.0.0.1")[0]));
        assert!(!listening("0.0.0.0").is_at(&HostPort { port: 2, ..at("localhost") }, ips("127.0.0.1")[0]));
    }

    #[test]
    fn a_name_stands_for_its_addresses_in_the_families_of_the_node() {
        let sockets = |words| ips(words).into_iter().map(|ip| SocketAddr::new(ip, 1)).collect::<Vec<_>>();
        for (bind, resolved, expected) in [
            ("0.0.0.0", "fd00::1 10.0.0.2 10.0.0.1 10.0.0.2", "10.0.0.1 10.0.0.2"),
            ("0.0.0.0 ::", "fe80::1 fd00::1 10.0.0.1", "10.0.0.1 fd00::1"),
            ("0.0.0.0", "fd00::1", "fd00::1"),
        ] {
            assert_eq!(listening(bind).select_reachable(sockets(resolved)), sockets(expected), "{bind}");
        }
    }

    #[test]
    fn no_loopback_address_reaches_another_machine() {
        let is_local = |address: IpAddr| address.is_loopback() || address == ips("10.0.0.1")[0];
        for (member, peer, origin, is_admitted) in [
            ("127.0.0.1", "127.0.0.1", "127.0.0.1", true),
            ("10.0.0.1", "localhost", "10.0.0.1", true),
            ("10.0.0.1", "10.0.0.2", "10.0.0.2", true),
            ("::1", "10.0.0.2", "10.0.0.2", false),
            ("10.0.0.2", "127.0.0.1", "127.0.0.1", false),
        ] {
            let judged = judge_newcomer(&[&at(member)], &at(peer), ips(origin)[0], &is_local);
            assert_eq!(judged.is_ok(), is_admitted, "{member} {peer} {origin}");
        }
    }
}
