//! What clients of Redis Sentinel learn from this node, and which commands the Sentinel port offers.
//!
//! Every node serves every key, so the "master" is only the node that all nodes currently recommend: the *named node*.
//! The program elects it and publishes a [`View`] here, from which the SENTINEL command answers.

use crate::client::PortKind;
use larder_base::ids::{NodeName, NodeNo};
use larder_base::topology::HostPort;
use larder_config::{Settings, setting};
use parking_lot::{Mutex, RwLock};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// After this time without a report, a node counts as down.
pub const DOWN_AFTER_MS: u64 = 1200;
/// How long a stopping node waits for another one to be named.
pub const HANDOFF_MS_MAX: u64 = 2000;
/// Longest master name that is remembered, and longest channel or pattern on the Sentinel port.
pub const NAME_BYTES_MAX: usize = 128;
/// Most subscriptions of a connection to the Sentinel port.
pub const SUBSCRIPTIONS_MAX: usize = 32;
/// Longest command on the Sentinel port.
pub const COMMAND_BYTES_MAX: usize = 2048;
/// The channel on which StackExchange.Redis listens for a change of roles or slots, at every server.
pub const RECONFIGURE_CHANNEL: &str = "__Booksleeve_MasterChanged";
/// How many of the master names that clients have asked for are remembered.
const NAMES_MAX: usize = 32;

/// The commands of the Sentinel port, besides SENTINEL. None of them reveals or changes data, settings or other
/// connections.
const COMMANDS: [&str; 21] = [
    "auth",
    "hello",
    "quit",
    "reset",
    "ping",
    "info",
    "role",
    "subscribe",
    "psubscribe",
    "unsubscribe",
    "punsubscribe",
    "client|id",
    "client|getname",
    "client|setname",
    "client|setinfo",
    "client|info",
    "client|capa",
    "client|reply",
    "client|tracking",
    "client|no-evict",
    "client|no-touch",
];

/// Whether the Sentinel port has the command with this full name.
pub fn offers(command: &str) -> bool {
    command.starts_with("sentinel|") || COMMANDS.contains(&command)
}

/// A node, as Sentinel clients see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    pub no: NodeNo,
    pub id: NodeName,
    /// Advertised client address.
    pub client: HostPort,
    /// Advertised address of its Sentinel port, if it has one.
    pub sentinel: Option<HostPort>,
    /// Whether it is unreachable, or has not begun to serve.
    pub is_down: bool,
    /// Whether it still serves, but wants no new clients.
    pub is_leaving: bool,
    /// Boot time of its last report.
    pub heard_boot_ms: u64,
}

/// The cluster at one moment, as Sentinel clients see it.
#[derive(Debug, Clone, Default)]
pub struct View {
    pub me: NodeNo,
    /// The members, this node included.
    pub nodes: Vec<Instance>,
    /// `None` while this node is cut off, or knows no node that serves.
    pub named: Option<NodeNo>,
    /// Grows whenever another node is named.
    pub epoch: u64,
    /// Boot time at which that last happened.
    pub switched_boot_ms: u64,
    /// How many nodes have to agree that a node is down.
    pub quorum: usize,
    /// Whether any node still names this one, although another could take its place.
    pub may_hand_off: bool,
    /// Boot time from which the view is too old to be used, as after the process was frozen.
    pub expires_boot_ms: u64,
}

impl View {
    /// The named node.
    pub fn master(&self) -> Option<&Instance> {
        self.nodes.iter().find(|node| Some(node.no) == self.named)
    }

    /// All nodes but the named one.
    pub fn replicas(&self) -> impl Iterator<Item = &Instance> {
        self.nodes.iter().filter(|node| Some(node.no) != self.named)
    }

    /// The other nodes, at the kind of port that the client has used here: its credentials may be valid only there.
    pub fn sentinels(&self, port: PortKind) -> impl Iterator<Item = (&Instance, &HostPort)> {
        self.nodes.iter().filter(|node| node.no != self.me).filter_map(move |node| match port {
            PortKind::Sentinel => Some((node, node.sentinel.as_ref()?)),
            PortKind::Client | PortKind::Cluster | PortKind::Replica => Some((node, &node.client)),
        })
    }
}

