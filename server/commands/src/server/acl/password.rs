//! `requirepass`, the password of the user `default` on all nodes: how CONFIG SET and the start of a node change it.

use super::change::{UsersEdit, apply, record, store};
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::ids::NodeNo;
use larder_base::users::{DEFAULT, Users};
use larder_config::setting;
use larder_engine::acl::user::digest;
use larder_engine::acl::{self, User};
use larder_engine::node::NodePort;
use larder_engine::services::access::{self, own_password};
use larder_protocol::{ProtocolVersion, ReplyBuffer};
use std::sync::Arc;

/// `default`, if it has a record.
fn recorded(users: &Users) -> Option<User> {
    users.all.get(DEFAULT).map(|record| acl::read(DEFAULT, record.no, &record.rules.0))
}

/// Makes `password` the only password of `default`; `None` sets `nopass`.
pub fn set(users: &mut Users, password: Option<&str>) {
    users.password.chosen = Some(password.unwrap_or_default().to_owned());
    if let Some(mut user) = recorded(users) {
        user.set_password(password);
        store(users, &user);
    }
}

/// Gives `default` this password if a node configured with it would otherwise require none.
pub fn close(users: &mut Users, password: &str) {
    if recorded(users).map_or(users.password.in_force(Some(password)).is_none(), |user| user.needs_no_password) {
        set(users, Some(password));
    }
}

/// The password configuration of a starting node.
pub struct Start {
    pub node: NodeNo,
    /// The password in its file or flags.
    pub password: Option<String>,
    /// Whether an earlier start of the node could have recorded a password.
    pub is_restart: bool,
    /// Whether the password may replace that of the cluster. Otherwise it only closes an open cluster.
    pub may_replace: bool,
}

impl Start {
    /// Records the node's password. One that differs from that of its last start acts as CONFIG SET. `is_member` says
    /// which nodes still belong to the cluster.
    pub fn apply(&self, users: &mut Users, is_member: impl Fn(NodeNo) -> bool) {
        let rewritten = users.password.rewritten.remove(&self.node);
        let Some(password) = &self.password else {
            // The password is removed with the last node that was configured with it. A record of `default` stays as it
            // is.
            if let Some(before) = rewritten.or(users.password.configured.remove(&self.node)) {
                users.password.configured.retain(|no, _| is_member(*no));
                users.password.rewritten.retain(|no, _| is_member(*no));
                if users.password.configured.is_empty() && users.password.rewritten.values().all(String::is_empty) {
                    users.password.chosen.take_if(|chosen| *chosen == before);
                }
            }
            return;
        };
        close(users, password);
        let (default, in_force) = (recorded(users), users.password.in_force(None).map(str::to_owned));
        if !self.may_replace && users.default_passwords().is_some_and(|valid| !valid.contains(password)) {
            // Until one is chosen, each node accepts its own.
            users.password.chosen = users.password.chosen.take().or_else(|| in_force.clone());
        }
        let is_changed = match rewritten.or(users.password.configured.insert(self.node, password.clone())) {
            Some(before) => before != *password,
            None => self.is_restart && default.is_none() && in_force.is_some_and(|other| other != *password),
        };
        match default {
            _ if !is_changed || !self.may_replace => {}
            // An operator has added it beside the old one, so that clients can change over.
            Some(user) if user.passwords().contains(password) => users.password.chosen = Some(password.clone()),
            _ => set(users, Some(password)),
        }
    }
}

/// Ends the start of a node, once the cluster has recorded its password.
pub fn started(node: &dyn NodePort) {
    accept_setting(node);
    if own_password(node).is_some_and(|own| is_one_of_several(&node.users(), &own)) {
        tracing::warn!(
            "other nodes were started with another requirepass, and each accepts only its own, so clients cannot fail \
             over between them. CONFIG SET requirepass sets one password for all nodes"
        );
    }
}

/// Whether each node requires the password that it was configured with, and not all have `own`.
fn is_one_of_several(users: &Users, own: &str) -> bool {
    let known = &users.password;
    recorded(users).is_none() && known.chosen.is_none() && known.configured.values().any(|other| other != own)
}

/// Has the cluster record the password that CONFIG REWRITE has stored. Otherwise the next start of this node would take
/// it for an edit, and bring it back after it was replaced.
pub async fn rewritten(node: &Arc<dyn NodePort>) {
    let Some(text) = node.settings().rewritten_password() else { return };
    let (me, known) = (node.topology().me, node.users().password);
    let password = if text.is_empty() { text } else { digest(text.as_bytes()) };
    let is_known = known.rewritten.get(&me).or(known.configured.get(&me)).map_or("", String::as_str) == password;
    if is_known || node.is_waiting() || !node.settings().rewrites_password() {
        return;
    }
    let change: UsersEdit = Box::new(move |_, users, _| {
        users.password.rewritten.insert(me, password.clone());
        Ok(())
    });
    if let Err(error) = record(node, ProtocolVersion::Resp2, &change).await {
        tracing::warn!(%error, "the next start may set the rewritten requirepass for all nodes: repeat CONFIG REWRITE");
    }
}

