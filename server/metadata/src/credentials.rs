//! What the cluster knows about the passwords and users in its nodes' files (decision 0056). The nodes work out how
//! their files change the users, since the ACL rules belong to their program.

use super::history::{Fingerprint, Grant, History, fingerprints, rules_in_force};
use super::state::NodeRecord;
use larder_base::ids::NodeNo;
use larder_base::text::Text;
use larder_base::users::{DEFAULT, Users, UsersChange};
use larder_config::Values;
use serde::{Deserialize, Serialize};
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

type Nodes = BTreeMap<NodeNo, NodeRecord>;

/// Empty below feature level 4.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Credentials {
    /// The grants that have ended, by version of the users.
    pub revoked: History,
    /// The highest `config-revision` with which a node has started.
    pub revision: u64,
    pub by_node: BTreeMap<NodeNo, NodeFiles>,
    /// The digest of the files with which the last rollout ended. `None` once files have added something to the users.
    pub applied: Option<String>,
    /// Whether those files listed users.
    pub has_listed_users: bool,
    /// The digest of the files that were edited last.
    pub newest: Option<String>,
}

/// The credentials in the files of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeFiles {
    /// Their digest, if the files own the users.
    pub digest: Option<String>,
    /// Whether the files own the users, and the node was started with what they have now.
    pub is_rolled_out: bool,
    /// The version of the users after the node's last start with `user` lines.
    pub started_at: u64,
    /// Their grants that are revoked. The history does not forget these.
    pub revoked: BTreeSet<Fingerprint>,
    /// The passwords and permissions, by user, and the cluster-wide settings that wait for a restart. A command that
    /// comes first is newer, and supersedes them.
    pub pending_passwords: Vec<(Text, Fingerprint)>,
    pub pending_permissions: Vec<(Text, Fingerprint)>,
    pub pending_settings: Values,
    /// What status says about them.
    pub warnings: Vec<String>,
}

/// Where a change of the users comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    Command,
    Files,
    /// Files that own the users. They may undo their own changes of permissions, so these are not recorded.
    Owner,
}

/// The files of a node, and their effect on the users.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct FilesUpdate {
    /// The version of the users that it was computed from.
    pub expected: u64,
    pub files: NodeFiles,
    pub change: Option<UsersChange>,
    /// The `config-revision` of the node's start.
    pub revision: u64,
    /// The revoked grants that a higher revision makes available again.
    pub reinstated: BTreeSet<Fingerprint>,
    /// The node starts, and all other members have started with the same files.
    pub is_last_start: bool,
    pub ends_rollout: bool,
    pub lists_users: bool,
}

fn permissions(users: &Users, name: &[u8]) -> Option<Fingerprint> {
    Some(Grant::all(&rules_in_force(users, name)?).last()?.fingerprint(name))
}

impl Credentials {
    pub(super) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Whether files with this `config-revision` are newer or older than the cluster. 0 states neither.
    pub fn compare_revision(&self, revision: u64) -> Ordering {
        if revision == 0 { Ordering::Equal } else { revision.cmp(&self.revision) }
    }

    pub fn files_of(&self, node: NodeNo) -> NodeFiles {
        self.by_node.get(&node).cloned().unwrap_or_default()
    }

    /// Records the files of a node. `adds`: they have just changed a user.
    pub(super) fn declare(&mut self, node: NodeNo, update: FilesUpdate, adds: bool) {
        let digest = update.files.digest.clone();
        if update.revision > self.revision {
            self.revision = update.revision;
            update.reinstated.into_iter().for_each(|fingerprint| self.revoked.remove(fingerprint));
        }
        let before = self.by_node.insert(node, update.files);
        if update.ends_rollout {
            (self.applied, self.newest, self.has_listed_users) = (digest.clone(), digest, update.lists_users);
        } else if digest.is_some() {
            self.applied.take_if(|_| adds);
            if adds
                || update.is_last_start
                || self.newest.is_none()
                || before.is_some_and(|before| before.digest != digest)
            {
                self.newest = digest;
            }
        } else if self.by_node.values().all(|files| files.digest.is_none()) {
            (self.applied, self.newest, self.has_listed_users) = (None, None, false);
        }
    }