/// A node's state as a Sentinel.
#[derive(Debug, Default)]
pub struct Sentinel {
    view: RwLock<Arc<View>>,
    /// The master names that clients have asked for, the latest first.
    names: Mutex<Vec<String>>,
    /// The client address of the node that was named last, unless that is this one.
    other_master: Mutex<Option<HostPort>>,
    /// Whether a client has used this Sentinel that tells the master from the replicas by their roles.
    pub has_role_reader: AtomicBool,
}

impl Sentinel {
    /// The current view, or an empty one if that has expired.
    pub fn view(&self) -> Arc<View> {
        let view = Arc::clone(&self.view.read());
        if larder_base::clock::boot_ms() < view.expires_boot_ms { view } else { Arc::default() }
    }

    pub fn set_view(&self, view: Arc<View>) {
        // Between two named nodes the roles stay. Otherwise every node would call itself the master for a moment.
        if let Some(master) = view.master() {
            *self.other_master.lock() = (master.no != view.me).then(|| master.client.clone());
        }
        *self.view.write() = view;
    }

    /// Whether another node was named last.
    pub fn is_replica(&self) -> bool {
        self.other_master.lock().is_some()
    }

    /// Remembers a master name: clients ignore events that do not carry the one that they use. Events are words with
    /// spaces between them, so they cannot carry every name.
    pub fn remember(&self, name: &[u8]) {
        let is_word = |name: &&str| !name.contains(|letter: char| letter.is_whitespace() || letter.is_control());
        let name = std::str::from_utf8(name).ok().filter(|name| (1..=NAME_BYTES_MAX).contains(&name.len()));
        let Some(name) = name.filter(is_word) else { return };
        let mut names = self.names.lock();
        names.retain(|other| other != name);
        names.truncate(NAMES_MAX - 1);
        names.insert(0, name.to_owned());
    }

    /// Remembers the names that another node knows, as far as there is room.
    pub fn learn(&self, theirs: &[String]) {
        let mut names = self.names.lock();
        for name in theirs {
            if names.len() < NAMES_MAX && name.len() <= NAME_BYTES_MAX && !names.contains(name) {
                names.push(name.clone());
            }
        }
    }

    /// The remembered names. There are none as long as no Sentinel client has used the cluster.
    pub fn names(&self) -> Vec<String> {
        self.names.lock().clone()
    }
}

/// The named node's address, if this node is to report itself as its replica in ROLE and INFO.
pub fn reported_master(sentinel: &Sentinel, settings: &Settings) -> Option<HostPort> {
    reports_roles(settings).then(|| sentinel.other_master.lock().clone())?
}

/// Whether only the named node calls itself the master.
pub fn reports_roles(settings: &Settings) -> bool {
    settings.get(setting!("sentinel-replica-role")) == "slave"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_bounded_and_fit_into_events() {
        let sentinel = Sentinel::default();
        for name in [&b"two words"[..], b"line\n", b"", b"\xff", &[b'x'; NAME_BYTES_MAX + 1]] {
            sentinel.remember(name);
        }
        assert!(sentinel.names().is_empty());
        for number in 0..100 {
            sentinel.remember(format!("name-{number}").as_bytes());
            sentinel.remember(b"shop");
        }
        sentinel.learn(&["elsewhere".into()]);
        assert_eq!(sentinel.names().len(), NAMES_MAX);
        assert_eq!(sentinel.names()[..2], ["shop", "name-99"]);
    }

    #[test]
    fn an_expired_view_names_no_node() {
        let sentinel = Sentinel::default();
        for (expires_boot_ms, named) in [(u64::MAX, Some(NodeNo(1))), (0, None)] {
            sentinel.set_view(Arc::new(View { named: Some(NodeNo(1)), expires_boot_ms, ..View::default() }));
            assert_eq!(sentinel.view().named, named);
        }
    }
}
