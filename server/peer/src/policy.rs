//! What a node demands of its peers: the keys that they may prove, and whether they must use TLS.

use super::Peers;
use super::handshake::{NO_KEY, Password, is_login, password_key};
use super::tls::{PeerTls, TlsMode};
use larder_base::ids::NodeNo;
use std::sync::Arc;

/// The part of the policy that is in the cluster's metadata.
pub trait ClusterPolicy: Send + Sync + 'static {
    /// The keys of a cluster without a secret, once they are known. `own` is what this node was started with.
    fn keys(&self, own: &Password) -> Option<Vec<Vec<u8>>>;

    /// Whether the members have reached each other over TLS.
    fn requires_tls(&self) -> bool;
}

impl Peers {
    pub fn set_cluster_policy(&self, policy: impl ClusterPolicy) {
        let _ = self.cluster_policy.set(Box::new(policy));
    }

    /// The handshake keys. A node without a secret that does not know its cluster yet tries every key that it has. It
    /// accepts those that its own configuration allows, and those that a peer has accepted.
    fn keys(&self, is_dialing: bool) -> Vec<Vec<u8>> {
        let password = &self.secret.password;
        self.secret.keys(|| {
            self.cluster_policy.get().and_then(|policy| policy.keys(password)).unwrap_or_else(|| {
                let own = password.digest.as_deref().map(password_key);
                if is_dialing {
                    return own.into_iter().chain([NO_KEY]).collect();
                }
                let allowed = (!password.is_limited).then(|| own.unwrap_or(NO_KEY));
                allowed.into_iter().chain(self.accepted_keys.lock().iter().cloned()).collect()
            })
        })
    }

    /// The keys for one connection. In plaintext, the other end has shown no certificate.
    pub(super) fn keys_on(&self, is_plain: bool, is_dialing: bool) -> Vec<Vec<u8>> {
        let mut keys = self.keys(is_dialing);
        // A node that is yet to join has no other key, and learns from the answer what it needs.
        let is_joining = is_dialing && keys.iter().all(|key| is_login(key));
        if is_plain && !is_joining && self.secret.is_empty() && self.tls.read().guards_logins {
            keys.retain(|key| !is_login(key));
        }
        keys
    }

    pub fn has_secret(&self) -> bool {
        !self.secret.is_empty()
    }

    /// Sets what new links use. Links in plaintext are closed if TLS is required, or new certificates may allow it.
    pub fn set_tls(&self, tls: PeerTls) {
        let before = std::mem::replace(&mut *self.tls.write(), tls.clone());
        let is_renewed = match (before.certificates, tls.certificates) {
            (Some(before), Some(now)) => !Arc::ptr_eq(&before.server, &now.server),
            (before, now) => before.is_none() && now.is_some(),
        };
        let mode = self.tls_mode();
        if mode == TlsMode::Yes || mode == TlsMode::Optional && is_renewed {
            self.links.close(|_, is_plain| is_plain);
        }
    }

    pub fn tls(&self) -> PeerTls {
        self.tls.read().clone()
    }

    pub(super) fn tls_mode(&self) -> TlsMode {
        let is_recorded = self.cluster_policy.get().is_some_and(|policy| policy.requires_tls());
        match self.tls.read().mode {
            // Other members would refuse plaintext until they have that setting, too.
            Some(TlsMode::No) if is_recorded => TlsMode::Optional,
            Some(mode) => mode,
            None if is_recorded => TlsMode::Yes,
            None => TlsMode::Optional,
        }
    }

    /// Whether all connections to `node` use TLS. `None` if there is no link.
    pub fn is_encrypted(&self, node: NodeNo) -> Option<bool> {
        self.links.is_plain(node).map(|is_plain| !is_plain)
    }
}
