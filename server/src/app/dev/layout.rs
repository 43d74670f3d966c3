//! The command line of `larder dev`, and the flags that it gives to each node.

use crate::app::addresses::{self, OFFSETS};
use clap::{Arg, ArgMatches, Command, value_parser};
use larder_base::topology::HostPort;
use larder_config::{INPUT, Kind, SETTINGS, Settings, explicit, parse_host_port, serve_flags, setting};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

/// Seconds that each node waits for its stop permit. All nodes stop together, so only the first gets one, and the
/// others would wait in vain.
const GRACE_SECONDS: &str = "1";
/// Ports that a node can do without. They are checked only if they are set.
const OPTIONAL_PORTS: [&str; 4] = ["tls-port", "replica-port", "sentinel-port", "memcached-port"];

pub(in crate::app) fn command() -> Command {
    let nodes = Arg::new("nodes").long("nodes").value_name("N").default_value("3").help("Nodes");
    let settings = serve_flags().filter(|flag| flag.get_id() != INPUT).map(|flag| match flag.get_id().as_str() {
        "port" => flag.help("Client port of the first node; the others follow [default: 6379]"),
        "data-dir" => {
            flag.help("Keep the nodes' data directories and logs here [default: a temporary one, removed at the end]")
        }
        "replicas" | "maxmemory" | "persist" | "requirepass" | "memcached-port" => flag,
        _ => flag.hide(true),
    });
    Command::new("dev")
        .about("Start a cluster on this machine, to try things out")
        .after_help(
            "Every setting of larder serve is a flag here too, and applies to all nodes. A port is that of the first \
             node; the others follow.\n\nSIGUSR1 restarts the nodes that have ended.",
        )
        .args_override_self(true)
        .arg(nodes.value_parser(value_parser!(u16).range(1..=32)))
        .args(settings)
}

/// The ports of one node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ports {
    pub client: u16,
    pub cluster: u16,
    pub peer: u16,
    pub http: u16,
    pub memcached: Option<u16>,
}

/// The nodes to start.
pub(super) struct Layout {
    pub nodes: u16,
    /// The settings as they were given.
    pub settings: Settings,
    given: Vec<(String, String)>,
    /// The first node's ports, by their settings: the four that are always open, then the optional ones.
    ports: Vec<(String, u16)>,
}

impl Layout {
    /// Checks the settings, so that no node starts with a wrong one.
    pub fn new(matches: &ArgMatches) -> Result<Self, String> {
        let nodes = matches.get_one::<u16>("nodes").copied().unwrap_or(3);
        let given = explicit(matches)?;
        let settings = Settings::load(None, &given).map_err(|error| error.to_string())?;
        let client = settings.number(setting!("port"));
        let mut ports = vec![("port".to_owned(), client)];
        for (name, offset) in OFFSETS {
            let port = settings.text(name).map_or(client + u64::from(offset), |_| settings.number(name));
            ports.push((SETTINGS[name.index()].name.to_owned(), port));
        }
        let optional = OPTIONAL_PORTS.map(|name| Some((name.to_owned(), settings.find(name)?.parse().ok()?)));
        ports.extend(optional.into_iter().flatten().filter(|(_, port)| *port != 0));
        let checked = ports.into_iter().map(|(name, port)| match u16::try_from(port) {
            Ok(port @ 1..) if port.checked_add(nodes - 1).is_some() => Ok((name, port)),
            _ => {
                Err(format!("{name} {port}: the ports of all nodes must be from 1 to 65535. Choose others with --port"))
            }
        });
        Ok(Self { nodes, ports: checked.collect::<Result<_, _>>()?, settings, given })
    }

    pub fn ports(&self, index: u16) -> Ports {
        let [client, cluster, peer, http] = [0, 1, 2, 3].map(|at| self.ports[at].1 + index);
        let memcached = self.ports.iter().find(|(name, _)| name == "memcached-port").map(|(_, first)| first + index);
        Ports { client, cluster, peer, http, memcached }
    }

