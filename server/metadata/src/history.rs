//! What the cluster once had and has no longer, so that an outdated file cannot bring it back (decision 0056).

use larder_base::users::{DEFAULT, Users};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use std::collections::{BTreeMap, BTreeSet};

/// The number of entries beyond which a history forgets its oldest. Every node stores them.
const ENTRIES_MAX: usize = 16_384;

/// The hash of a grant, or of a setting with a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fingerprint(u64);

impl Fingerprint {
    pub(super) fn of(parts: &[&[u8]]) -> Self {
        Self(SipHasher13::new().hash(&parts.join(&b' ')))
    }
}

/// For each thing that has ended, the first version without it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct History(BTreeMap<Fingerprint, u64>);

impl History {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether it has ended after `version`.
    pub fn has_ended_since(&self, fingerprint: Fingerprint, version: u64) -> bool {
        self.0.get(&fingerprint).is_some_and(|ended| *ended > version)
    }

    pub(super) fn insert(&mut self, fingerprint: Fingerprint, version: u64) {
        self.0.insert(fingerprint, version);
    }

    pub(super) fn remove(&mut self, fingerprint: Fingerprint) {
        self.0.remove(&fingerprint);
    }

    /// Forgets the oldest entries beyond the limit, except those that are needed and those of the `latest` version.
    pub(super) fn trim(&mut self, latest: u64, is_needed: impl Fn(&Fingerprint) -> bool) {
        let Some(excess @ 1..) = self.0.len().checked_sub(ENTRIES_MAX) else { return };
        let mut oldest: Vec<_> = self.0.iter().map(|(fingerprint, ended)| (*ended, *fingerprint)).collect();
        oldest.retain(|(ended, fingerprint)| *ended < latest && !is_needed(fingerprint));
        oldest.sort_unstable();
        // Some more than necessary, so that the next changes need not sort.
        oldest.into_iter().take(excess + ENTRIES_MAX / 64).for_each(|(_, fingerprint)| self.remove(fingerprint));
    }
}

/// A part of a user that can be revoked on its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Grant<'a> {
    Exists,
    /// The digest of a password.
    Password(&'a [u8]),
    NoPassword,
    Enabled,
    /// All rules about commands, keys, channels and databases.
    Permissions(&'a [u8]),
}

impl<'a> Grant<'a> {
    /// The grants of a user with these rules, as ACL LIST shows them. The last is its permissions.
    pub fn all(mut rules: &'a [u8]) -> Vec<Self> {
        let mut grants = vec![Self::Exists];
        for word in rules.split(|byte| *byte == b' ') {
            match word {
                b"on" => grants.push(Self::Enabled),
                b"nopass" => grants.push(Self::NoPassword),
                [b'#', digest @ ..] => grants.push(Self::Password(digest)),
                b"off" | b"sanitize-payload" | b"skip-sanitize-payload" => {}
                _ => break,
            }
            rules = rules.get(word.len() + 1..).unwrap_or_default();
        }
        grants.push(Self::Permissions(rules));
        grants
    }

    /// Whether it is a user or a password. Those stay revoked, whereas files change the others back and forth.
    pub fn is_credential(self) -> bool {
        matches!(self, Self::Exists | Self::Password(_))
    }

    pub fn fingerprint(self, user: &[u8]) -> Fingerprint {
        match self {
            Self::Exists => Fingerprint::of(&[user]),
            Self::Password(digest) => Fingerprint::of(&[user, b"password", digest]),
            Self::NoPassword => Fingerprint::of(&[user, b"nopass"]),
            Self::Enabled => Fingerprint::of(&[user, b"on"]),
            Self::Permissions(rules) => Fingerprint::of(&[user, b"permissions", rules]),
        }
    }
}

/// The rules of a user. Without a record, `default` has the passwords that any node accepts.
pub fn rules_in_force(users: &Users, name: &[u8]) -> Option<Vec<u8>> {
    if let Some(record) = users.all.get(name) {
        return Some(record.rules.0.clone());
    }
    (name == DEFAULT).then(|| match users.default_passwords() {
        Some(digests) => format!("on #{} ~* &* +@all", digests.join(" #")).into_bytes(),
        None => b"on nopass ~* &* +@all".to_vec(),
    })
}

/// The fingerprints of a user's grants, or only of its credentials.
pub(super) fn fingerprints(users: &Users, name: &[u8], only_credentials: bool) -> BTreeSet<Fingerprint> {
    let rules = rules_in_force(users, name);
    let grants = rules.iter().flat_map(|rules| Grant::all(rules));
    grants.filter(|grant| !only_credentials || grant.is_credential()).map(|grant| grant.fingerprint(name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_history_forgets_the_oldest_entries_that_no_file_has() {
        let (mut history, last) = (History::default(), ENTRIES_MAX as u64 + 1);
        for version in 1..=last {
            history.insert(Fingerprint(version), version);
            history.trim(version, |fingerprint| fingerprint.0 == 1);
        }
        assert!((16_000..=ENTRIES_MAX).contains(&history.0.len()));
        assert_eq!([1, 2, last].map(|one| history.has_ended_since(Fingerprint(one), 0)), [true, false, true]);
        assert_eq!(serde_json::from_slice::<History>(&serde_json::to_vec(&history).unwrap()).unwrap(), history);
    }
}
