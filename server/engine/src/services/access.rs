//! Authentication, and the enforcement of changed permissions on a node's connections.

use super::client_line::describe;
use crate::acl::Call;
use crate::acl::denials::{Denial, Origin, Reason};
use crate::acl::user::{DEFAULT, User, digest};
use crate::bus::message::Topic;
use crate::client::{Client, PortKind, Unblock};
use crate::node::session::Session;
use crate::node::{Clients, NodePort};
use crate::spec::lookup::Lookup;
use crate::tracking::Mode;
use larder_base::clock;
use larder_base::ids::{ClientId, DatabaseNo, UserNo};
use larder_base::users::Users;
use larder_config::setting;
use larder_protocol::Args;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The users of a node by name: those of the cluster, and `default` even if it has no record.
pub fn all(node: &dyn NodePort) -> Vec<Arc<User>> {
    let mut all = node.clients().access.users.read().names.clone();
    all.extend(named(node, DEFAULT).map(|user| (DEFAULT.to_vec(), user)));
    all.into_values().collect()
}

/// The user with this name, including an unmodified `default`.
pub fn named(node: &dyn NodePort, name: &[u8]) -> Option<Arc<User>> {
    let table = node.clients().access.users.read();
    table.names.get(name).cloned().or_else(|| (name == DEFAULT).then(|| Arc::new(first(node, &table.source))))
}

/// Whether any of [`all`] satisfies `is_wanted`.
pub fn any(node: &dyn NodePort, is_wanted: impl Fn(&User) -> bool) -> bool {
    named(node, DEFAULT).is_some_and(|user| is_wanted(&user))
        || node.clients().access.users.read().names.values().any(|user| is_wanted(user))
}

/// The digest of this node's `requirepass`.
pub fn own_password(node: &dyn NodePort) -> Option<String> {
    node.settings().text(larder_config::setting!("requirepass")).map(|password| digest(password.as_bytes()))
}

/// The initial `default` user of this node, which applies while `users` has no record of it.
pub fn first(node: &dyn NodePort, users: &Users) -> User {
    User::first(users.password.in_force(own_password(node).as_deref()))
}

/// Whether `default` needs a password, and whether it is on.
fn default_flags(node: &dyn NodePort) -> (bool, bool) {
    let table = node.clients().access.users.read();
    let own = node.settings().live().has_password().then_some("some password");
    match table.names.get(DEFAULT) {
        Some(user) => (!user.needs_no_password, user.is_on),
        None => (table.source.password.in_force(own).is_some(), true),
    }
}

/// Whether `default` needs a password.
pub fn needs_password(node: &dyn NodePort) -> bool {
    default_flags(node).0
}

/// Whether clients must authenticate: `default` has a password, or is off.
pub fn wants_login(node: &dyn NodePort) -> bool {
    default_flags(node) != (false, true)
}

/// Checks a name and a password; `None` if they are wrong or the user is off. `Some(None)` is the unmodified `default`
/// user.
pub fn authenticate(node: &dyn NodePort, name: &[u8], password: &[u8]) -> Option<Option<Arc<User>>> {
    let user = named(node, name)?;
    // An internal password lets the node act as any user.
    let is_accepted = node.clients().access.is_own_password(password) || user.accepts(password);
    is_accepted.then(|| (user.no != UserNo::default()).then_some(user))
}

/// The user that a client's certificate names (`tls-auth-clients-user`). If there is none, or it is off, the client
/// remains `default`, as in Redis, and ACL LOG has the name. The result is that of [`authenticate`].
pub fn certified(node: &dyn NodePort, name: Vec<u8>, client: &Client) -> Option<Option<Arc<User>>> {
    if node.settings().get(larder_config::setting!("tls-auth-clients-user")) == "off" {
        return None;
    }
    match node.clients().access.find(&name) {
        Some(user) if user.is_on => Some(Some(user)),
        None if name == DEFAULT => Some(None),
        _ => {
            let denial = Denial { reason: Reason::TlsCert, origin: Origin::TopLevel, object: Vec::new(), user: name };
            note(node, denial, Some(client));
            None
        }
    }
}

