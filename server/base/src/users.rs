//! The users of a cluster, as the metadata group keeps them.

use crate::ids::{NodeNo, UserNo};
use crate::shared_map::{Changes, Footprint, SharedMap};
use crate::text::Text;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The maximum total size of all users' rules, since every node stores them.
pub const BYTES_MAX: usize = 4 * 1024 * 1024;

/// The user of unauthenticated connections.
pub const DEFAULT: &[u8] = b"default";

/// The users, by name. Without a record for `default`, that user may do everything, and [`Users::password`] protects
/// it.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Users {
    /// Grows by one with every change.
    pub version: u64,
    /// The last number given to a user.
    pub last: UserNo,
    pub all: SharedMap<UserRecord>,
    /// Empty below [`Level::ACCESS_CHANGES`](crate::feature_level::FeatureLevel::ACCESS_CHANGES).
    #[serde(default, skip_serializing_if = "Password::is_empty")]
    pub password: Password,
}

/// A user as it is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserRecord {
    pub no: UserNo,
    /// The ACL SETUSER rules that recreate the user.
    pub rules: Text,
}

impl Footprint for UserRecord {
    fn bytes(&self, name: &[u8]) -> usize {
        name.len() + self.rules.0.len()
    }
}

/// The cluster's record of `requirepass`. Passwords are SHA-256 digests in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Password {
    /// The value that was last set for all nodes; empty for no password. `None` as long as the configured values apply.
    pub chosen: Option<String>,
    /// The password in the file or flags of each node at its last start.
    pub configured: BTreeMap<NodeNo, String>,
    /// The value that CONFIG REWRITE has written since; empty for no password. The next start does not mistake it for
    /// an edit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rewritten: BTreeMap<NodeNo, String>,
}

impl Password {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The password at a node whose own setting is `own`. A node without one asks for that of another node.
    pub fn in_force<'a>(&'a self, own: Option<&'a str>) -> Option<&'a str> {
        match self.chosen.as_deref() {
            Some("") => None,
            Some(chosen) => Some(chosen),
            None => own.or(self.configured.values().next().map(String::as_str)),
        }
    }
}

/// The difference between one version of the users and the next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsersChange {
    /// The version that results.
    pub version: u64,
    pub last: UserNo,
    /// The users that were changed; `None` for those that were deleted.
    pub records: Changes<UserRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<Password>,
}

impl Users {
    /// Whether the users were never changed.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Whether there has never been a record of a user.
    pub fn is_pristine(&self) -> bool {
        self.last == UserNo::default()
    }

    /// The users alone, for a file that another cluster may begin with.
    pub fn without_password(&self) -> Self {
        Self { password: Password::default(), ..self.clone() }
    }

    /// The passwords with which `default` logs in at some node; `None` if it needs none.
    pub fn default_passwords(&self) -> Option<Vec<String>> {
        let Some(record) = self.all.get(DEFAULT) else {
            let in_force = self.password.in_force(None)?;
            return Some(match self.password.chosen {
                Some(_) => vec![in_force.to_owned()],
                None => self.password.configured.values().cloned().collect(),
            });
        };
        let rules = String::from_utf8_lossy(&record.rules.0);
        let has = |flag| rules.split(' ').any(|rule| rule == flag);
        if !has("on") {
            return Some(Vec::new());
        }
        let digests = rules.split(' ').filter_map(|rule| rule.strip_prefix('#'));
        (!has("nopass")).then(|| digests.map(str::to_owned).collect())
    }

    /// The change that turns `before` into these users.
    pub fn change_from(&self, before: &Self) -> UsersChange {
        UsersChange {
            version: self.version,
            last: self.last,
            records: self.all.changes_from(&before.all),
            password: (self.password != before.password).then(|| self.password.clone()),
        }
    }

    /// Applies a change, unless that was done just before. Returns false, and changes nothing, if it was made for other
    /// users.
    pub fn apply(&mut self, change: UsersChange) -> bool {
        if change.version == self.version {
            return change.last == self.last
                && change.password.is_none_or(|password| password == self.password)
                && self.all.has(&change.records);
        }
        if change.version != self.version + 1 {
            return false;
        }
        (self.version, self.last) = (change.version, change.last);
        if let Some(password) = change.password {
            self.password = password;
        }
        self.all.apply(change.records);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(before: &Users, name: &str, rules: &str) -> Users {
        let mut users = Users { version: before.version + 1, last: UserNo(before.last.0 + 1), ..before.clone() };
        users.all.insert(Text(name.into()), UserRecord { no: users.last, rules: Text(rules.into()) });
        users
    }

    #[test]
    fn a_change_applies_once_and_only_to_its_own_version() {
        let first = with(&Users::default(), "a", "on");
        let (second, rival) = (with(&first, "b", "on"), with(&first, "c", "on"));
        let change = second.change_from(&first);
        assert_eq!(change.records.len(), 1);
        assert!(!Users::default().apply(change.clone()), "a version is missing");
        let mut users = first.clone();
        assert!(users.apply(change.clone()) && users.apply(change));
        assert!(!users.apply(rival.change_from(&first)));
        assert_eq!(users, second);
    }

    #[test]
    fn users_without_a_password_keep_the_format_of_earlier_versions() {
        let json = r#"{"version":1,"last":1,"all":{"a":{"no":1,"rules":"on"}}}"#;
        let users = with(&Users::default(), "a", "on");
        assert_eq!(serde_json::to_string(&users).unwrap(), json);
        assert_eq!(serde_json::from_str::<Users>(json).unwrap(), users);
    }

    #[test]
    fn the_record_of_default_goes_before_the_settings() {
        let mut users = Users::default();
        assert_eq!(users.default_passwords(), None);
        users.password.configured = [(NodeNo(1), "a".to_owned()), (NodeNo(2), "b".to_owned())].into();
        assert_eq!(users.default_passwords().unwrap(), ["a", "b"]);
        assert_eq!((users.password.in_force(None), users.password.in_force(Some("b"))), (Some("a"), Some("b")));
        users.password.chosen = Some("c".to_owned());
        assert_eq!(users.default_passwords().unwrap(), ["c"]);
        assert_eq!(with(&users, "default", "on #d #e ~*").default_passwords().unwrap(), ["d", "e"]);
        assert_eq!(with(&users, "default", "off #d").default_passwords(), Some(Vec::new()));
        assert_eq!(with(&users, "default", "on nopass").default_passwords(), None);
        users.password.chosen = Some(String::new());
        assert_eq!(users.default_passwords(), None);
    }
}
