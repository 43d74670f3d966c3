//! How the files of a node change the cluster's users. These decisions use no clock and no I/O.

use super::acl_record::AclRecord;
use super::files::Files;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{NodeNo, UserNo};
use larder_base::text::Text;
use larder_base::users::{DEFAULT, Users};
use larder_commands::server::acl::{change, password, user_lines};
use larder_engine::acl::{self, User};
use larder_metadata::{FilesUpdate, Fingerprint, Grant, MetadataState, NodeFiles, rules_in_force};
use std::collections::BTreeSet;

/// The files of a node beside the state of its cluster.
pub(super) struct Comparison<'a> {
    pub state: &'a MetadataState,
    pub node: NodeNo,
    pub files: &'a Files,
    /// The files at the node's start.
    pub started: &'a Files,
    /// Whether `credentials-owner` is `files`.
    pub claims_users: bool,
}

/// What a node proposes.
#[derive(Clone)]
pub(super) struct Plan {
    pub users: Users,
    pub update: FilesUpdate,
}

pub(super) fn in_force(users: &Users, name: &[u8]) -> Option<User> {
    rules_in_force(users, name).map(|rules| acl::read(name, UserNo::default(), &rules))
}

fn is_open(user: &User) -> bool {
    user.is_on && user.needs_no_password
}

/// Whether they differ at most in the order of their passwords.
pub(super) fn is_same(one: &User, other: &User) -> bool {
    let (one, other) = (one.rules(), other.rules());
    let (one, other) = (Grant::all(&one), Grant::all(&other));
    one.len() == other.len() && one.iter().all(|grant| other.contains(grant))
}

/// Stores a user. `default` gets no record for as long as one password describes it.
fn put(users: &mut Users, user: &User) {
    if in_force(users, &user.name).is_some_and(|known| is_same(&known, user)) {
        return;
    }
    let only = user.passwords().first().map(String::as_str);
    match user.name == DEFAULT && users.all.get(DEFAULT).is_none() && is_same(user, &User::first(only)) {
        true => password::set(users, only),
        false => change::put(users, user),
    }
}