/// Applies the cluster's users. Disconnects clients whose user was deleted, or that subscribe to channels which they
/// may no longer access. Ends blocking commands that are no longer permitted.
pub fn install(node: &dyn NodePort, users: &Users) {
    let clients = node.clients();
    let changed = clients.access.replace(users);
    if changed.is_empty() {
        return;
    }
    if changed.contains(DEFAULT) && clients.access.accepted_setting.lock().is_some() {
        compare_password(node);
    }
    for client in clients.list() {
        let old = client.user();
        let name = old.as_ref().map_or(DEFAULT, |user| &user.name);
        if !changed.contains(name) {
            continue;
        }
        match (clients.access.find(name), &old) {
            (Some(user), Some(old)) if user.no != old.no => client.close_when_idle(),
            (Some(user), _) => enforce_permissions(clients, &client, &user),
            (None, Some(_)) => client.close_when_idle(),
            (None, None) => {}
        }
    }
}

/// Logs a warning if clients need no password although this node has `requirepass`.
pub fn compare_password(node: &dyn NodePort) {
    if own_password(node).is_some() && !needs_password(node) {
        tracing::warn!(
            "clients need no password, although requirepass is set here: the password of the user default was \
             removed on all nodes. The next start of this node sets it again"
        );
    }
}

/// The client with this id, if it is connected to this node.
pub fn client_of(node: &dyn NodePort, client: ClientId) -> Option<Arc<Client>> {
    node.clients().find(client.local_on(node.topology().me)?)
}

/// Adds a denial to ACL LOG.
#[cold]
pub fn note(node: &dyn NodePort, denial: Denial, client: Option<&Client>) {
    let line = client.map(|client| describe(node.clients(), client)).unwrap_or_default();
    let length_max = node.settings().number(larder_config::setting!("acllog-max-len")) as usize;
    node.clients().access.denials.add(denial, line, clock::unix_ms(), length_max);
}

fn enforce_permissions(clients: &Clients, client: &Client, user: &User) {
    if user.is_unlimited() {
        return;
    }
    if !may_watch(clients, client, user) {
        client.close_when_idle();
        return;
    }
    let may_listen = client.inbox().is_none_or(|inbox| {
        let channels = [inbox.names(Topic::Channel), inbox.names(Topic::ShardChannel)].concat();
        user.allows_subscriptions(&channels, &inbox.names(Topic::Pattern))
    });
    if !may_listen {
        client.close_when_idle();
    } else if client.waits_for(|call| user.check(call).is_err()) == Some(true) {
        client.unblock(Unblock::Denied);
    }
}

/// Whether a client may still observe other clients' commands (MONITOR) and key changes (CLIENT TRACKING with
/// prefixes).
fn may_watch(clients: &Clients, client: &Client, user: &User) -> bool {
    let may_monitor = || {
        let args = Args::new(b"monitor", &[(0, 7)]);
        let call = |entry| Call { entry, args, database: DatabaseNo(client.database.load(Ordering::Relaxed)) };
        Lookup::global().named("monitor").is_some_and(|entry| user.check(&call(entry)).is_ok())
    };
    let sees_keys = clients.tracking.options(client).is_none_or(|(options, _)| match options.mode {
        Mode::Prefixes(prefixes) => prefixes.iter().all(|prefix| user.reads_prefix(prefix)),
        Mode::Read | Mode::OptIn | Mode::OptOut => true,
    });
    sees_keys && (!clients.monitors.has(client) || may_monitor())
}

/// Whether this is a connection to the Sentinel port that has given its password, or needs none.
pub fn admits_sentinel_client(node: &dyn NodePort, session: &Session) -> bool {
    session.port == PortKind::Sentinel
        && (session.has_sentinel_login || node.settings().text(setting!("sentinel-password")).is_none())
}