/// Applies `users` on a node that waits to join and cannot record its password in the cluster yet.
pub fn begin_waiting(node: &dyn NodePort, mut users: Users) {
    super::user_lines::assume(node, &mut users);
    if let Some(password) = own_password(node) {
        close(&mut users, &password);
    }
    access::install(node, &users);
    accept_setting(node);
}

fn accept_setting(node: &dyn NodePort) {
    *node.clients().access.accepted_setting.lock() = Some(node.settings().get(setting!("requirepass")));
}

/// CONFIG SET has changed `requirepass`. Returns its reply once all nodes ask for the new password, or `None` if the
/// setting alone decides. If the cluster does not record the change, the setting gets its former value back.
pub fn password_changed(node: &Arc<dyn NodePort>, reply: &ReplyBuffer) -> Option<BoxFuture<'static, Bytes>> {
    let users = node.clients().access.users();
    if node.is_waiting() && users.all.get(DEFAULT).is_none() && users.password.is_empty() {
        accept_setting(&**node);
        return None;
    }
    let text = node.settings().get(setting!("requirepass"));
    let password = (!text.is_empty()).then(|| digest(text.as_bytes()));
    let change: UsersEdit = Box::new(move |_, users, reply| {
        set(users, password.as_deref());
        reply.ok();
        Ok(())
    });
    let (node, version) = (Arc::clone(node), reply.version());
    Some(Box::pin(async move {
        let applied = apply(&node, version, &change).await;
        let mut accepted = node.clients().access.accepted_setting.lock();
        match (&applied, &*accepted) {
            (Ok(_), _) => *accepted = Some(text),
            (Err(_), Some(before)) => drop(node.settings().set(&[("requirepass".to_owned(), before.clone())])),
            (Err(_), None) => {}
        }
        super::change::reply_of(applied, version)
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::ids::UserNo;

    fn start(users: &mut Users, node: u32, password: Option<&str>, is_restart: bool) {
        let password = password.map(|password| digest(password.as_bytes()));
        Start { node: NodeNo(node), password, is_restart, may_replace: true }.apply(users, |_| true);
    }

    fn passwords(texts: &[&str]) -> Option<Vec<String>> {
        Some(texts.iter().map(|text| digest(text.as_bytes())).collect())
    }

    fn with_default(rules: &str) -> Users {
        let mut users = Users::default();
        store(&mut users, &acl::read(DEFAULT, UserNo(1), rules.as_bytes()));
        users
    }

    #[test]
    fn a_configured_password_closes_an_open_cluster() {
        let mut opened = Users::default();
        set(&mut opened, None);
        for mut users in [Users::default(), opened, with_default("on nopass +get")] {
            start(&mut users, 1, Some("a"), false);
            start(&mut users, 2, None, false);
            assert_eq!(users.default_passwords(), passwords(&["a"]));
        }
    }

    #[test]
    fn only_a_password_that_has_changed_replaces_that_of_the_cluster() {
        let mut users = Users::default();
        start(&mut users, 1, Some("a"), false);
        set(&mut users, Some(&digest(b"b")));
        start(&mut users, 1, Some("a"), true);
        start(&mut users, 2, Some("a"), false);
        assert_eq!(users.default_passwords(), passwords(&["b"]));
        start(&mut users, 2, Some("c"), true);
        assert_eq!(users.default_passwords(), passwords(&["c"]));

        let mut users = with_default("on >a >b");
        start(&mut users, 1, Some("a"), true);
        start(&mut users, 1, Some("b"), true);
        assert_eq!(users.default_passwords(), passwords(&["a", "b"]), "clients may still use the old one");
    }

    #[test]
    fn different_passwords_are_noticed_until_one_is_set_for_all() {
        let (mut users, own) = (Users::default(), digest(b"a"));
        (1..=2).for_each(|node| start(&mut users, node, Some("a"), false));
        assert!(!is_one_of_several(&users, &own));
        start(&mut users, 3, Some("b"), false);
        assert!(is_one_of_several(&users, &own));
        set(&mut users, Some(&own));
        assert!(!is_one_of_several(&users, &own));
    }

    #[test]
    fn the_password_goes_with_the_last_node_that_had_it() {
        for (mut users, at_last) in [(Users::default(), None), (with_default("on nopass"), passwords(&["a"]))] {
            (1..=2).for_each(|node| start(&mut users, node, Some("a"), false));
            start(&mut users, 1, None, true);
            assert_eq!(users.default_passwords(), passwords(&["a"]));
            start(&mut users, 2, None, true);
            assert_eq!(users.default_passwords(), at_last);
        }
    }
}
