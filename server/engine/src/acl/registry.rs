//! A node's registry of ACL users.

use super::denials::Denials;
use super::user::{DEFAULT, User};
use larder_base::ids::UserNo;
use larder_base::users::Users;
use parking_lot::{Mutex, RwLock};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The parsed users of the cluster. If `default` is missing, it has its initial state.
#[derive(Debug, Default)]
pub(crate) struct Table {
    /// The replicated records that the maps were built from.
    pub(crate) source: Users,
    pub(crate) names: BTreeMap<Vec<u8>, Arc<User>>,
    numbers: HashMap<UserNo, Arc<User>>,
}

/// The ACL users of a node, and their denials.
#[derive(Debug, Default)]
pub struct Access {
    pub(crate) users: RwLock<Table>,
    /// The version of the metadata state's users that `users` was built from.
    version: AtomicU64,
    pub denials: Denials,
    /// Serializes the user changes that start on this node.
    pub changes: tokio::sync::Mutex<()>,
    /// The last value of `requirepass` that was put into force. `None` while the node starts.
    pub accepted_setting: Mutex<Option<String>>,
    /// Digests of internal passwords, with which the node logs in to itself as any user during REPLICAOF or an RDB
    /// export.
    own_passwords: RwLock<Vec<[u8; 32]>>,
}

impl Access {
    /// Adds an internal password, which is valid for every user and must never leave the node.
    pub fn add_own_password(&self, password: &str) {
        self.own_passwords.write().push(Sha256::digest(password).into());
    }

    /// Removes an internal password.
    pub fn remove_own_password(&self, password: &str) {
        let digest: [u8; 32] = Sha256::digest(password).into();
        self.own_passwords.write().retain(|other| *other != digest);
    }

    pub fn is_own_password(&self, password: &[u8]) -> bool {
        let passwords = self.own_passwords.read();
        !passwords.is_empty() && passwords.contains(&Sha256::digest(password).into())
    }

    /// The version of the users; it increases with each change.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// A user that ACL SETUSER has made or changed.
    pub fn find(&self, name: &[u8]) -> Option<Arc<User>> {
        self.users.read().names.get(name).cloned()
    }

    /// The user with this number.
    pub fn numbered(&self, no: UserNo) -> Option<Arc<User>> {
        self.users.read().numbers.get(&no).cloned()
    }

    /// The cluster's users that are in force here.
    pub fn users(&self) -> Users {
        self.users.read().source.clone()
    }

    /// Installs the cluster's users if they are newer, and returns the names of those that have changed.
    pub(crate) fn replace(&self, users: &Users) -> BTreeSet<Vec<u8>> {
        let mut changed = BTreeSet::new();
        let mut table = self.users.write();
        if users.version <= self.version() {
            return changed;
        }
        let change = users.change_from(&table.source);
        changed.extend(change.password.map(|_| DEFAULT.to_vec()));
        for (name, record) in change.records {
            if let Some(old) = table.names.remove(&name.0) {
                table.numbers.remove(&old.no);
            }
            if let Some(record) = record {
                let user = Arc::new(read(&name.0, record.no, &record.rules.0));
                table.numbers.insert(record.no, Arc::clone(&user));
                table.names.insert(name.0.clone(), user);
            }
            changed.insert(name.0);
        }
        table.source = users.clone();
        self.version.store(users.version, Ordering::Release);
        changed
    }
}

/// Parses a user from its rules. Unknown rules, which a later version may have written, are skipped.
pub fn read(name: &[u8], no: UserNo, rules: &[u8]) -> User {
    let mut user = User::new(name.to_vec(), no);
    for rule in super::user::join_selectors(rules.split(|byte| *byte == b' ')).unwrap_or_default() {
        if let Err(error) = user.apply(&rule, false) {
            tracing::warn!(
                user = %String::from_utf8_lossy(name), rule = %String::from_utf8_lossy(&rule), %error,
                "a rule of ACL SETUSER has no effect on this node"
            );
        }
    }
    user
}
