//! The values of a node's secrets: those in use, and replaced ones that stay valid for a grace period.
//!
//! Only a node with `secrets-dir` has such a period. Nothing here is stored: a node that starts asks the others.

use super::store::Settings;
use crate::setting;
use larder_base::{clock, hex};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;

/// A secret that can be replaced while the node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Secret {
    Cluster,
    /// Recorded as [`Secret::digest`].
    HttpToken,
    /// Recorded as [`Secret::digest`].
    SentinelPassword,
    /// The CA certificates that verify clients, in DER.
    ClientCa,
}

impl Secret {
    /// Those that nodes tell each other. None of their recorded values is a credential.
    pub const OF_CLIENTS: [Self; 3] = [Self::HttpToken, Self::SentinelPassword, Self::ClientCa];

    /// Its name between nodes, and that of its file in `secrets-dir`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Cluster => "cluster-secret",
            Self::HttpToken => "http-token",
            Self::SentinelPassword => "sentinel-password",
            Self::ClientCa => "client-ca",
        }
    }

    pub fn digest(password: &[u8]) -> Vec<u8> {
        hex::encode(&Sha256::digest(password)).into_bytes()
    }
}

/// By value, the boot time in milliseconds at which it was replaced; `None` while it is in use. A time that another
/// node has reported may lie before this machine's boot.
type History = BTreeMap<Vec<u8>, Option<i64>>;

#[derive(Default)]
pub(super) struct SecretValues(Mutex<BTreeMap<Secret, History>>);

impl std::fmt::Debug for SecretValues {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SecretValues")
    }
}

/// A node's secrets at one instant.
pub struct Rotation<'a> {
    values: &'a SecretValues,
    now_ms: i64,
    grace_ms: i64,
}

impl<'a> Rotation<'a> {
    pub fn of(settings: &'a Settings) -> Self {
        let grace = if Self::is_on(settings) { settings.number(setting!("secrets-grace")) } else { 0 };
        Self { values: &settings.secret_values, now_ms: clock::boot_ms() as i64, grace_ms: grace as i64 * 1000 }
    }

    pub fn is_on(settings: &Settings) -> bool {
        settings.text(setting!("secrets-dir")).is_some()
    }

    /// Calls `visit` with the values that are still valid.
    fn with<T>(&self, secret: Secret, visit: impl FnOnce(&mut History) -> T) -> T {
        let mut all = self.values.0.lock();
        let history = all.entry(secret).or_default();
        history.retain(|_, replaced| replaced.is_none_or(|at| (self.now_ms - at).max(0) < self.grace_ms));
        visit(history)
    }

    /// Puts `values` in use. Returns whether they replace another.
    pub fn set(&self, secret: Secret, values: &[Vec<u8>]) -> bool {
        self.with(secret, |history| {
            let mut has_replaced = false;
            for (_, replaced) in history.iter_mut().filter(|(value, at)| at.is_none() && !values.contains(value)) {
                (*replaced, has_replaced) = (Some(self.now_ms), true);
            }
            history.extend(values.iter().map(|value| (value.clone(), None)));
            has_replaced
        })
    }

    /// The valid values with the milliseconds since their replacement, the newest first. Those in use have no age.
    pub fn valid(&self, secret: Secret) -> Vec<(Vec<u8>, Option<u64>)> {
        let age = |at: i64| (self.now_ms - at).max(0) as u64;
        let mut valid: Vec<_> =
            self.with(secret, |history| history.iter().map(|(value, at)| (value.clone(), at.map(age))).collect());
        valid.sort_by_key(|(_, age)| *age);
        valid
    }

    /// The values that are in their grace period.
    pub fn replaced(&self, secret: Secret) -> Vec<Vec<u8>> {
        self.valid(secret).into_iter().filter_map(|(value, age)| age.map(|_| value)).collect()
    }

    /// Whether `password` is in its grace period.
    pub fn still_accepts(&self, secret: Secret, password: &[u8]) -> bool {
        self.replaced(secret).contains(&Secret::digest(password))
    }

    /// Accepts a value that another node has replaced `age_ms` ago, for the rest of its grace period.
    pub fn adopt(&self, secret: Secret, value: Vec<u8>, age_ms: u64) {
        let at = self.now_ms - age_ms.min(self.grace_ms as u64) as i64;
        self.with(secret, |history| {
            if let Some(known) = history.entry(value).or_insert(Some(at)) {
                *known = at.max(*known);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_value_ends_with_its_grace_period_on_every_node() {
        let (first, second) = (SecretValues::default(), SecretValues::default());
        let at = |values, now_ms| Rotation { values, now_ms, grace_ms: 100 };
        let (secret, old, new) = (Secret::HttpToken, [Secret::digest(b"old")], [Secret::digest(b"new")]);
        assert!(!at(&first, 0).set(secret, &old) && at(&first, 1000).set(secret, &new));
        assert!(!at(&first, 1050).set(secret, &new));
        at(&second, 5).set(secret, &new);
        for (value, age) in at(&first, 1060).valid(secret) {
            at(&second, 10).adopt(secret, value, age.unwrap_or(0));
        }
        for (values, end) in [(&first, 1100), (&second, 50)] {
            assert!(at(values, end - 1).still_accepts(secret, b"old"));
            assert!(!at(values, end - 1).still_accepts(Secret::SentinelPassword, b"old"));
            assert!(!at(values, end).still_accepts(secret, b"old"));
            assert_eq!(at(values, 9000).valid(secret), [(new[0].clone(), None)]);
        }
    }
}