    /// Records what the users have lost since `before`.
    pub(super) fn note_revocations(&mut self, before: &Users, users: &Users, origin: Origin) {
        let Self { revoked, by_node, .. } = self;
        let changes = users.all.changes_from(&before.all);
        for name in changes.iter().map(|(name, _)| &name.0[..]).chain([DEFAULT]) {
            let (mut ended, now) =
                (fingerprints(before, name, origin == Origin::Owner), fingerprints(users, name, false));
            if origin == Origin::Command && !fingerprints(before, name, true).is_subset(&now) {
                let pending = by_node.values().flat_map(|files| &files.pending_passwords);
                ended.extend(pending.filter(|(user, _)| user.0 == name).map(|(_, grant)| grant));
            }
            if origin == Origin::Command && permissions(before, name).is_some_and(|grant| !now.contains(&grant)) {
                let pending = by_node.values().flat_map(|files| &files.pending_permissions);
                ended.extend(pending.filter(|(user, _)| user.0 == name).map(|(_, grant)| grant));
            }
            ended.into_iter().for_each(|grant| revoked.insert(grant, users.version));
            now.into_iter().for_each(|grant| revoked.remove(grant));
        }
        revoked.trim(users.version, |grant| by_node.values().any(|files| files.revoked.contains(grant)));
    }

    /// Begins the history of users that had none: with the configured passwords that are not valid, and with `on` and
    /// `nopass` where they are missing.
    pub(super) fn note_earlier_revocations(&mut self, users: &Users) {
        for name in users.all.iter().map(|(name, _)| name.0).chain([DEFAULT.to_vec()]) {
            let valid = fingerprints(users, &name, false);
            let flags = [Grant::Enabled, Grant::NoPassword].map(|grant| grant.fingerprint(&name));
            flags
                .into_iter()
                .filter(|one| !valid.contains(one))
                .for_each(|one| self.revoked.insert(one, users.version));
        }
        let (known, valid) = (&users.password, fingerprints(users, DEFAULT, true));
        for digest in known.configured.values().chain(known.rewritten.values()) {
            let grant = Grant::Password(digest.as_bytes()).fingerprint(DEFAULT);
            if !valid.contains(&grant) {
                self.revoked.insert(grant, users.version);
            }
        }
    }

    /// The members that a rollout waits for, with their files.
    fn rollout_members(&self, nodes: &Nodes) -> impl Iterator<Item = (NodeNo, Option<&NodeFiles>)> {
        let members = nodes.values().filter(|node| !node.state.is_gone() && !node.away && !node.replaced);
        members.map(|node| (node.no, self.by_node.get(&node.no)))
    }

    /// The members that have yet to start with the files that have this digest.
    pub fn not_rolled_out(&self, nodes: &Nodes, digest: &str) -> Vec<NodeNo> {
        let is_done = |files: &NodeFiles| files.is_rolled_out && files.digest.as_deref() == Some(digest);
        self.rollout_members(nodes).filter(|(_, files)| !files.is_some_and(is_done)).map(|(no, _)| no).collect()
    }

    /// If a rollout of credentials is under way, the members that it waits for.
    pub fn rollout(&self, nodes: &Nodes) -> Option<Vec<NodeNo>> {
        let Self { applied, newest, .. } = self;
        let mut digests = self.rollout_members(nodes).filter_map(|(_, files)| files?.digest.as_ref());
        let is_under_way = applied != newest && digests.any(|digest| Some(digest) != applied.as_ref());
        newest.as_ref().filter(|_| is_under_way).map(|digest| self.not_rolled_out(nodes, digest))
    }
}