impl Comparison<'_> {
    fn has_history(&self) -> bool {
        self.state.level >= FeatureLevel::FILE_CREDENTIALS
    }

    pub fn is_owner(&self) -> bool {
        self.claims_users && self.has_history()
    }

    pub fn is_older(&self) -> bool {
        self.state.credentials.compare_revision(self.files.revision).is_lt()
    }

    /// Whether the files are the first with their revision.
    pub fn is_newer(&self) -> bool {
        self.has_history() && self.state.credentials.compare_revision(self.files.revision).is_gt()
    }

    /// Whether a file must not bring this grant back.
    pub fn is_revoked(&self, user: &[u8], grant: Grant<'_>) -> bool {
        let known = &self.state.credentials;
        // A line that was edited after the last start is newer than the permissions that were replaced before it.
        let start = known.by_node.get(&self.node).filter(|_| !grant.is_credential() && !self.is_owner());
        known.revoked.has_ended_since(grant.fingerprint(user), start.map_or(0, |files| files.started_at))
    }

    /// The users as the files describe them. Without a line, `default` keeps its permissions.
    pub fn described(&self, users: &Users) -> Vec<User> {
        let mut all = self.files.users.to_vec();
        let Some(password) = &self.files.password else { return all };
        match all.iter_mut().find(|user| user.name == DEFAULT) {
            Some(user) if user.needs_no_password || self.is_owner() => user.add_password(password.clone()),
            Some(_) => {}
            None => all.extend(in_force(users, DEFAULT).map(|mut user| {
                user.set_password(Some(password));
                user
            })),
        }
        all
    }

    /// The users that the files do not list, other than `default`.
    pub fn unlisted(&self, users: &Users) -> Vec<Text> {
        let listed: BTreeSet<&[u8]> = self.files.users.iter().map(|user| &user.name[..]).chain([DEFAULT]).collect();
        users.all.iter().map(|(name, _)| name).filter(|name| !listed.contains(&name.0[..])).collect()
    }

    /// `wanted`, with the cluster's own in the place of each part that is revoked. `None` if the user was deleted.
    fn without_revoked(&self, wanted: &User) -> Option<User> {
        let is_revoked = |grant: Grant<'_>| self.is_revoked(&wanted.name, grant);
        let Some(known) = in_force(&self.state.users, &wanted.name) else {
            let has_revoked = Grant::all(&wanted.rules()).into_iter().any(|one| one.is_credential() && is_revoked(one));
            return (!has_revoked).then(|| wanted.clone());
        };
        let is_replaced = |grant: Grant<'_>| matches!(grant, Grant::Permissions(_)) && is_revoked(grant);
        let mut user = if Grant::all(&wanted.rules()).into_iter().any(is_replaced) { &known } else { wanted }.clone();
        user.is_on = wanted.is_on && !is_revoked(Grant::Enabled);
        let mut passwords = wanted.passwords().to_vec();
        // Even a revoked password is better than none.
        passwords.retain(|digest| is_open(&known) || !is_revoked(Grant::Password(digest.as_bytes())));
        let has_none_left = match wanted.needs_no_password {
            true => is_revoked(Grant::NoPassword),
            false => passwords.is_empty() && !wanted.passwords().is_empty(),
        };
        user.set_password(None);
        user.needs_no_password = wanted.needs_no_password && !has_none_left;
        if has_none_left {
            passwords = known.passwords().to_vec();
        }
        passwords.into_iter().for_each(|digest| user.add_password(digest));
        Some(user)
    }

    /// The described users, as far as they are not revoked.
    fn allowed(&self) -> Vec<User> {
        self.described(&self.state.users).iter().filter_map(|user| self.without_revoked(user)).collect()
    }

    /// Whether the files list a user that cannot come back. An unlisted user may be its only replacement.
    pub fn lists_deleted_user(&self) -> bool {
        self.files.users.iter().any(|user| self.without_revoked(user).is_none())
    }

    /// Gives the users of `wanted` exactly these rules. With `deletes`, unlisted users end.
    fn replace(&self, users: &mut Users, wanted: &[User], deletes: bool) {
        for name in self.unlisted(users).iter().filter(|_| deletes) {
            users.all.remove(&name.0);
        }
        wanted.iter().for_each(|user| put(users, user));
        // That password applies if ACL LOAD drops the record of `default`.
        let valid = users.all.get(DEFAULT).and_then(|_| users.default_passwords()).unwrap_or_default();
        if let Some(password) = self.files.password.as_ref().filter(|password| valid.contains(password)) {
            users.password.chosen = Some(password.clone());
        }
    }

    /// What a start changes. `is_restart`: an earlier start of the node could have recorded a password.
    pub fn at_start(&self, lines: &user_lines::Start, record: &AclRecord, is_restart: bool) -> Option<Plan> {
        let (before, mut users) = (&self.state.users, self.state.users.clone());
        let follows_edits = !self.is_owner() && !self.is_older();
        let wanted = if self.is_newer() { self.described(before) } else { self.allowed() };
        if follows_edits {
            self.apply_edits(&mut users, lines);
            record.delete_dropped(self.files, &mut users);
            if self.is_newer() {
                self.replace(&mut users, &wanted, self.files.acl_text.is_some());
            }
        } else {
            // A node whose files require a login never serves without one.
            let default = wanted.iter().find(|user| user.name == DEFAULT && (before.is_default() || !is_open(user)));
            if let Some(user) = default.filter(|_| before.default_passwords().is_none()) {
                put(&mut users, user);
            }
            if !self.is_older() {
                add(&mut users, &wanted);
            }
        }
        self.record_password(&mut users, is_restart, follows_edits);
        let mut plan = self.plan(users, self.is_newer());
        if self.files.has_user_lines() {
            plan.update.files.started_at = plan.users.version;
        }
        let known = &self.state.credentials;
        let is_last =
            |digest: &String| known.not_rolled_out(&self.state.nodes, digest).iter().all(|no| *no == self.node);
        plan.update.is_last_start = known.applied.is_none() && plan.update.files.digest.as_ref().is_some_and(is_last);
        self.if_needed(plan)
    }

    /// Applies the ACL file if the cluster never had users, and the `user` lines that were edited.
    fn apply_edits(&self, users: &mut Users, lines: &user_lines::Start) {
        let (before, own) = (&self.state.users, self.files.password.as_deref());
        if self.files.acl_text.is_some() && before.is_pristine() {
            self.files.users.iter().for_each(|user| change::put(users, user));
            if let Some(password) = before.password.in_force(own) {
                password::close(users, password);
            }
        }
        lines.edit(users, own);
        for (name, _) in users.all.changes_from(&before.all) {
            let Some(edited) = in_force(users, &name.0) else { continue };
            match self.without_revoked(&edited) {
                Some(user) if user == edited => continue,
                Some(user) => change::put(users, &user),
                None => drop(users.all.remove(&name.0)),
            }
            if name.0 == DEFAULT {
                users.password.chosen.clone_from(&before.password.chosen);
            }
        }
    }

    fn record_password(&self, users: &mut Users, is_restart: bool, follows_edits: bool) {
        if self.is_older() && self.files.password.is_none() {
            return;
        }
        let closed = in_force(users, DEFAULT).filter(|user| !is_open(user));
        let (password, chosen) = (self.files.password.clone(), users.password.chosen.clone());
        let is_revoked = password.iter().any(|digest| self.is_revoked(DEFAULT, Grant::Password(digest.as_bytes())));
        let start =
            password::Start { node: self.node, password, is_restart, may_replace: follows_edits && !is_revoked };
        start.apply(users, |no| self.state.nodes.get(&no).is_some_and(|node| !node.state.is_gone()));
        // The password goes with the last node that had it, although a rotation has given `default` a record.
        if let Some(removed) = chosen.filter(|_| users.password.chosen.is_none())
            && self.is_owner()
            && !self.files.lists(DEFAULT)
            && in_force(users, DEFAULT).is_some_and(|user| is_same(&user, &User::first(Some(&removed))))
        {
            password::set(users, None);
        }
        // A password that has moved from `requirepass` to the line of `default` is not removed.
        let wants_login = self.files.users.iter().any(|user| user.name == DEFAULT && !is_open(user));
        if let Some(user) = closed.filter(|_| wants_login && users.default_passwords().is_none()) {
            change::put(users, &user);
        }
    }

    /// What changes while the node runs: files that own the users add their new passwords and users.
    pub fn while_running(&self) -> Option<Plan> {
        let mut users = self.state.users.clone();
        if self.is_owner() && !self.is_older() && self.files.error.is_none() {
            add(&mut users, &self.allowed());
        }
        let mut plan = self.plan(users, false);
        // A start before the end of the upgrade was not recorded.
        if plan.update.files.started_at == 0 && self.started.has_user_lines() {
            plan.update.files.started_at = plan.users.version;
        }
        self.if_needed(plan)
    }

    /// Once all members have started with these files, the plan that leaves only what they describe.
    pub fn end_of_rollout(&self) -> Option<Plan> {
        let known = &self.state.credentials;
        let digest =
            (self.is_owner() && !self.is_older() && self.files.error.is_none()).then(|| self.files.digest())?;
        // The loss of the only node with newer files does not revert their edit.
        let is_due =
            known.applied.as_ref().map_or(known.newest.as_ref() == Some(&digest), |applied| *applied != digest);
        if !is_due || !known.not_rolled_out(&self.state.nodes, &digest).is_empty() {
            return None;
        }
        let mut users = self.state.users.clone();
        let deletes = (self.files.lists_users() || known.has_listed_users) && !self.lists_deleted_user();
        self.replace(&mut users, &self.allowed(), deletes);
        let mut plan = self.plan(users, false);
        plan.update.ends_rollout = true;
        Some(plan)
    }

    fn plan(&self, mut users: Users, reinstates: bool) -> Plan {
        let (before, declared) = (&self.state.users, self.state.credentials.files_of(self.node));
        users.version += u64::from(users != *before);
        let warnings = self.findings(&users).into_iter().map(|finding| finding.text).collect();
        let mut files = NodeFiles { warnings, is_rolled_out: false, ..declared };
        if self.files.error.is_none() {
            files.digest = self.is_owner().then(|| self.files.digest());
            files.is_rolled_out = self.is_owner() && files.digest == Some(self.started.digest());
            files.revoked = self.described(before).iter().flat_map(|user| self.revoked_grants(user)).collect();
            files.pending_passwords = if self.is_owner() { Vec::new() } else { self.pending_passwords() };
            files.pending_permissions = self.pending_permissions(&users);
            files.pending_settings.clone_from(&self.files.cluster_settings);
            files.pending_settings.retain(|name, value| self.started.cluster_settings.get(name) != Some(value));
        }
        let update = FilesUpdate {
            expected: before.version,
            change: (users != *before).then(|| users.change_from(before)),
            revision: self.started.revision,
            reinstated: if reinstates { std::mem::take(&mut files.revoked) } else { BTreeSet::new() },
            files,
            is_last_start: false,
            ends_rollout: false,
            lists_users: self.files.lists_users(),
        };
        Plan { users, update }
    }

    /// The passwords that were written to `requirepass` or to `user` lines after the node's start.
    fn pending_passwords(&self) -> Vec<(Text, Fingerprint)> {
        let passwords = |files: &Files| -> BTreeSet<_> {
            let lines = files.users.iter().filter(|_| files.acl_text.is_none());
            let listed = lines.flat_map(|user| user.passwords().iter().map(|digest| (&user.name[..], digest)));
            let all = listed.chain(files.password.iter().map(|digest| (DEFAULT, digest)));
            all.map(|(name, digest)| (Text(name.to_vec()), Grant::Password(digest.as_bytes()).fingerprint(name)))
                .collect()
        };
        passwords(self.files).difference(&passwords(self.started)).cloned().collect()
    }

    /// The permissions that a restart or a rollout could give to existing users.
    fn pending_permissions(&self, users: &Users) -> Vec<(Text, Fingerprint)> {
        let pending = |user: &User| {
            let (wanted, known) = (user.rules(), rules_in_force(users, &user.name)?);
            let grant = Grant::all(&wanted).pop().filter(|grant| !Grant::all(&known).contains(grant))?;
            Some((Text(user.name.clone()), grant.fingerprint(&user.name)))
        };
        self.files.users.iter().filter(|_| self.is_owner() || self.files.has_user_lines()).filter_map(pending).collect()
    }

    pub fn revoked_grants(&self, user: &User) -> Vec<Fingerprint> {
        let rules = user.rules();
        let revoked = Grant::all(&rules).into_iter().filter(|grant| self.is_revoked(&user.name, *grant));
        revoked.map(|grant| grant.fingerprint(&user.name)).collect()
    }

    fn if_needed(&self, plan: Plan) -> Option<Plan> {
        let (known, update) = (&self.state.credentials, &plan.update);
        let is_recorded = update.files == known.files_of(self.node) && update.revision <= known.revision;
        (update.change.is_some() || update.is_last_start || self.has_history() && !is_recorded).then_some(plan)
    }
}

/// Adds the users and passwords of `wanted` that are missing, and takes nothing away.
fn add(users: &mut Users, wanted: &[User]) {
    for wanted in wanted {
        let mut user = in_force(users, &wanted.name).unwrap_or_else(|| wanted.clone());
        if wanted.is_on && !user.needs_no_password {
            wanted.passwords().iter().for_each(|digest| user.add_password(digest.clone()));
        }
        put(users, &user);
    }
}