    /// Checks all ports before any node is started, so that a cluster never starts by half. Returns an address at
    /// which this machine reaches the nodes.
    pub fn check_free(&self) -> Result<IpAddr, String> {
        let binds = addresses::resolve(&self.settings.words(setting!("bind")))?;
        let (mut held, mut host) = (Vec::new(), IpAddr::from(Ipv4Addr::LOCALHOST));
        for (index, (name, first)) in (0..self.nodes).flat_map(|index| self.ports.iter().map(move |port| (index, port)))
        {
            let (bound, sockets) = addresses::bind_port(&binds, format!("{name} of a node"), first + index)
                .map_err(|error| format!("{error}. Choose other ports with --{name}"))?;
            // Until the end, so that two nodes with the same port are found too.
            held.push(sockets);
            host = bound.first().copied().unwrap_or(host);
        }
        Ok(match host {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            host => host,
        })
    }

    /// The flags of `larder serve` for a node. The nodes reach each other at `host`.
    pub fn flags(&self, index: u16, host: IpAddr, directory: &Path) -> Vec<String> {
        let data_dir = directory.join(format!("node-{}", self.ports(index).client));
        let mut own: Vec<_> =
            self.ports.iter().map(|(name, port)| (name.as_str(), (port + index).to_string())).collect();
        own.push(("data-dir", data_dir.display().to_string()));
        for row in SETTINGS.iter().filter(|row| row.kind == Kind::HostPort) {
            if let Some(at) = self.settings.find(row.name).as_deref().and_then(parse_host_port) {
                own.push((row.name, HostPort { port: at.port.saturating_add(index), ..at }.to_string()));
            }
        }
        if let Some(path) = self.settings.text(setting!("unixsocket")).filter(|_| index > 0) {
            own.push(("unixsocket", format!("{path}.{}", index + 1)));
        }
        // With the whole list, the first node also rejoins if it has lost its directory.
        if self.nodes > 1 && !self.settings.is_given(setting!("join")) {
            own.extend(
                (0..self.nodes).map(|other| ("join", SocketAddr::new(host, self.ports(other).peer).to_string())),
            );
        }
        if !self.settings.is_given(setting!("shutdown-grace")) {
            own.push(("shutdown-grace", GRACE_SECONDS.to_owned()));
        }
        // By default, only this machine reaches the nodes.
        let is_local = !self.settings.is_given(setting!("bind")) && !self.settings.has_redis_defaults();
        for name in [setting!("http-keys"), setting!("http-commands")] {
            if is_local && !self.settings.is_given(name) {
                own.push((SETTINGS[name.index()].name, "yes".to_owned()));
            }
        }
        let given = self.given.iter().filter(|(name, _)| own.iter().all(|(replaced, _)| replaced != name));
        let all =
            given.map(|(name, value)| (name.as_str(), value)).chain(own.iter().map(|(name, value)| (*name, value)));
        all.map(|(name, value)| format!("--{name}={value}")).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn layout(line: &str) -> Result<Layout, String> {
        Layout::new(&command().get_matches_from(format!("dev {line}").split(' ')))
    }

    #[test]
    fn settings_reach_every_node_and_addresses_differ() {
        let line = "--port 7000 --http-port 80 --dir d --maxmemory 1gb --shutdown-grace 9 --unixsocket s --advertise-client a:1";
        let layout = layout(line).unwrap();
        let flags = |index| layout.flags(index, Ipv4Addr::LOCALHOST.into(), Path::new("d")).join(" ") + " ";
        let second = "port=7001 cluster-port=8001 peer-port=17001 http-port=81 data-dir=d/node-7001 maxmemory=1gb \
                      shutdown-grace=9 unixsocket=s.2 advertise-client=a:2 join=127.0.0.1:17000 join=127.0.0.1:17001 \
                      join=127.0.0.1:17002 http-keys=yes http-commands=yes";
        assert!(second.split(' ').all(|flag| flags(1).contains(&format!("--{flag} "))), "{}", flags(1));
        assert_eq!(flags(1).matches("--").count(), second.split(' ').count());
        assert!(flags(0).contains("--unixsocket=s ") && flags(0).matches("--join").count() == 3);
    }

    #[test]
    fn wrong_settings_and_taken_ports_are_named() {
        for (line, name) in [("--port 55534", "peer-port"), ("--port 0", "port 0"), ("--replicas 9", "replicas")] {
            assert!(layout(line).err().unwrap().contains(name), "{line}");
        }
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        let line = format!("--nodes 1 --port {port} --cluster-port {port} --peer-port {port} --http-port {port}");
        let error = layout(&line).unwrap().check_free().unwrap_err();
        assert!(error.contains(&format!("{port} (port of a node)")), "{error}");
    }
}
